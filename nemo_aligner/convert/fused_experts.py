"""MoE checkpoints in the in-memory layout of transformers 5, where one tensor holds all experts of a layer.

Shapes: E experts, F FFN size of an expert, H hidden size.
"""

import re
from collections.abc import Iterator

from nemo_aligner.convert.families import Family
from nemo_aligner.convert.name_map import hf_names
from nemo_aligner.hf_weights.files import Index

_FUSED = re.compile(
    r"(\w+\.)?layers\.(\d+)\.(?:mlp|mixer)\.(gate\.weight|experts\.(?:gate_up_proj|up_proj|down_proj)(?:_bias)?)"
)


def is_fused(name: str) -> bool:
    return _FUSED.fullmatch(name) is not None


def unfused(name: str, shape: tuple[int, ...], family: Family) -> Iterator[tuple[str, Index]]:
    """The names, as in `hf_names`, of the tensors within the tensor `name`, each with its index into that tensor.

    `gate_up_proj` is [E, 2 * F, H] with the gate first, and `down_proj` is [E, H, F]; gpt-oss has them transposed, and
    one name for both halves. Other tensors are whole.
    """
    match = _FUSED.fullmatch(name)
    if match is None:
        yield name, ()
        return
    prefix, layer, tensor = match.groups()

    def published(module: str) -> list[str]:
        kind = "bias" if tensor.endswith("_bias") else "weight"
        names = hf_names(f"decoder.layers.{layer}.mlp.{module}.{kind}", family.tensors)
        return [each if prefix else each.partition(".")[2] for each in names]

    if tensor == "gate.weight":  # Mixtral's router has another name in this layout
        yield published("router")[0], ()
        return
    linear = "linear_fc2" if "down_proj" in tensor else "linear_fc1"
    for expert in range(shape[0]):
        names = published(f"experts.local_experts.{expert}.{linear}")
        rows = shape[1] // len(names)
        for part, each in enumerate(names):
            yield each, (expert,) if len(names) == 1 else (expert, slice(part * rows, (part + 1) * rows))


def fused_name(name: str) -> str:
    """The tensor [E, ...] that holds one expert's tensor in a family that `has_fused_experts`."""
    return re.sub(r"\d+\.transposed_", "", name).removesuffix(".weight").replace(".bias", "_bias")


def with_published_root(name: str, family: Family) -> str:
    """Nemotron-H's files say `backbone` where transformers' class says `model`."""
    is_backbone = family.tensors.get("decoder.layers") == ("backbone.layers",)
    return re.sub(r"^model\.", "backbone.", name) if is_backbone else name

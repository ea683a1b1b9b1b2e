"""MoE checkpoints in the in-memory layout of transformers 5, where one tensor holds all experts of a layer.

Shapes: E experts, F FFN size of an expert, H hidden size.
"""

import re
from collections.abc import Iterator

from nemo_aligner.convert.families import Family
from nemo_aligner.convert.name_map import hf_names

Index = tuple[int | slice, ...]
_FUSED = re.compile(r"(model\.)?layers\.(\d+)\.mlp\.(gate\.weight|experts\.gate_up_proj|experts\.down_proj)")


def unfused(name: str, shape: tuple[int, ...], family: Family) -> Iterator[tuple[str, Index]]:
    """The published names of the tensors within the tensor `name`, each with its index into that tensor.

    `gate_up_proj` is [E, 2 * F, H] with the gate first, and `down_proj` is [E, H, F]. Other tensors are whole.
    """
    match = _FUSED.fullmatch(name)
    if match is None:
        yield name, ()
        return
    prefix, layer, tensor = match.groups()

    def published(module: str) -> list[str]:
        names = hf_names(f"decoder.layers.{layer}.mlp.{module}.weight", family.tensors)
        return [each if prefix else each.removeprefix("model.") for each in names]

    if tensor == "gate.weight":  # Mixtral's router has another name in this layout
        yield published("router")[0], ()
        return
    linear = "linear_fc2" if tensor.endswith("down_proj") else "linear_fc1"
    for expert in range(shape[0]):
        names = published(f"experts.local_experts.{expert}.{linear}")
        rows = shape[1] // len(names)
        for part, each in enumerate(names):
            yield each, (expert, slice(part * rows, (part + 1) * rows))

"""The sizes of a GPT model's parameters, activations and caches, in numbers, calculated from its config.

Biases, norms, routers and convolutions are small enough to be left out.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import NamedTuple

from nemo_aligner.layers.segments import CHUNK
from nemo_aligner.models.settings import TARGETS


class Matrices(NamedTuple):
    """`copies` linear layers of one shape, with their name in LoRA's `target_modules`, if they have one."""

    target: str | None
    inputs: int
    outputs: int
    copies: int = 1
    of_experts: bool = False


def num_parameters(model: Mapping) -> int:
    """Without the embeddings if the archive leaves their number open."""
    num_tables = 1 if model.get("share_embeddings_and_output_weights", True) else 2
    in_layers = sum(each.copies * each.inputs * each.outputs for _, each in _all_matrices(model))
    return in_layers + num_tables * model["hidden_size"] * (model.get("override_vocab_size") or 0)


def num_on_largest_rank(model: Mapping, tensor_size: int, num_stages: int) -> int:
    """Parameters of a rank with these parallel sizes. The first and the last stage each have a vocabulary table."""
    table = model["hidden_size"] * (model.get("override_vocab_size") or 0)
    if num_stages == 1:
        return num_parameters(model) // tensor_size
    of_stage = [table, *[0] * (num_stages - 2), table]
    for layer, each in _all_matrices(model):
        of_stage[layer * num_stages // model["num_layers"]] += each.copies * each.inputs * each.outputs
    return max(of_stage) // tensor_size


def num_in_experts(model: Mapping) -> int:
    """Parameters of all routed experts."""
    return sum(each.copies * each.inputs * each.outputs for _, each in _all_matrices(model) if each.of_experts)


def num_in_adapters(model: Mapping, lora: Mapping) -> int:
    """Parameters of the adapters that the section `lora_tuning` describes."""
    targets = {module for name in lora.get("target_modules") or () for module in TARGETS.get(name, ())}
    layers = lora.get("layer_selection") or range(1, model["num_layers"] + 1)
    adapted = (each for layer, each in _all_matrices(model) if each.target in targets and layer + 1 in layers)
    return (lora.get("adapter_dim") or 0) * sum(each.copies * (each.inputs + each.outputs) for each in adapted)


def saved_per_token(model: Mapping, is_fused: bool, is_recomputed: bool) -> int:
    """Activations that the backward pass needs at its peak; a number in float32 counts twice."""
    of_mixer = {mixer: _saved(model, mixer, is_fused) for mixer in set(chain(*_layers(model)))}
    of_layers = [sum(of_mixer[mixer] for mixer in layer) for layer in _layers(model)]
    saved = model["num_layers"] * model["hidden_size"] + max(of_layers) if is_recomputed else sum(of_layers)
    num_recurrent = sum("recurrent" in layer for layer in _layers(model))
    if num_recurrent:  # a fused layer recomputes its recurrence, so that one layer has these at a time
        sizes = model["recurrence"]
        key, value = sizes["key_dim"], sizes["value_dim"]
        of_recurrence = 2 * sizes["num_heads"] * (6 * key + 8 * value + 5 * CHUNK + 3 * key * value // CHUNK)
        saved += of_recurrence * (1 if is_fused or is_recomputed else num_recurrent)
    return saved


def cache_sizes(model: Mapping) -> tuple[int, int]:
    """Numbers in the KV cache for each token, and float32 numbers of recurrent state for each sequence."""
    mixers, sizes = [mixer for layer in _layers(model) for mixer in layer], model.get("recurrence")
    of_state = 0 if sizes is None else sizes["num_heads"] * sizes["key_dim"] * sizes["value_dim"]
    return mixers.count("attention") * 2 * _widths(model)[1], mixers.count("recurrent") * of_state


def mlp_inner(model: Mapping, width: int | None = None) -> int:
    """Width of what goes into the activation of an MLP."""
    return (width or model["ffn_hidden_size"]) * (2 if "glu" in str(model.get("activation")) else 1)


def _layers(model: Mapping) -> list[list[str]]:
    default = "attention+moe" if model.get("num_moe_experts") else "attention+mlp"
    return [layer.split("+") for layer in model.get("sublayers") or [default] * model["num_layers"]]


def _all_matrices(model: Mapping) -> Iterator[tuple[int, Matrices]]:
    layers = _layers(model)
    of_mixer = {mixer: _matrices(model, mixer) for mixer in {mixer for layer in layers for mixer in layer}}
    return ((number, each) for number, layer in enumerate(layers) for mixer in layer for each in of_mixer[mixer])


def _matrices(model: Mapping, mixer: str) -> list[Matrices]:
    """The mixer's input and output projection first."""
    hidden = model["hidden_size"]
    if mixer == "mlp":
        return _mlp(model, hidden, model["ffn_hidden_size"])
    if mixer == "moe":
        latent, shared = model.get("expert_latent_size"), model.get("shared_expert_size")
        routed = _mlp(model, latent or hidden, model.get("expert_ffn_size") or model["ffn_hidden_size"])
        return [
            *(each._replace(copies=model["num_moe_experts"], of_experts=True) for each in routed),
            *(_mlp(model, hidden, shared) if shared else ()),
            *([Matrices(None, hidden, latent, copies=2)] if latent else ()),
        ]
    if mixer == "attention":
        inner, keys = _widths(model)
        projected = inner * (2 if model.get("attention_gate") else 1) + 2 * keys
    else:
        sizes = model["recurrence"]
        inner, num_rates = sizes["num_heads"] * sizes["value_dim"], 1 if sizes["kind"] == "mamba2" else 2
        projected = 2 * sizes["num_groups"] * sizes["key_dim"] + 2 * inner + num_rates * sizes["num_heads"]
    return [Matrices("attention_qkv", hidden, projected), Matrices("attention_dense", inner, hidden)]


def _mlp(model: Mapping, hidden: int, width: int) -> list[Matrices]:
    return [Matrices("mlp_fc1", hidden, mlp_inner(model, width)), Matrices("mlp_fc2", width, hidden)]


def _saved(model: Mapping, mixer: str, is_fused: bool) -> int:
    hidden, matrices = model["hidden_size"], _matrices(model, mixer)
    first, second = matrices[:2]
    if mixer in ("attention", "recurrent"):
        return hidden + first.outputs + second.inputs * (mixer == "attention")
    if mixer == "mlp" and is_fused:
        return hidden + first.outputs
    # autograd keeps what a fused MLP recomputes
    of_one = first.outputs + 2 * second.inputs + 2 * first.inputs
    if mixer == "mlp":
        return hidden + of_one
    shared = model.get("shared_expert_size")
    return hidden + model.get("moe_router_topk", 2) * of_one + (mlp_inner(model, shared) + 2 * shared if shared else 0)


def _widths(model: Mapping) -> tuple[int, int]:
    """Of all queries, and of all keys."""
    heads = model["num_attention_heads"]
    head_dim = model.get("kv_channels") or model["hidden_size"] // heads
    return heads * head_dim, (model.get("num_query_groups") or heads) * head_dim

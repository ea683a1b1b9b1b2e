"""Converts between the parameters of one model and its Hugging Face tensors.

`name_map.py` has the names and the layouts that most families share. An `AttentionLayer`, recurrent layers and
gpt-oss's experts order their rows differently: a parameter is a permutation of its concatenated tensors' rows.
"""

import itertools
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from nemo_aligner.convert.families import Family
from nemo_aligner.convert.name_map import has_queries, hf_names, pack, unpacked
from nemo_aligner.layers.overrides import num_projected_kv, settings_of_layer

_ATTENTION = re.compile(r"(decoder\.layers\.(\d+)\.)self_attention\.")


class _Rows(NamedTuple):
    """The row counts of a parameter's Hugging Face tensors, and each parameter row's index in their concatenation."""

    sizes: list[int]
    order: torch.Tensor


class TensorMap:
    """Packs one model's Hugging Face tensors into megatron-core parameters, and unpacks them again.

    Tensors are [outputs, ...] on both sides; see `turned` for those that are stored transposed.

    Args:
        settings: the model's config here, or `Family.settings`.
    """

    def __init__(self, family: Family, settings: Mapping):
        self._modules, self._settings = family.tensors, settings
        self._num_heads = settings["num_attention_heads"]
        self._num_groups = settings.get("num_query_groups") or self._num_heads

    def hf_names(self, name: str) -> tuple[str, ...]:
        """Return the names of the Hugging Face tensors that make up a parameter of megatron-core's model."""
        names = hf_names(self._specific(name), self._modules)
        if has_queries(name):  # a layer may lack the last ones: its gate, its values or its keys
            rows = self._rows(name)
            return names[: 3 if rows is None else len(rows.sizes)]
        return names

    def unused_names(self) -> set[str]:
        """Return the names of the key and value tensors of layers that reuse an earlier layer's keys and values.

        Some checkpoints have these tensors, although the model does not use them.
        """
        layers = (n for n, own in enumerate(self._settings.get("layer_overrides") or ()) if not num_projected_kv(own))
        names: set[str] = set()
        for layer, kind in itertools.product(layers, ("weight", "bias")):
            prefix = f"decoder.layers.{layer}.self_attention"
            names.update(hf_names(f"{prefix}.linear_qkv.{kind}", self._modules)[1:])
            names.update(hf_names(f"{prefix}.k_layernorm.{kind}", self._modules))
        return names

    def pack(self, name: str, tensors: list[torch.Tensor]) -> torch.Tensor:
        """Return the megatron-core parameter `name`, built from its Hugging Face tensors in the order of `hf_names`.

        Raises:
            ValueError: if their numbers of rows contradict the settings.
        """
        rows = self._rows(name)
        if rows is None:
            return pack(tensors, self._num_groups, self._num_heads if has_queries(name) else None)
        for hf_name, tensor, size in zip(self.hf_names(name), tensors, rows.sizes, strict=True):
            if len(tensor) != size:
                raise ValueError(f"{hf_name} has shape {tuple(tensor.shape)}, but config.json implies {size} rows")
        return torch.cat(tensors)[rows.order]

    def unpack(self, name: str, packed: torch.Tensor) -> list[tuple[str, torch.Tensor]]:
        """Split the megatron-core parameter `name` into its Hugging Face tensors, and return their names and values.

        `packed` may also be any other tensor with the parameter's first dimension.
        """
        rows = self._rows(name)
        if rows is None:
            return unpacked(self._specific(name), packed, self._modules, self._num_heads, self._num_groups)
        return list(zip(self.hf_names(name), packed[rows.order.argsort()].split(rows.sizes), strict=True))

    def _specific(self, name: str) -> str:
        """Return a parameter's name, with `recurrent` in place of `self_attention` if its layer is recurrent.

        A recurrent layer has the place of `self_attention`, but other names in Hugging Face's models. The name of its
        input norm is unchanged.
        """
        found, sublayers = _ATTENTION.match(name), self._settings.get("sublayers")
        is_recurrent = found and sublayers and sublayers[int(found[2])].startswith("recurrent")
        return _ATTENTION.sub(r"\1recurrent.", name) if is_recurrent and "layer_norm_" not in name else name

    def _rows(self, name: str) -> _Rows | None:
        settings, specific = self._settings, self._specific(name)
        if re.search(r"\.recurrent\.(linear_qkv|conv1d)\.", specific):
            return _recurrent_rows(settings["recurrence"], is_projection=".linear_qkv." in name)
        has_own_layout = settings.get("attention_gate") or settings.get("layer_overrides")
        if has_queries(name) and has_own_layout and (found := _ATTENTION.match(name)):
            return _attention_rows(settings_of_layer(settings, int(found[2])))
        if ".linear_fc1." in name and settings.get("clamped_swiglu"):  # gate and up alternate
            width = 2 * settings["ffn_hidden_size"]
            return _Rows([width], torch.arange(width).view(-1, 2).t().flatten())
        return None


def _attention_rows(layer: Mapping) -> _Rows:
    """Return how the rows of an attention layer's fused QKV projection map to its Hugging Face tensors.

    The result has each tensor's row count, and each fused row's index in their concatenation. `layer` has the layer's
    settings.
    """
    num_heads, num_groups, head_dim = layer["num_attention_heads"], layer["num_query_groups"], layer["kv_channels"]
    has_gate, is_per_head = layer.get("attention_gate"), layer.get("gate_per_head")
    sizes = [num_heads * head_dim, *[num_groups * head_dim] * num_projected_kv(layer)]
    if has_gate:
        sizes = [*sizes, num_heads] if is_per_head else [2 * sizes[0], *sizes[1:]]
    sections = list(torch.arange(sum(sizes)).split(sizes))
    if has_gate and not is_per_head:  # in `q_proj`, each head's query is followed by its gate
        query, gate = sections[0].view(num_heads, 2, head_dim).unbind(1)
        sections = [query, *sections[1:], gate]
    return _Rows(sizes, _by_group(sections, num_groups))


def _recurrent_rows(recurrence: Mapping, is_projection: bool) -> _Rows:
    """Return how the rows of a recurrent layer's input projection or convolution map to Hugging Face's tensors.

    The result has each tensor's row count, and each parameter row's index in their concatenation.
    `layers/recurrence.py` describes the parameter's row order.
    """
    num_groups, num_heads = recurrence["num_groups"], recurrence["num_heads"]
    if recurrence["kind"] == "short_conv":
        rows = torch.arange((3 if is_projection else 1) * num_heads * recurrence["value_dim"])
        return _Rows([len(rows)], _by_group(rows.chunk(3 if is_projection else 1), num_groups))
    keys, values = num_groups * recurrence["key_dim"], num_heads * recurrence["value_dim"]
    sections = {"query": keys, "key": keys, "value": values, "gate": values, "beta": num_heads, "rate": num_heads}
    if recurrence["kind"] == "mamba2":
        convolved, projected = ["value", "key", "query"], [["gate", "value", "key", "query", "rate"]]
    else:
        convolved, projected = ["query", "key", "value"], [["query", "key", "value"], ["gate"], ["beta"], ["rate"]]
    tensors = projected if is_projection else [convolved]
    theirs = {section: sections[section] for tensor in tensors for section in tensor}
    rows_of = dict(zip(theirs, torch.arange(sum(theirs.values())).split(list(theirs.values())), strict=True))
    sizes = [sum(theirs[section] for section in tensor) for tensor in tensors]
    return _Rows(sizes, _by_group([rows_of[section] for section in sections if section in rows_of], num_groups))


def _by_group(sections: Sequence[torch.Tensor], num_groups: int) -> torch.Tensor:
    return torch.cat([rows.reshape(num_groups, -1) for rows in sections], dim=1).flatten()

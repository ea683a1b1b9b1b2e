"""Stores the values that belong to each parameter, such as Adam's moments, so that any parallel layout can load them.

A tensor with an entry for each of a parameter's is split over the ranks as that parameter is, and goes into a
distributed checkpoint of megatron-core. An index has the other values, such as step counts, and the dtypes of those
tensors. Each layer and expert is stored apart, as any of them may be frozen, and so lack an optimizer state.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from megatron.core import dist_checkpointing
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedStateDict, ShardedTensor, ShardedTensorFactory
from torch.nn import Parameter

from nemo_aligner.checkpoint.weights import read_distributed

# By the owner of a state, the name of its parameter, and the key within that state.
type Index = dict[str, dict[str, dict[str, Any]]]


class ParameterStates:
    """Collects the tensors of one save or load.

    Args:
        model_state: the sharded state dict of the parameters that can have a state.
    """

    def __init__(self, model_state: ShardedStateDict):
        layouts = (x for x in nested_values(model_state) if isinstance(x, ShardedTensor | ShardedTensorFactory))
        self._layouts = {layout.data: layout for layout in layouts if isinstance(layout.data, Parameter)}
        self.names = {parameter: _parts_of(layout)[0].key for parameter, layout in self._layouts.items()}
        self._parts: dict[str, ShardedTensor] = {}
        self._index: Index = {}

    def add(self, owner: str, parameter: Parameter, state: Mapping[str, Any], start: int | None = None) -> None:
        """Have `save` write this state. With `start`, its tensors are the flattened parameter's from there on."""
        entries = self._index.setdefault(owner, {}).setdefault(self.names[parameter], {})
        for key, value in state.items():
            is_split = isinstance(value, torch.Tensor) and (start is not None or value.shape == parameter.shape)
            entries[key] = value.dtype if is_split else value
            if is_split:
                self.add_tensor(owner, parameter, key, value, start)

    def add_tensor(
        self, owner: str, parameter: Parameter, key: str, tensor: torch.Tensor, start: int | None = None
    ) -> None:
        """Have `save` write this tensor, or `load` overwrite it."""
        layout = self._layouts[parameter]
        changes: dict[str, Any] = {"data": tensor.detach()}
        if isinstance(layout, ShardedTensor):
            changes["dtype"] = tensor.dtype
        if start is not None:  # the replicas then have different parts, and no copies
            changes["flattened_range"] = slice(start, start + len(tensor))
            changes["replica_id"] = (*layout.replica_id[:2], 0)
        for part in _parts_of(replace(layout, **changes)):
            self._parts[str(len(self._parts))] = replace(part, key=f"{owner}.{key}.{part.key}")

    def save(self, folder: Path) -> Index:
        """Write the tensors into this empty folder, and return the index of all ranks' states. Collective."""
        dist_checkpointing.save(self._parts, str(folder))
        indexes = [self._index] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(indexes, self._index)
        whole: Index = {}
        for index in indexes:
            for owner, states in index.items():
                whole.setdefault(owner, {}).update(states)
        return whole

    @torch.no_grad()
    def load(self, folder: Path) -> None:
        """Overwrite the tensors with their stored values. Collective. Raises ConfigError for a damaged folder."""
        read_distributed(folder)
        targets = {number: part.data for number, part in self._parts.items()}
        loaded = dist_checkpointing.load(dict(self._parts), str(folder))
        for number, target in targets.items():
            target.copy_(loaded[number])


def _parts_of(layout: ShardedTensor | ShardedTensorFactory) -> list[ShardedTensor]:
    """Return views of a parameter's shard, each with its layer and expert in its key in place of its first axes."""
    parts = nested_values(layout.build()) if isinstance(layout, ShardedTensorFactory) else [layout]
    return [
        replace(
            part,
            key=".".join(map(str, (part.key, *part.global_offset[: part.prepend_axis_num]))),
            global_shape=part.global_shape[part.prepend_axis_num :],
            global_offset=part.global_offset[part.prepend_axis_num :],
            axis_fragmentations=part.axis_fragmentations[part.prepend_axis_num :],
            prepend_axis_num=0,
        )
        for part in parts
    ]

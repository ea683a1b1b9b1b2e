"""Writes megatron-core's zarr format on one rank, which the library only reads. tests/stored has real files."""

import contextlib

import pytest
import tensorstore
import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.strategies.base import SaveShardedStrategy
from nemo.utils.callbacks.dist_ckpt_io import DistributedCheckpointIO


class _Writer(SaveShardedStrategy):
    def save(self, sharded_state_dict, checkpoint_dir):
        for shard in nested_values(sharded_state_dict):
            is_bf16 = shard.dtype == torch.bfloat16
            values = shard.data.detach().cpu()
            values = values.float().numpy().astype("bfloat16") if is_bf16 else values.numpy()
            metadata = {
                "shape": shard.global_shape,
                "chunks": shard.max_allowed_chunks(),
                "dtype": "bfloat16" if is_bf16 else values.dtype.str,
                "compressor": None,
            }
            store = {"driver": "file", "path": f"{checkpoint_dir}/{shard.key}"}
            array = tensorstore.open({"driver": "zarr", "kvstore": store, "metadata": metadata}, create=True, open=True)
            array.result()[shard.global_slice()] = values


@contextlib.contextmanager
def writing(checkpoint_format):
    """Have archives written in this format within the context."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if checkpoint_format == "zarr":
            monkeypatch.setattr(DistributedCheckpointIO, "save_sharded_strategy", _Writer("zarr", 1))
        yield

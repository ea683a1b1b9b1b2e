"""Makes NeMo 2.0.0 write `torch_dist` checkpoints, whatever `dist_ckpt_format` says.

Writing zarr needs zarr 2, whose dependency numcodecs must be compiled. NeMo still reads zarr checkpoints, through
tensorstore. Those of a distributed optimizer also contain lock folders, `*.sync`, which megatron-core 0.9.0 would try
to open as arrays.

Removal: with a NeMo that has no zarr writer.
"""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

FORMAT = "torch_dist"


def apply() -> None:
    from megatron.core.dist_checkpointing.strategies import tensorstore, zarr
    from nemo.utils.callbacks.dist_ckpt_io import DistributedCheckpointIO

    DistributedCheckpointIO.save_ckpt_format = property(lambda self: FORMAT, lambda self, configured: None)
    zarr.register_default_zarr_strategies = lambda: None  # only the writer, which would warn at each load
    tensorstore.load_zarr_based_sharded_metadata = _zarr_metadata


def zarr_arrays(checkpoint: Path) -> list[Path]:
    """Return the folders of a checkpoint's arrays, in the order of their names."""
    return sorted(file.parent for file in checkpoint.glob("*/.zarray") if file.parent.suffix != ".sync")


def _zarr_metadata(checkpoint: Path, shape_and_dtype: Callable) -> dict:
    from megatron.core.dist_checkpointing.strategies.zarr import load_zarr_based_sharded_metadata

    return load_zarr_based_sharded_metadata(SimpleNamespace(iterdir=lambda: zarr_arrays(checkpoint)), shape_and_dtype)

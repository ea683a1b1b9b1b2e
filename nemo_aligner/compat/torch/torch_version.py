"""megatron-core 0.9.0 with a newer torch."""

import dataclasses
import functools
import inspect


def apply() -> None:
    _adapt_checkpoint_writer()
    _keep_what_megatron_core_adds_to_metadata()
    _leave_strides_out_of_metadata()


def _adapt_checkpoint_writer() -> None:
    """megatron-core writes `torch_dist` checkpoints through torch's private `_write_item`, and omits two arguments.

    These are `transforms`, the first, and `serialization_format`. Removal: with megatron-core 0.12.
    """
    from megatron.core.dist_checkpointing.strategies import filesystem_async
    from torch.distributed.checkpoint import filesystem

    if isinstance(filesystem_async._write_item, functools.partial):
        return
    filesystem_async._write_item = functools.partial(
        filesystem._write_item,
        filesystem._StorageWriterTransforms(),
        serialization_format=filesystem.SerializationFormat.TORCH_SAVE,
    )


def _keep_what_megatron_core_adds_to_metadata() -> None:
    """megatron-core stores the shapes of flattened optimizer states in an attribute unknown to torch.

    torch 2.11 writes a copy of the metadata, which lacks it; torch 2.13 writes the object itself. Removal: when torch
    2.13 is the oldest supported, or with a megatron-core that stores the shapes elsewhere.
    """
    from torch.distributed.checkpoint import filesystem

    if "dataclasses.replace(" in inspect.getsource(filesystem._FileSystemWriter.finish):
        filesystem.dataclasses = _ReplaceKeepsAttributes()


def _leave_strides_out_of_metadata() -> None:
    """torch 2.16 stores a tensor's strides among its properties, which no checkpoint of megatron-core needs.

    Earlier versions of torch cannot read such metadata, and megatron-core passes all properties to `torch.empty`.
    Removal: when torch 2.16 is the oldest supported, with a megatron-core that names the properties.
    """
    from torch.distributed.checkpoint.metadata import TensorProperties

    get_state, set_state = TensorProperties.__getstate__, TensorProperties.__setstate__
    if not hasattr(TensorProperties, "strides") or get_state.__module__ == __name__:
        return

    def set_state_without_strides(properties: TensorProperties, state: tuple) -> None:
        set_state(properties, state)
        del properties.strides  # the class's default, None, remains

    TensorProperties.__getstate__ = lambda properties: get_state(properties)[:5]
    TensorProperties.__setstate__ = set_state_without_strides


class _ReplaceKeepsAttributes:
    """The module `dataclasses`, but with a `replace` that also copies attributes that are not fields."""

    def __getattr__(self, name):
        return getattr(dataclasses, name)

    @staticmethod
    def replace(instance, **changes):
        copy = dataclasses.replace(instance, **changes)
        for name, value in vars(instance).items():
            vars(copy).setdefault(name, value)
        return copy

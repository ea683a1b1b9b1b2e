"""The classes that a user's script passes to `megatron-rs train`."""

from typing import Any, NamedTuple


class Subclasses(NamedTuple):
    """Of `RSTrainer` and of `MegatronGPTRSModel`; None stands for the class itself."""

    trainer: Any = None
    model: Any = None

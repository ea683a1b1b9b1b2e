"""The classes that a user's script passes to `megatron-rs train`."""

from typing import Any, NamedTuple


class Subclasses(NamedTuple):
    """The user's subclasses of `RSTrainer` and `MegatronGPTRSModel`; None stands for the base class itself."""

    trainer: Any = None
    model: Any = None

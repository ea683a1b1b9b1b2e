"""What reward functions receive of an episode's environment, which runs in another process."""

import functools
import pickle
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from nemo_aligner.rewards.find_function import Source, find_named
from nemo_aligner.rewards.live_environment import Proxy, pickled
from nemo_aligner.workers.failure import Failure

ENVIRONMENT_REWARD = "nemo_aligner.rewards.environment_state.environment_reward"


@dataclass(frozen=True)
class EnvironmentState:
    """A snapshot of an environment at the end of an episode. It also has the environment's attributes and methods.

    Attributes:
        source: names the class or factory.
        attributes: each pickled separately, since a connection or a lock cannot be.
        left_out: the names of those that could not be pickled.
        class_path: "module:name" of the instance's class; None if `source` names the class.
        final_reward: what `get_reward` returned, or why it failed; None if the environment has no reward.
        live_address: where the instance answers queries until the episode is scored; None if it is not kept alive.
    """

    source: Source
    attributes: Mapping[str, bytes]
    left_out: tuple[str, ...]
    class_path: str | None = None
    final_reward: float | str | None = None
    live_address: str | None = None

    @classmethod
    def of(
        cls, source: Source, environment: object, final_reward: float | str | None, live_address: str | None
    ) -> "EnvironmentState":
        copies = {name: pickled(value) for name, value in getattr(environment, "__dict__", {}).items()}
        attributes = {name: copy for name, copy in copies.items() if copy is not None}
        left_out = tuple(name for name in copies if name not in attributes)
        class_path = f"{type(environment).__module__}:{type(environment).__qualname__}"
        return cls(source, attributes, left_out, class_path, final_reward, live_address)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.restored(), name)

    def restored(self) -> Any:
        """An object of the user's class with the attributes of the snapshot."""
        environment: Any = object.__new__(_stand_in_class(self._class(), _Snapshot))
        vars(environment).update({name: pickle.loads(value) for name, value in self.attributes.items()})
        vars(environment)["_left_out"] = self.left_out
        return environment

    def for_reward(self) -> Any:
        """An object of the user's class that forwards to the live instance if there is one, else `restored()`."""
        if self.live_address is None:
            return self.restored()
        environment: Any = object.__new__(_stand_in_class(self._class(), _Live))
        vars(environment)["_proxy"] = Proxy(self.live_address)
        return environment

    def _class(self) -> type:
        target = find_named(self.source, "class")  # which also makes the user's modules importable
        if isinstance(target, type):
            return target
        # The name may come from a saved file, so it must not cause an import. A class inside a factory is not found.
        module, _, name = (self.class_path or "").partition(":")
        found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        return found if isinstance(found, type) else _Unknown


def environment_reward(environments: Sequence[EnvironmentState]) -> list[float | Failure | None]:
    """The reward function for an environment's own `get_reward`, which its worker called when the episode ended."""
    rewards = [state.final_reward for state in environments]
    return [Failure("rejected", reward) if isinstance(reward, str) else reward for reward in rewards]


class _Unknown:
    """Stands for a class that this process cannot import."""


class _Snapshot:
    def __getattr__(self, name: str) -> Any:
        if name in vars(self).get("_left_out", ()):
            raise AttributeError(
                f"{name!r} stayed in the environment's own process, as it cannot be pickled; read it in the "
                "environment's get_reward, or store what you need in a plain attribute"
            )
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")


class _Live:
    def __getattribute__(self, name: str) -> Any:
        if name.startswith("__"):
            return object.__getattribute__(self, name)
        return getattr(vars(self)["_proxy"], name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(vars(self)["_proxy"], name, value)


@functools.lru_cache(maxsize=64)
def _stand_in_class(kind: type, mixin: type) -> type:
    """A subclass, so that `isinstance` works. It has no finalizer: only the real instance may release resources."""
    bases = (mixin, kind) if mixin is _Live else (kind, mixin)
    return type(kind.__name__, bases, {"__del__": lambda self: None})

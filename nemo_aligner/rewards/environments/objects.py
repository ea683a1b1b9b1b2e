"""The objects that stand for an environment in a reward function's process.

Both kinds are instances of the user's class and hold their attributes as any object does, so `vars`, `dir`, `copy` and
`dataclasses.asdict` work on them. A detached copy runs its methods locally. A mirror runs them in the live environment.
"""

import copy
import functools
from collections.abc import Collection, Mapping
from typing import Any

from nemo_aligner.rewards.environments.live import ENVIRONMENT, LiveLink, Proxy
from nemo_aligner.rewards.environments.object_state import attributes_of, set_attributes

# By the id of the mirror, as an attribute would show up in its `vars` and `dir`.
_LINKS: dict[int, LiveLink] = {}


def detached_copy(kind: type, attributes: Mapping[str, object], left_out: Collection[str]) -> Any:
    """Return an instance of `kind` with the given attributes, without calling its constructor.

    Reading an attribute that is named in `left_out` raises an AttributeError that says why it is missing.
    """
    needs_subclass = left_out or hasattr(kind, "__del__")
    instance: Any = object.__new__(_detached_class(kind, frozenset(left_out)) if needs_subclass else kind)
    set_attributes(instance, attributes)
    return instance


def mirror(kind: type, address: str) -> Any:
    """Return an instance of `kind` that stands for the live environment whose process listens at `address`.

    Its attributes are kept in step with the environment's, and its methods run in the environment's process.

    Raises:
        EnvironmentGone: if the environment no longer runs.
    """
    instance: Any = object.__new__(_mirror_class(kind))
    _LINKS[id(instance)] = link = LiveLink(address, instance)
    link.request(ENVIRONMENT, "sync")
    return instance


@functools.lru_cache(maxsize=64)
def _detached_class(kind: Any, left_out: frozenset[str]) -> type:
    def __getattr__(self: object, name: str) -> Any:
        if name in left_out:
            raise AttributeError(
                f"{name!r} stayed in the environment's own process, as it cannot be pickled; read it in the "
                "environment's get_reward, or store what you need in a plain attribute"
            )
        return kind.__getattr__(self, name) if hasattr(kind, "__getattr__") else object.__getattribute__(self, name)

    return _subclass(kind, __getattr__=__getattr__, __del__=lambda self: None)


@functools.lru_cache(maxsize=64)
def _mirror_class(kind: type) -> type:
    def __getattribute__(self: object, name: str) -> Any:
        if name == "__class__":
            return kind
        if (name.startswith("__") and name.endswith("__")) or name in attributes_of(self):
            return object.__getattribute__(self, name)
        return getattr(Proxy(_LINKS[id(self)], ENVIRONMENT), name)

    def detach(self: object) -> Any:
        attributes = attributes_of(self)
        local = {name: value for name, value in attributes.items() if not isinstance(value, Proxy)}
        return detached_copy(kind, local, attributes.keys() - local.keys())

    return _subclass(
        kind,
        __slots__=() if kind.__weakrefoffset__ else ("__weakref__",),
        __getattribute__=__getattribute__,
        __copy__=lambda self: copy.copy(detached_copy(kind, attributes_of(self), ())),
        __deepcopy__=lambda self, memo: copy.deepcopy(detach(self), memo),
        __reduce_ex__=lambda self, protocol: detach(self).__reduce_ex__(protocol),
        __del__=lambda self: _LINKS.pop(id(self), None),
    )


def _subclass(kind: type, **members: object) -> type:
    """Return a subclass of `kind` that has the same name, with `members` added.

    `members` must replace the finalizer, because only the real instance may release its resources.
    """
    names = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    return type(kind.__name__, (kind,), {"__slots__": (), **names, **members})

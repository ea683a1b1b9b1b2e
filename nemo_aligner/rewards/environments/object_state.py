"""Reads and writes the instance attributes of a user's object, in `__dict__` or slots, without running its code."""

import contextlib
import io
import pickle
from collections.abc import Mapping
from types import MemberDescriptorType
from typing import Any

import cloudpickle


def attributes_of(instance: object) -> dict[str, Any]:
    """Return a new dict with the instance attributes that are set, from both `__dict__` and the slots."""
    attributes = dict(_dict_of(instance))
    for name, slot in _slots_of(type(instance)).items():
        with contextlib.suppress(AttributeError):
            attributes[name] = slot.__get__(instance)
    return attributes


def set_attributes(instance: object, attributes: Mapping[str, object]) -> None:
    """Set the given attributes on an instance, and delete all its other instance attributes."""
    slots, in_dict = _slots_of(type(instance)), _dict_of(instance)
    for name in attributes_of(instance).keys() - attributes.keys():
        if name in slots:
            slots[name].__delete__(instance)
        else:
            del in_dict[name]
    for name, value in attributes.items():
        if name in slots:
            slots[name].__set__(instance, value)
        else:
            in_dict[name] = value


def _dict_of(instance: object) -> dict[str, Any]:
    try:
        return object.__getattribute__(instance, "__dict__")
    except AttributeError:
        return {}


def _slots_of(kind: type) -> dict[str, MemberDescriptorType]:
    members = (item for base in reversed(kind.__mro__) if "__slots__" in vars(base) for item in vars(base).items())
    return {name: member for name, member in members if isinstance(member, MemberDescriptorType)}


class _Pickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if hasattr(type(value), "__del__"):
            raise pickle.PicklingError("a copy would release the original's resource when it is deleted")
        return super().reducer_override(value)


def pickled(value: object) -> bytes | None:
    """Return the pickle of `value`, or None if it cannot be pickled or contains an object with a finalizer."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Exception:  # objects raise all kinds of errors when they refuse
        return None
    return buffer.getvalue()

"""What released versions offered to programs is there, and no stricter; see `table.py`."""

import enum
import json
import sys
from pathlib import Path

import pytest

from tests.released import table

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob("*/public.json"))


@pytest.fixture(scope="module")
def today():
    return table.table()


def corrections(version: str) -> set[str]:
    lines = [line for line in (HERE / "corrections.txt").read_text().splitlines() if not line.startswith("#")]
    reasons = dict(line.removeprefix(f"{version} ").split(": ", 1) for line in lines if line.startswith(version))
    assert all(reasons.values())
    return set(reasons)


@pytest.mark.parametrize("version", VERSIONS)
def test_nothing_is_missing_or_stricter(version, today):
    released = json.loads((HERE / version / "public.json").read_text())
    assert sorted(differences(released, today)) == sorted(corrections(version))


def differences(released: dict, today: dict):
    for place, kind in released["names"].items():
        try:
            found = type(table.found(place)).__name__.replace("EnumMeta", "EnumType")  # as Python 3.10 calls it
        except (ImportError, AttributeError):
            found = None
        if found != kind:
            yield f"names {place}"
    for place, parameters in released["signatures"].items():
        # An enum's signature is Python's own, and the records are those of 3.11.
        if sys.version_info[:2] != (3, 11) and isinstance(table.found(place), enum.EnumMeta):
            continue
        yield from (f"signatures {place} {name}" for name in changed_parameters(parameters, table.signature(place)))
    for name in ("defaults", "options"):
        for entry, values in released[name].items():
            now = today[name].get(entry, {})
            yield from (f"{name} {entry} {key}" for key in values if key not in now or now[key] != values[key])
    for setting, accepted in released["accepts"].items():
        if setting not in today["accepts"]:
            yield f"accepts {setting}"
            continue
        for probe, was, is_still in zip(table.PROBES, accepted, today["accepts"][setting], strict=False):
            if was > is_still:
                yield f"accepts {setting} {json.dumps(probe)}"
    for server, tensors in released["tensors"].items():
        yield from (
            f"tensors {server} {tensor}" for tensor in tensors if tensor not in today["tensors"].get(server, ())
        )


def changed_parameters(released: dict, today: dict):
    """Those that are gone, have another kind, place or default, or that nobody knew of and must be given."""
    by_position = [name for name, (kind, *_) in today.items() if kind == "POSITIONAL_OR_KEYWORD"]
    for place, (name, parameter) in enumerate(released.items()):
        has_moved = parameter[0] == "POSITIONAL_OR_KEYWORD" and by_position[place : place + 1] != [name]
        if today.get(name) != parameter or has_moved:
            yield name
    for name, (kind, *default) in today.items():
        if name not in released and not default and not kind.startswith("VAR"):
            yield name


def test_a_change_is_found():
    released = {"names": {"json:loads": "function", "json:gone": "function"}, "signatures": {}, "defaults": {}}
    released |= {"options": {"train": {"--run": [False, "None"]}}, "accepts": {"a": "11", "b": "1"}, "tensors": {}}
    today = {"defaults": {}, "options": {"train": {"--run": [True, "None"]}}, "accepts": {"a": "101"}, "tensors": {}}
    assert list(differences(released, today)) == [
        "names json:gone", "options train --run", f"accepts a {json.dumps(table.PROBES[1])}", "accepts b"
    ]  # fmt: skip
    before = {"a": ["POSITIONAL_OR_KEYWORD"], "b": ["POSITIONAL_OR_KEYWORD", "1"]}
    assert not list(changed_parameters(before, {**before, "c": ["KEYWORD_ONLY", "2"]}))
    after = {"b": before["b"], "a": before["a"], "c": ["KEYWORD_ONLY"]}
    assert list(changed_parameters(before, after)) == ["a", "b", "c"]

"""The columns in which a file has the single rewards of a weighted sum. Imports neither torch nor NeMo."""

import contextlib

from nemo_aligner.data.files.records import RecordFile

PART_PREFIX = "reward_"


def reward_parts(file: RecordFile) -> list[str]:
    """Return the names of the rewards whose sum a file has under `reward`, as its first row shows them."""
    row = next(iter(file), {})
    return [key.removeprefix(PART_PREFIX) for key in parts_in(row)] if "reward" in row else []


def parts_in(row: dict) -> dict[str, float | None]:
    """Return a row's columns `reward_NAME` that hold a number, or None where that reward does not apply."""
    parts: dict[str, float | None] = {}
    for key, value in row.items():
        if key.startswith(PART_PREFIX):
            with contextlib.suppress(TypeError, ValueError):  # another kind of column, such as `reward_model`
                parts[key] = None if value in (None, "") else float(value)
    return parts

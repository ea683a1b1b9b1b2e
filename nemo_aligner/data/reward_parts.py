"""The columns in which a file has the single rewards of a weighted sum. Imports neither torch nor NeMo."""

from nemo_aligner.data.files.records import RecordFile

PART_PREFIX = "reward_"


def reward_parts(file: RecordFile) -> list[str]:
    """Return the names of the rewards in a file's first row: `NAME` for each numeric or null `reward_NAME`."""
    row = next(iter(file), {})
    return [key.removeprefix(PART_PREFIX) for key in parts_in(row)]


def parts_in(row: dict) -> dict[str, float | None]:
    """Return a row's columns that hold a single reward. It is None where the reward does not apply."""
    candidates = {key: value for key, value in row.items() if key.startswith(PART_PREFIX)}
    return {key: value for key, value in candidates.items() if value is None or isinstance(value, (int, float))}

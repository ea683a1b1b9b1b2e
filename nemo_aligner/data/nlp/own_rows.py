"""Recognizes the rows that this library has written, whose prompts have already been through `--columns`."""

from collections.abc import Mapping
from typing import Any

from nemo_aligner.data.nlp.original_columns import ORIGINAL
from nemo_aligner.data.nlp.prompt_forms import has_prompt

LINE_KEYS = ("record", "chat", "prompt_index", "step", "number")
_OF_EXAMPLES = ("messages", "prompt", "completion", "chosen", "rejected", "tools", "chat_template_kwargs")
EXAMPLE_MARKS = ("reward", "chosen_reward", "rejected_reward", "step")


def record_of_line(row: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the prompt's record (its dataset columns) from a line of a rollouts file or rollout log, or else None.

    If the record has neither `text` nor `messages`, the line's `prompt`, which the model read, is added as `text`.
    """
    record = row.get("record")
    if record is None and row.get("step") is not None and row.get("prompt_index") is not None:
        record = {}  # version 0.1.0 logged none
    if not isinstance(record, dict):
        return None
    if has_prompt(dict(row)) and not row.keys() & {"prompt_index", "response", "completion"}:
        return None
    if isinstance(row.get("chat"), dict):  # a log line; an episode's record includes what `reset` has added
        record = {**{key: record[key] for key in record if key not in ("messages", "tools")}, **row["chat"]}
    if record.get("text") is not None or record.get("messages") is not None:
        return record
    return {**record, "text": row["prompt"]} if isinstance(row.get("prompt"), str) else None


def is_example(row: Mapping[str, Any]) -> bool:
    """Return whether a row has only the columns of an SFT or preference dataset that this library has written.

    Such a row has a reward or a step, and none of the original prompt file's columns.
    """
    return row.keys() <= {*_OF_EXAMPLES, *EXAMPLE_MARKS, ORIGINAL} and not row.keys().isdisjoint(EXAMPLE_MARKS)

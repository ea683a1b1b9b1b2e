"""Which responses to a prompt become training examples, in the formats of TRL's SFT and DPO trainers."""

import json
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from nemo_aligner.offline.lines import Line
from nemo_aligner.offline.settings import Selection


def num_wanted(selection: Selection) -> int:
    """The length of `first_wanted` once a prompt needs no more responses."""
    return (selection.keep or 1) * (2 if selection.format == "preference" else 1)


def first_wanted(lines: Sequence[Line], selection: Selection) -> list[Line]:
    """The first `keep` distinct accepted responses, and for pairs as many rejected ones, in the order of `lines`."""
    accepted, rejected = _first_of_each_kind(lines, selection)
    wanted = {*map(id, accepted), *map(id, rejected if selection.format == "preference" else ())}
    return [line for line in lines if id(line) in wanted]


def without_surplus(lines: Sequence[Line], selection: Selection) -> Sequence[Line]:
    """The responses that sampling one at a time would have drawn; which others exist depends on timing."""
    lines = [line for line in lines if line["number"] < selection.num_samples]
    wanted = first_wanted(lines, selection) if selection.is_adaptive else []
    if len(wanted) < num_wanted(selection):
        return lines
    return [line for line in lines if line["number"] <= wanted[-1]["number"]]


def examples(lines: Sequence[Line], selection: Selection) -> Iterator[dict]:
    """The rows of the dataset for the responses to one prompt."""
    if selection.keep is not None:
        accepted, rejected = _first_of_each_kind(lines, selection)
    else:
        usable = list(filter(_is_usable, lines))
        best = max(usable, key=lambda line: line["reward"], default=None)
        accepted = [best] if best is not None and _passes(best, selection) else []
        worse = [line for line in usable if accepted and line["reward"] < accepted[0]["reward"]]
        rejected = sorted(worse, key=lambda line: line["reward"])
    if selection.format == "sft":
        yield from map(_sft_row, accepted)
        return
    for chosen, other in zip(accepted, rejected, strict=False):
        if _prompt(chosen) == _prompt(other) and _content(chosen) != _content(other):  # `reset` may vary the prompt
            rewards = {"chosen_reward": chosen["reward"], "rejected_reward": other["reward"]}
            yield {**_prompt(chosen), "chosen": _completion(chosen), "rejected": _completion(other), **rewards}


def identity(row: dict) -> str:
    """What makes two rows duplicates."""
    texts = {key: _comparable(value) for key, value in row.items() if not key.endswith("reward")}
    return json.dumps(texts, sort_keys=True)


def _first_of_each_kind(lines: Sequence[Line], selection: Selection) -> tuple[list[Line], list[Line]]:
    usable = list(filter(_is_usable, lines))
    accepted = _distinct(line for line in usable if _passes(line, selection))
    rejected = _distinct(line for line in usable if not _passes(line, selection))
    return accepted[: selection.keep], rejected[: selection.keep]


def _is_usable(line: Line) -> bool:
    """Scored, neither truncated nor empty, and without a malformed tool call."""
    if line.get("reward") is None or not (line["finished"] and line.get("well_formed", True)):
        return False
    return any(each.get("tool_calls") for each in line.get("messages") or ()) or bool(line["response"].strip())


def _passes(line: Line, selection: Selection) -> bool:
    # Rewards have been float32, in which 0.9 is less than 0.9.
    return selection.min_reward is None or bool(np.float32(line["reward"]) >= np.float32(selection.min_reward))


def _distinct(lines: Iterable[Line]) -> list[Line]:
    first: dict[str, Line] = {}
    for line in lines:
        first.setdefault(_content(line), line)
    return list(first.values())


def _content(line: Line) -> str:
    return identity({"opening": line.get("opening"), "completion": _completion(line)})


def _comparable(value: object) -> object:
    """Without surrounding whitespace, and without the random ids that servers give to tool calls."""
    if isinstance(value, dict):
        is_message_or_call = "role" in value or "function" in value
        ids = ("id", "tool_call_id") if is_message_or_call else ()
        return {key: _comparable(part) for key, part in value.items() if key not in ids}
    if isinstance(value, list):
        return list(map(_comparable, value))
    return value.strip() if isinstance(value, str) else value


def _prompt(line: Line) -> dict:
    record = {**line["record"], **(line.get("opening") or {})}
    if "messages" not in record:
        return {"prompt": record["text"]}
    return {
        "prompt": record["messages"],
        **{key: record[key] for key in ("tools", "chat_template_kwargs") if record.get(key)},
    }


def _completion(line: Line) -> str | list[dict]:
    if "messages" not in line["record"]:
        return line["response"]
    reasoning = {"reasoning_content": line["reasoning_content"]} if line.get("reasoning_content") else {}
    return list(line.get("messages") or [{"role": "assistant", "content": line["response"], **reasoning}])


def _sft_row(line: Line) -> dict:
    row, completion = _prompt(line), _completion(line)
    if isinstance(completion, str):
        return {**row, "completion": completion, "reward": line["reward"]}
    return {"messages": [*row.pop("prompt"), *completion], **row, "reward": line["reward"]}

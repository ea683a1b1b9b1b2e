"""Rewards outside a run: of responses that were just sampled, or that a file has."""

import contextlib
import hashlib
import json
import math
import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.arguments import check_records
from nemo_aligner.rewards.find_function import names_of
from nemo_aligner.rewards.function_process import FunctionProcess, TimeLimits
from nemo_aligner.rewards.names import full_target
from nemo_aligner.rewards.python_reward import start_reward_function
from nemo_aligner.rewards.scoring import scores_of
from nemo_aligner.rewards.weighted_sum import total
from nemo_aligner.rollout import PART_PREFIX
from nemo_aligner.run.command_line import reward_kwargs
from nemo_aligner.terminal import console

ENVIRONMENT = "environment"  # of a response that was just sampled, what rewards get of it
# Responses in a call of a reward function: few at first, more as long as a call takes a small part of its time.
_FEWEST, _MOST, _SMALL_PART = 8, 256, 0.05


@contextlib.contextmanager
def reward_functions(
    targets: Sequence[str],
    kwargs: Sequence[str],
    timeout_s: float | None,
    records: Sequence[tuple[str, dict]],
    given: Collection[str] = (),
) -> Iterator[dict[str, FunctionProcess]]:
    """Context manager in which reward functions run, each in a process of its own; gives them by name.

    Args:
        targets: as `model.rs.reward.target`.
        kwargs: of the first, the second and so on, as YAML.
        timeout_s: seconds for a call, as `model.rs.reward.timeout_s`; the other limits are at least as long.
        records: of the prompts, each with its place; a function that could not score the responses to them is refused.
        given: see `RewardFunction.problem_with`.
    """
    all_settings = reward_kwargs(kwargs, len(targets))
    limits = TimeLimits()
    if timeout_s is not None:
        limits = TimeLimits(max(limits.first_call, timeout_s), timeout_s, max(limits.total, 2 * timeout_s))
    functions = {}
    try:
        for (name, target), settings in zip(names_of(targets).items(), all_settings, strict=True):
            functions[name] = start_reward_function(full_target(target), settings, "reward", limits, len(targets) > 1)
        named = {f"--reward {target}": of.signature for target, of in zip(targets, functions.values(), strict=True)}
        check_records(named, records, given=given)
        yield functions
    finally:
        for function in functions.values():
            function.close()


def rewards_of(responses: Sequence[Mapping], functions: Mapping[str, FunctionProcess]) -> Iterator[dict]:
    """What to add to a response's line: `reward`, with the keys that a run's log has beside it.

    Args:
        responses: each with `prompt`, `response`, `raw_response`, `response_tokens`, `finished`, `record` and, if it is
            of a run, its `step`.
    """
    first, size = 0, _FEWEST
    while first < len(responses):
        before, part = time.monotonic(), responses[first : first + size]
        parts = {name: _scores(function, part) for name, function in functions.items()}
        if len(parts) == 1:
            ((_, scores),), parts = parts.items(), {}
        else:
            scores = total({name: (1.0, of_function) for name, of_function in parts.items()})
        unjudged = {row: {"unjudged": reason} for row, reason in {**scores.unjudged, **scores.lost}.items()}
        for row, reward in enumerate(scores.rewards.tolist()):
            named = {f"{PART_PREFIX}{name}": _or_null(of.rewards[row].item()) for name, of in parts.items()}
            details = {**scores.details[row], **unjudged.get(row, {})}
            yield {"reward": _or_null(reward), **named, **({"details": details} if details else {})}
        first += size
        if time.monotonic() - before < _SMALL_PART * min(function.limits.call for function in functions.values()):
            size = min(2 * size, _MOST)


def continued(file: Path, responses: Sequence[Mapping], functions: Mapping[str, FunctionProcess]) -> Iterator[dict]:
    """As `rewards_of`, which are kept in `file`: the same call, failed or stopped, goes on behind them.

    The caller removes the file.
    """
    call = hashlib.sha256(repr({name: of.signature.description for name, of in functions.items()}).encode())
    for response in responses:
        call.update(repr(response).encode(errors="backslashreplace"))
    first = f"{call.hexdigest()}\n"
    lines = file.read_text(encoding="utf-8").splitlines(keepends=True) if file.exists() else []
    if lines[:1] != [first]:  # there are none, or those of another call
        lines = [first]
        file.write_text(first, encoding="utf-8")
    whole = [line for line in lines if line.endswith("\n")]  # a call that was killed may have written half of the last
    os.truncate(file, sum(map(len, whole)))  # all is ASCII
    if whole[1:]:
        console.print(f"{len(whole) - 1} of {len(responses)} responses have been scored before")
    yield from map(json.loads, whole[1:])
    with file.open("a", encoding="utf-8") as kept:
        for reward in rewards_of(responses[len(whole) - 1 :], functions):
            kept.write(json.dumps(reward) + "\n")
            kept.flush()
            yield reward


def read_responses(path: Path, form: RecordForm) -> tuple[list[dict], list[dict]]:
    """The lines of a file, and what `rewards_of` takes of each."""
    file, lines, responses, whole = RecordFile(str(path), form.encoding, form.delimiter), [], [], {}
    for row, fields in enumerate(file):
        try:
            record, rollout = read_response(dict(fields), form)
        except ValueError as error:
            raise ConfigError(f"{file.place(row)}: {error}") from None
        prompt = fields.get("prompt") if isinstance(fields.get("prompt"), str) else record.get("text")
        if not prompt and "messages" in record:
            prompt = record["messages"][-1]["content"]
        if "step" in fields:  # the log of a run has a prompt's whole record once
            record = {**whole.setdefault(prompt, record), **record}
        lines.append(fields)
        responses.append(
            {
                **rollout, "prompt": prompt, "step": fields.get("step"),
                "raw_response": fields.get("raw_response"), "record": record, "place": file.place(row),
            }
        )  # fmt: skip
    return lines, responses


def check_columns(responses: Sequence[Mapping], functions: Mapping[str, FunctionProcess]) -> None:
    """Refuse a function that asks for what the file does not tell."""
    for name, column in (("raw_response", "raw_responses"), ("response_tokens", "response_tokens")):
        asking = [target for target, function in functions.items() if column in function.signature.named]
        if asking and any(response[name] is None for response in responses):
            raise ConfigError(
                f"{asking[0]} takes {column}, but the file has no {name}; `megatron-rs generate` writes it"
            )


def _scores(function: FunctionProcess, part: Sequence[Mapping]):
    return scores_of(
        function,
        [response["prompt"] for response in part],
        [response["response"] for response in part],
        raw_responses=[response["raw_response"] or response["response"] for response in part],
        response_tokens=[response["response_tokens"] for response in part],
        records=[response["record"] for response in part],
        finished=[response["finished"] for response in part],
        step=[response.get("step") for response in part],
        environments=[response[ENVIRONMENT] for response in part] if ENVIRONMENT in part[0] else None,
    )


def _or_null(reward: float) -> float | None:
    return None if math.isnan(reward) else reward

"""Rewards for a file of responses: the command `score`, and files in place of models in `evaluate`."""

import hashlib
import json
import os
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import groupby
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import pandas as pd

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.offline.lines import or_null
from nemo_aligner.offline.scorer import Functions, reward_functions, submit_lines
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.offline.writing import replacer
from nemo_aligner.report.scores import by_prompt, with_error
from nemo_aligner.rewards.arguments import OF_A_RUN
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.rewards.scoring import Scores
from nemo_aligner.rewards.weighted_sum import total
from nemo_aligner.rollout import PART_PREFIX
from nemo_aligner.run.command_line import exit_on_config_error
from nemo_aligner.run.reward_errors import exit_on_reward_error
from nemo_aligner.terminal import console, counting

# Responses in a call of a reward function: few at first, more as long as a call takes a small part of its time.
_FEWEST, _MOST, _SMALL_PART = 8, 256, 0.05


@exit_on_config_error()
@exit_on_reward_error()
def score_file(path: Path, rewards: Rewards, form: RecordForm) -> None:
    """Write the rewards into a JSON Lines or Parquet file, which is replaced once all are known.

    If a reward fails, the next call continues after the responses that were scored.
    """
    kept = path.with_name(f".rewards-{path.name}")
    replace_file = replacer(path)
    lines, responses = read_responses(path, form)
    places = [(response["place"], response["record"]) for response in responses]
    given = OF_A_RUN if all(response["step"] is not None for response in responses) else ()
    with reward_functions(rewards, counting(places, "checking", len(places)), given) as functions:
        check_columns(responses, functions)
        if rewards.is_vote:
            check_grouped(path, responses)
        changed = add_rewards(lines, continued(kept, responses, functions))
    replace_file(lines, changed)
    kept.unlink(missing_ok=True)
    parts = [f"{PART_PREFIX}{name}" for name in functions if len(functions) > 1]
    console.print(f"{len(lines)} responses: {_means(lines, responses, ['reward', *parts])}")
    if (mapped := dict(form.columns).get("reward", "reward")) != "reward":
        console.print(f"the rewards are in `reward`, and `{mapped}` is unchanged; leave it out of --columns")


def check_grouped(path: Path, responses: Sequence[Mapping]) -> None:
    """Raise ConfigError unless the responses to each prompt are adjacent, so that they are scored in one call."""
    prompts = [prompt for prompt, _ in groupby(map(_prompt_of, responses))]
    if len(set(prompts)) < len(prompts):
        raise ConfigError(f"{path}: majority_vote needs the responses to a prompt on adjacent lines; sort the file")


def _prompt_of(response: Mapping) -> tuple:
    return response.get("step"), response.get("prompt_index"), content_of(response["record"])


def rewards_of(responses: Sequence[Mapping], functions: Functions) -> Iterator[dict]:
    """What to add to a response's line: `reward`, with the keys that a run's log has beside it.

    Args:
        responses: each with `prompt`, `response`, `raw_response`, `response_tokens`, `finished`, `record` and, if it is
            of a run, its `step`.
    """
    for parts in _scored_batches(responses, functions):
        if len(parts) == 1:
            ((_, scores),), parts = parts.items(), {}
        else:
            scores = total({name: (1.0, of_function) for name, of_function in parts.items()})
        unjudged = {row: {"unjudged": reason} for row, reason in {**scores.unjudged, **scores.lost}.items()}
        for row, reward in enumerate(scores.rewards.tolist()):
            named = {f"{PART_PREFIX}{name}": or_null(of.rewards[row].item()) for name, of in parts.items()}
            details = {**scores.details[row], **unjudged.get(row, {})}
            yield {"reward": or_null(reward), **named, **({"details": details} if details else {})}


def _scored_batches(responses: Sequence[Mapping], functions: Functions) -> Iterator[dict[str, Scores]]:
    """Each function's scores of consecutive batches, with one batch in flight per worker."""
    is_vote = any(each.signature.description.startswith(GRADERS["majority_vote"]) for each in functions.values())
    num_workers = max(len(workers.functions) for workers in functions.values())
    quick_s = _SMALL_PART * min(workers.functions[0].limits.call for workers in functions.values())
    in_flight: deque[tuple[float, str | None, dict[str, Future[Scores]]]] = deque()
    first, size = 0, _FEWEST
    while first < len(responses) or in_flight:
        while first < len(responses) and len(in_flight) < num_workers:
            end = min(len(responses), first + size)
            while is_vote and end < len(responses) and _prompt_of(responses[end]) == _prompt_of(responses[end - 1]):
                end += 1
            futures = {name: submit_lines(workers, responses[first:end]) for name, workers in functions.items()}
            in_flight.append((time.monotonic(), responses[first].get("place"), futures))
            first = end
        started, place, futures = in_flight.popleft()
        try:
            yield {name: future.result() for name, future in futures.items()}
        except RewardError as error:
            where = f"; rows are counted from 0, starting at {place}" if place else ""
            raise RewardError(f"{error}{where}") from error.__cause__
        if time.monotonic() - started < quick_s:
            size = min(2 * size, _MOST)


def continued(file: Path, responses: Sequence[Mapping], functions: Functions) -> Iterator[dict]:
    """As `rewards_of`, which are kept in `file`: the same call, failed or stopped, goes on behind them.

    The caller removes the file.
    """
    call = hashlib.sha256(repr({name: of.signature.description for name, of in functions.items()}).encode())
    for response in counting(responses, "looking for saved scores", len(responses)):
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
    for row, fields in enumerate(file.scan()):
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


def check_columns(responses: Sequence[Mapping], functions: Functions) -> None:
    """Refuse a function that asks for what the file does not tell."""
    for name, column in (("raw_response", "raw_responses"), ("response_tokens", "response_tokens")):
        asking = [target for target, function in functions.items() if column in function.signature.named]
        if asking and any(response[name] is None for response in responses):
            raise ConfigError(
                f"{asking[0]} takes {column}, but the file has no {name}; `megatron-rs generate` writes it"
            )


def add_rewards(lines: Sequence[dict], rewards: Iterator[dict]) -> set[str]:
    """Add the rewards to the lines; returns the keys that were written or removed.

    Lines that this library has sampled keep the user's columns under `record`, so all their reward fields are replaced.
    In other files, `details` and `reward_model` may be the user's, and are kept.
    """
    is_sampled = all(isinstance(line.get("record"), dict) for line in lines)
    details = "details" if is_sampled or not any("details" in line for line in lines) else "reward_details"
    changed: set[str] = set()
    for line, new in zip(lines, counting(rewards, "scoring", len(lines)), strict=True):
        if "details" in new:
            new[details] = new.pop("details")
        for name in [name for name in line if name == details or (is_sampled and name.startswith(PART_PREFIX))]:
            del line[name]
            changed.add(name)
        line.update(new)
        changed.update(new)
    return changed


def _means(lines: Sequence[dict], responses: Sequence[Mapping], rewards: Sequence[str]) -> str:
    """The mean of each reward over the prompts, with its standard error. Unscored responses are left out."""
    table = pd.DataFrame([[line.get(name) for name in rewards] for line in lines], columns=list(rewards), dtype=float)
    table["prompt"] = [content_of(response["record"]) for response in counting(responses, "averaging", len(responses))]
    unjudged = table.reward.isna().mean()
    means = [f"{name} {with_error(*by_prompt(table, name))}" for name in rewards]
    return ", ".join([*means, *([f"unscored {unjudged:.0%}"] if unjudged else [])])

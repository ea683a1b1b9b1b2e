"""Rewards from a user-defined function.

    model.rs.reward:
      target: package.module.function     # or path/to/file.py:function
      kwargs: {weight: 0.5}               # optional, passed unchanged

The function is called with a batch of B responses and returns one number for each. Its parameters say by their names
what it gets, as in TRL:

    def reward(prompts, completions, answer, weight, **kwargs):
        return [weight * (right in completion) for completion, right in zip(completions, answer)]

    prompts          list[str]        as in the prompt file
    responses        list[str]        decoded without special tokens; also under TRL's name, completions
    raw_responses    list[str]        the responses with their special tokens, without what ended them
    response_tokens  list[list[int]]  ids of the response alone, including the token(s) that ended it; or completion_ids
    records          list[dict]       the prompt's line of the JSONL file; rollouts of one prompt share one dict
    finished         list[bool]       False if the response was cut off at the length limit
    step             list[int]        steps that the run has done, the same for all; not where there is no run
    any other name   list             that key of the prompts' lines
    **kwargs                          everything else of the above

Every prompt must have the keys that the function names. Only parameters with a default value, and `**kwargs`, can do
without; they get `None` for a prompt that lacks the key. If the first two names are none of these, as in
`reward(queries, outputs)`, they are the prompts and the responses. A function with a parameter `solution_str`, as verl
has it, is called for one response at a time. `trl.py` has what else functions written for TRL may ask for.

The function returns a list or tuple of B numbers, or a 1-D tensor or array. Instead of a number, there may be

    a dict           with the number under `score`; the rest is logged with the response, numbers as curves, too
    None             the reward does not apply to this response, as in TRL: if there are others, these decide
    an exception     this response could not be judged, whatever other rewards say of it; a service that was busy is
                     asked again

A rollout without a reward is counted, but never selected or trained on. NaN, infinity, a wrong count, a non-number and
an exception that the function raises stop the run with a `RewardError` that names the prompt.

The function runs in the main thread of a process of its own for each replica, on that replica's rollouts, while the
next ones are generated; calls never overlap, unless `num_workers` asks for several processes. A response over which the
process hangs or crashes is not judged. A function that is given from Python, not by its name, runs in a thread of the
trainer instead.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch

from nemo_aligner.chat import harmony
from nemo_aligner.chat.template import has_chat_template, template_of
from nemo_aligner.device import current_device
from nemo_aligner.distributed.agreement import is_replica_source
from nemo_aligner.errors import RewardError
from nemo_aligner.generation.ends import end_strings_of, model_end_ids, text_of
from nemo_aligner.rewards.arguments import RewardFunction, load_function
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.function_process import FunctionProcess, plain_dict, start_reward_function
from nemo_aligner.rewards.function_workers import FunctionWorkers
from nemo_aligner.rewards.scoring import Scores, ScoresFuture, score, scores_of
from nemo_aligner.rewards.trl import ChatText
from nemo_aligner.rollout import Rollout, RolloutBatch

__all__ = ["PythonRewardModel", "RewardError", "load_reward_function", "score", "start_reward_function"]


def load_reward_function(target: str, kwargs: Mapping | None = None, key: str = "model.rs.reward") -> RewardFunction:
    """Find the user's function, for calls in this process. Needs no model and no process group.

    Args:
        target: `package.module.function` or `path/to/file.py:function`; a relative path is relative to the working
            directory.
        kwargs: constant keyword arguments of the function.
        key: the section of the configuration that they come from, for messages.

    Returns:
        A callable `(prompts, responses, **columns)` that passes on what the function takes.

    Raises:
        ConfigError: (a ValueError) one line with the key, its value and the fix, if the target is
            malformed, cannot be found or imported, is not a function, or cannot be called with these arguments.
    """
    source = Source(key, target)
    return load_function(source, plain_dict(source, kwargs))


def decode_rollouts(rollouts: Sequence[Rollout] | Mapping, tokenizer, end_strings=()) -> dict[str, list]:
    """Decode rollouts to the inputs of a reward function.

    Args:
        rollouts: or the columns of a `RolloutBatch`.
        tokenizer: the policy's, in NeMo's wrapper.
        end_strings: a finished response loses the end string that its last token completed, and what follows it.

    Returns:
        `prompts`, `responses` (texts; responses without special tokens, finished ones without their ending),
        `raw_responses` (the same with special tokens), `response_tokens` (ids, including the ending) and `finished`;
        lists with an entry for each rollout. Of an episode, the response is the last answer, but `response_tokens` are
        all that follow its opening, and `environments` has what is left of its environment.
    """
    if isinstance(rollouts, Mapping):
        rollouts = RolloutBatch.of(rollouts).rollouts
    special_ids = set(getattr(getattr(tokenizer, "tokenizer", None), "all_special_ids", ()))
    is_harmony = has_chat_template(tokenizer) and template_of(tokenizer).is_harmony
    columns = {name: [] for name in ("prompts", "responses", "raw_responses", "response_tokens", "finished")}
    for rollout in rollouts:
        tokens, all_behind = rollout.tokens.tolist(), rollout.response.tolist()
        start = len(rollout.before) + (rollout.turns[-1][0] if rollout.turns else 0)  # of its last answer
        prompt, response = tokens[:start], tokens[start:]
        if rollout.is_end:
            text = _text_before_ending(prompt, response, tokenizer, end_strings)
        else:
            text = tokenizer.ids_to_text(response)
        before_ending = response[:-1] if rollout.is_end else response
        raw_text = _with_special_tokens(text, before_ending, special_ids, tokenizer)
        if is_harmony:
            text = _from_harmony(before_ending, tokenizer) or text
        question = prompt_text(rollout.prompt.record, rollout.before.tolist(), tokenizer)
        columns["prompts"].append(question if rollout.episode is None else ChatText(question, _opening(rollout)))
        columns["responses"].append(text if rollout.episode is None else ChatText(text, _completion(rollout, text)))
        columns["raw_responses"].append(raw_text)
        columns["response_tokens"].append(all_behind)
        columns["finished"].append(rollout.is_end)
    if any(rollout.episode is not None for rollout in rollouts):
        columns["environments"] = [rollout.episode and rollout.episode.environment for rollout in rollouts]
    return columns


def _from_harmony(ids: list[int], tokenizer) -> str | None:
    """A response of gpt-oss with its reasoning as a <think> block; None if it has no channels or a malformed call."""
    text = tokenizer.tokenizer.decode(ids, skip_special_tokens=False)
    try:
        return "".join(harmony.parse(text)[:2]) if harmony.CHANNEL in text else None
    except ValueError:
        return None


def _opening(rollout: Rollout) -> list[dict]:
    """The messages of an episode's prompt, including what the environment's `reset` returned."""
    return list(rollout.episode.messages[: len(rollout.prompt.record["messages"])])


def _completion(rollout: Rollout, text: str) -> list[dict]:
    """The messages after the prompt. If the last one is the assistant's final answer, its content is `text`."""
    messages = list(rollout.episode.messages[len(rollout.prompt.record["messages"]) :])
    if messages and messages[-1]["role"] == "assistant" and messages[-1].keys() <= {"role", "content"}:
        messages[-1] = {**messages[-1], "content": text}
    return messages


def prompt_text(record: dict, ids: list[int], tokenizer) -> str:
    """The prompt as in its file, including special tokens; if `record` has no text, its decoded ids."""
    text = record.get("text")
    return text if isinstance(text, str) else tokenizer.ids_to_text(ids)


def _text_before_ending(prompt: list[int], response: list[int], tokenizer, end_strings: Sequence[str]) -> str:
    ending = end_strings_of(end_strings, tokenizer).ending(prompt + response)
    if ending:
        text = text_of(response, tokenizer)
        return text[: max(0, len(text) - len(ending))]  # the ending may have begun in the prompt
    is_ended_by_token = not model_end_ids(tokenizer).isdisjoint(response[-1:])
    return tokenizer.ids_to_text(response[:-1] if is_ended_by_token else response)


def _with_special_tokens(text: str, ids: list[int], special_ids: set[int], tokenizer) -> str:
    """`text`, that of `ids` or its beginning, with the special tokens at their places."""
    parts, start = [], 0
    for index, token in enumerate(ids):
        if token in special_ids:
            end = len(text_of(ids[:index], tokenizer))
            if end > len(text):
                break
            parts += [text[start:end], *tokenizer.ids_to_tokens([token])]
            start = end
    return "".join([*parts, text[start:]])


class PythonRewardModel:
    """Scores rollouts with a Python function; replaces `RemoteGPTRMClient` as `rm` of `RSTrainer`."""

    def __init__(self, function: Callable | Sequence[FunctionProcess], tokenizer, end_strings: Sequence[str] = ()):
        """
        Args:
            function: from `load_reward_function` or `start_reward_function`, or several of the latter, alike, between
                which batches are shared out.
            tokenizer: the policy's; see `decode_rollouts`, also for `end_strings`.
        """
        functions = function if isinstance(function, Sequence) else [function]
        # The current GPU is per thread: without this, all processes of a node would score on GPU 0.
        self._workers = FunctionWorkers(functions, partial(torch.cuda.set_device, current_device()))
        self.num_workers = len(functions)
        self.description = getattr(self._workers.signature, "description", None)
        self.record_keys = getattr(self._workers.signature, "record_keys", frozenset())
        self._tokenizer = tokenizer
        self._end_strings = tuple(end_strings)

    def infer_rm(self, rollout_batch: Mapping) -> "PythonRewardFuture":
        """Start scoring and return at once. Local; every rank of a replica calls it with the same rollouts.

        `rollout_batch` has the columns of a `RolloutBatch`. Errors in it are raised by `result()`: raised here, they
        would stop only the source rank.
        """
        if not is_replica_source():
            return PythonRewardFuture(None)
        columns = rollout_batch if isinstance(rollout_batch, RolloutBatch) else copy.deepcopy(dict(rollout_batch))
        return PythonRewardFuture(self._workers.submit(partial(self._score_rollouts, columns)))

    def close(self) -> None:
        """End the function's processes, or its thread after the current call; pending calls are dropped."""
        self._workers.close()

    def _score_rollouts(self, rollout_batch: Mapping, function: Callable) -> Scores:
        batch = RolloutBatch.of(rollout_batch)
        columns = decode_rollouts(batch.rollouts, self._tokenizer, self._end_strings)
        records, step = [rollout.prompt.record for rollout in batch.rollouts], [batch.step] * len(batch.rollouts)
        return scores_of(function, records=records, **columns, step=step)


class PythonRewardFuture(ScoresFuture):
    """Rewards in flight; the future's result is `Scores`."""

    def _scores(self) -> Scores:
        return self.future.result()

"""Reward functions that score responses as text, so they need no tokenizer."""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial

from nemo_aligner.distributed.agreement import is_replica_source
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.lines import ENVIRONMENT, Line
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.rewards.arguments import check_records
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.find_function import names_of
from nemo_aligner.rewards.function_process import FunctionProcess, TimeLimits, start_reward_function
from nemo_aligner.rewards.function_workers import FunctionWorkers, default_num_workers, start_processes
from nemo_aligner.rewards.names import full_target
from nemo_aligner.rewards.python_reward import PythonRewardFuture
from nemo_aligner.rewards.scoring import Scores, scores_of
from nemo_aligner.rewards.trl import ChatText
from nemo_aligner.rewards.weighted_sum import WeightedSum
from nemo_aligner.rollout import Rollout, RolloutBatch
from nemo_aligner.run.command_line import reward_kwargs

Functions = Mapping[str, FunctionWorkers[FunctionProcess]]


@contextlib.contextmanager
def reward_functions(
    rewards: Rewards,
    records: Iterable[tuple[str, dict]],
    given: Collection[str] = (),
    has_local_model: bool = False,
    tools: EnvironmentPool | None = None,
) -> Iterator[Functions]:
    """Context manager in which each reward function runs in its own processes; yields them by name.

    Args:
        records: the prompts, each with its place.
        given: see `RewardFunction.problem_with`.
        has_local_model: see `default_num_workers`.
        tools: if their environment has a reward that none of the functions includes, it is added as "environment".

    Raises:
        ConfigError: if a function cannot be loaded, or could not score the responses to one of the prompts.
    """
    named, limits = names_of(rewards.targets).items(), TimeLimits()
    targets = {"environment" if target == ENVIRONMENT_REWARD else name: target for name, target in named}
    if ENVIRONMENT_REWARD in rewards.targets and (tools is None or not tools.has_reward):
        raise ConfigError("there is no reward: give --reward, or an --environment with a get_reward method")
    if (seconds := rewards.timeout_s) is not None:
        limits = TimeLimits(max(limits.first_call, seconds), seconds, max(limits.total, 2 * seconds))
    with contextlib.ExitStack() as stack:

        def workers_for(target: str, kwargs: dict) -> FunctionWorkers[FunctionProcess]:
            start = partial(start_reward_function, full_target(target), kwargs, "reward", limits)
            count = rewards.num_workers or default_num_workers(target, has_local_model)
            workers = FunctionWorkers([start(), *start_processes(start, count - 1)])
            stack.callback(workers.close)
            return workers

        all_kwargs = reward_kwargs(rewards.kwargs, len(targets))
        functions = dict(zip(targets, map(workers_for, targets.values(), all_kwargs), strict=True))
        by_target = {targets[name]: workers.signature for name, workers in functions.items()}
        if tools is not None and ENVIRONMENT_REWARD not in by_target and tools.needs_reward_added(by_target):
            targets["environment"], functions["environment"] = ENVIRONMENT_REWARD, workers_for(ENVIRONMENT_REWARD, {})
        for process in (process for workers in functions.values() for process in workers.functions):
            process.is_one_of_several = len(functions) > 1
        if functions:
            signatures = {f"--reward {targets[name]}": function.signature for name, function in functions.items()}
            check_records(signatures, records, given=given)
        yield functions


def submit_lines(workers: FunctionWorkers, lines: Sequence[Mapping]) -> Future[Scores]:
    """Start scoring with one reward function. The future raises RewardError as `scores_of` does."""
    return workers.submit(partial(_score_lines, lines))


def _score_lines(lines: Sequence[Mapping], function: Callable) -> Scores:
    return scores_of(
        function,
        [_as_chat(line["prompt"], line.get("opening", {}).get("messages")) for line in lines],
        [_as_chat(line["response"], line.get("messages")) for line in lines],
        raw_responses=[line["raw_response"] or line["response"] for line in lines],
        response_tokens=[line["response_tokens"] for line in lines],
        records=[line["record"] for line in lines],
        finished=[line["finished"] for line in lines],
        step=[line.get("step") for line in lines],
        environments=[line[ENVIRONMENT] for line in lines] if ENVIRONMENT in lines[0] else None,
    )


def _as_chat(text: str, messages: Sequence[Mapping] | None) -> str:
    return ChatText(text, messages) if messages else text


class LineScorer:
    """Scores the lines of rollouts with one function, in the background: a reward as `RolloutPhase` takes it."""

    def __init__(self, workers: FunctionWorkers, line_of: Callable[[Rollout], Line]):
        self.description, self.num_workers = workers.signature.description, len(workers.functions)
        self._workers, self._line_of = workers, line_of

    def infer_rm(self, batch: RolloutBatch) -> PythonRewardFuture:
        """Start scoring and return at once."""
        if not is_replica_source():
            return PythonRewardFuture(None)
        lines = list(map(self._line_of, batch.rollouts))
        return PythonRewardFuture(submit_lines(self._workers, lines))


def scorer_of(functions: Functions, line_of: Callable[[Rollout], Line]) -> LineScorer | WeightedSum | None:
    """The sum of the functions; None if there are none."""
    scorers = {name: (1.0, LineScorer(function, line_of)) for name, function in functions.items()}
    return WeightedSum(scorers) if len(scorers) > 1 else next((scorer for _, scorer in scorers.values()), None)

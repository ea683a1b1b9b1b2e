"""A user's reward function in a worker process, which is replaced when it hangs or crashes."""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from omegaconf import OmegaConf

from nemo_aligner.errors import ConfigError
from nemo_aligner.literal_text import unprotected
from nemo_aligner.log import note_once, warn_once
from nemo_aligner.rewards.arguments import RewardFunction
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.names import short_name
from nemo_aligner.rewards.opening_tag import MAX_CALLS, TagSearch
from nemo_aligner.rewards.reasoning_view import Sees
from nemo_aligner.rewards.texts import opening_tag_of
from nemo_aligner.rewards.worker import RewardService
from nemo_aligner.terminal import INDENT
from nemo_aligner.workers.failure import Failure
from nemo_aligner.workers.pool import WorkerPool
from nemo_aligner.workers.retry import retry_batch


@dataclass(frozen=True)
class TimeLimits:
    """Seconds that a call may take.

    Attributes:
        first_call: of importing the function's module, and of the first call, which may load a judge.
        call: of any later call.
        total: of all that is done for one batch: calls, single ones after a hang, and pauses.
    """

    first_call: float = 1200.0
    call: float = 600.0
    total: float = 3600.0


class FunctionProcess:
    """Called like a `RewardFunction`, one call at a time.

    Args:
        signature: as another rank has found it. No process is started then until `load` or the first call.

    Attributes:
        signature: the `RewardFunction`, which cannot be called here, but tells what it takes.
        is_one_of_several: other rewards score the prompts that lack what this one needs.
        is_penalty: it has a negative weight.
        has_answered: a call has returned from the current process.

    Raises:
        ConfigError: if the function cannot be found or called as it was meant to be; see `load_function`.
    """

    def __init__(
        self,
        source: Source,
        constants: dict,
        limits: TimeLimits,
        is_one_of_several: bool = False,
        completions: str = "text",
        sees: Sees = "auto",
        signature: RewardFunction | None = None,
    ):
        self.has_answered, self._is_searching_tag = False, True
        self.is_penalty = False
        self._worker: Any = None
        self._source, self.limits, self.is_one_of_several = source, limits, is_one_of_several
        self._first_limit_s = limits.first_call
        self._pool = WorkerPool(RewardService(source, constants, completions, sees))
        try:
            self.signature = signature or self._start()
        except BaseException:
            self.close()
            raise

    def load(self) -> None:
        """Start the process unless it runs or was closed. Raises ConfigError as the constructor does."""
        if not ((self._worker is not None and self._worker.is_alive) or self._pool.closed.is_set()):
            self._start()

    def __call__(
        self, prompts: list[str], responses: list[str], *, within_s: float = math.inf, **columns: object
    ) -> list | Failure:
        """One attempt, of at most `within_s` seconds: a value or `Failure` per response, or one `Failure` for all."""
        try:
            self.load()
        except ConfigError as error:  # it started before, so this may pass, as when a judge is restarting
            return Failure("busy", f"could not be started again: {error}")
        started = time.monotonic()
        is_searching = self._is_searching_tag and self.signature.searches_tag and any(map(opening_tag_of, responses))
        limit_s = self.limits.call if self.has_answered else self._first_limit_s
        timeout_s = min(within_s, limit_s * (MAX_CALLS if is_searching else 1))
        arguments = {"prompts": prompts, "responses": responses, "is_penalty": self.is_penalty, **columns}
        result = self._pool.call(self._worker, "score", arguments, timeout_s=timeout_s)
        if self._worker.is_alive and not self.has_answered:  # now it is known how long a replacement needs to warm up
            needed_s = self.limits.call + 2 * (time.monotonic() - started)
            self.has_answered, self._first_limit_s = True, min(self._first_limit_s, needed_s)
        if is_searching and self._worker.is_alive:
            self._report_tag_form(next(filter(None, map(opening_tag_of, responses))).strip())
        return result

    def _report_tag_form(self, tag: str) -> None:
        """Log whether the function gets responses with the prompt's opening `tag`, or warn if that is undecided."""
        search, name = self._pool.call(self._worker, "tag_search", timeout_s=self.limits.call), self._source.target
        if not isinstance(search, TagSearch):
            return
        self._is_searching_tag = search.form is None
        note_once(
            f"reward     {short_name(name)} is called several times per batch, to find out whether it expects the "
            f"{tag} that the prompt wrote; if calls cost money or write files, pass --reward-sees full_with_tag, or "
            "full_without_tag if it was written for TRL"
        )
        if search.has_called_in_place:
            note_once(
                f"{INDENT}the extra calls also change the variables of {short_name(name)}, because it cannot run in a "
                "fork; if it keeps state, such as a counter, pass --reward-sees full_with_tag"
            )
        if search.is_unclear:
            warn_once(
                f"the scores of {short_name(name)} do not show whether it expects the {tag} that the prompt wrote, "
                "so it gets the tag. If it adds the tag itself or expects none, pass "
                "--reward-sees full_without_tag; otherwise pass full_with_tag, which also avoids the extra calls"
            )
        elif search.form is not None:
            word, other = ("with", "without") if search.form == "full_with_tag" else ("without", "with")
            note_once(
                f"reward     {short_name(name)} gets responses {word} the {tag} that the prompt wrote "
                f"(--reward-sees full_{other}_tag changes that)"
            )
            if search.form == "full_without_tag":
                note_once(
                    f"{INDENT}version 0.9.0 always included the tag, so scores that it saved for "
                    f'{short_name(name)} may be wrong, unless it adds the tag as "{tag}" + completion'
                )

    def with_retries(self, columns: Mapping[str, list]) -> list | Failure:
        """As a call with these arguments, but retried for up to `limits.total` seconds; see `retry_batch`."""

        def attempt(rows: list[int], left_s: float) -> list | Failure:
            return self(**{name: [column[row] for row in rows] for name, column in columns.items()}, within_s=left_s)

        size = len(columns["prompts"])
        return retry_batch(attempt, size, self.limits.total, "the reward function", self._pool.closed)

    def try_on(self, records: Sequence[tuple[str, dict]], schema: str) -> list[str] | Failure | ConfigError:
        """Return the warnings or the error of `OpenAIGrader.try_on`."""
        self.load()
        result = self._pool.call(self._worker, "try_on", list(records), schema, timeout_s=self._first_limit_s)
        self.has_answered = self._worker.is_alive
        return result

    def close(self) -> None:
        """End the process and those that it has started."""
        self._pool.close()

    def _start(self) -> RewardFunction:
        self.has_answered, self._is_searching_tag, self._worker = False, True, self._pool.spawn()
        loaded = self._pool.call(self._worker, "load", timeout_s=self.limits.first_call)
        if isinstance(loaded, RewardFunction):
            return loaded
        self._pool.stop(self._worker)
        if isinstance(loaded, Failure):
            raise self._source.error(f"importing it {loaded.reason}", "fix that module")
        raise loaded


_DEFAULT_LIMITS = TimeLimits()


def start_reward_function(
    target: str,
    kwargs: Mapping | None = None,
    key: str = "model.rs.reward",
    limits: TimeLimits = _DEFAULT_LIMITS,
    is_one_of_several: bool = False,
    completions: str = "text",
    sees: Sees = "auto",
) -> FunctionProcess:
    """As `load_reward_function` of `python_reward`, for calls in a worker process, which is started.

    Args:
        is_one_of_several: the function does not apply to prompts without the keys that it needs.
        completions, sees: see `RewardFunction`.
    """
    source = Source(key, target)
    return FunctionProcess(source, plain_dict(source, kwargs), limits, is_one_of_several, completions, sees)


def plain_dict(source: Source, kwargs: Mapping | None) -> dict:
    """The constant arguments that the configuration has for a function, as plain values."""
    if OmegaConf.is_config(kwargs):
        kwargs = OmegaConf.to_container(kwargs, resolve=True)
    if kwargs is None:
        return {}
    if not isinstance(kwargs, Mapping):
        raise source.error(f"{source.key}.kwargs is {kwargs!r}", "give a mapping of argument names to values")
    return unprotected(dict(kwargs))

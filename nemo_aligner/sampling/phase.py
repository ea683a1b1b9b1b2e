"""The loop of `train`, `generate` and `evaluate`: samples and scores until every prompt's group is decided."""

import contextlib
import math
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Protocol

import torch

from nemo_aligner.common.coverage import are_too_many
from nemo_aligner.common.device import current_device
from nemo_aligner.common.log import log
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.agreement import fail_on_all_ranks, share_from_source
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp, over_ranks
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, explaining_out_of_memory
from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import RewardError, SamplingStopped
from nemo_aligner.generation.kv_cache import num_ranks_of_replica
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.rewards.scorer import Adapter, Scorer
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.first_estimate import FirstEstimate
from nemo_aligner.sampling.retry import Retry, is_stuck
from nemo_aligner.sampling.scoring_queue import MOST_LOST, ScoringQueue, reward_failed
from nemo_aligner.sampling.store import RolloutStore
from nemo_aligner.servers.endpoints.refusals import CRASHED

# With several ranks, collecting rewards is a collective for which the host waits.
STEPS_BETWEEN_JUDGEMENTS = 8
_PROGRESS_S = 0.1  # between two counts for the progress line, each of which looks at all prompts
_GRACE_S = 5.0  # for deferred rewards, after a request to stop


class SampleSource(Protocol):
    """A model, an endpoint, or a file of responses."""

    def begin_rollouts(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object], /
    ) -> RolloutStream:
        """As `AlignableGenerativeInterface.begin_rollouts`."""


class RolloutPhase:
    """Samples from `model`, and has the rollouts scored by `rm`, unless that is None.

    Args:
        rm: may also be any object that an `Adapter` takes.
        sync: takes whether this rank is done, and returns whether all are; collective over the job. What it raises ends
            the phase.
        say: is told how far the phase is.
        timer: measures "rollout" and "score".
        scores_each_once: see `ScoringQueue`.

    Attributes:
        estimate: if set, it observes the sampling speed.
        pending: the rollouts of the last `run` whose rewards `finish` has yet to collect.
    """

    def __init__(
        self,
        model: SampleSource,
        rm: Scorer | None,
        sync: Callable[[bool], bool],
        say: Callable[[str], None],
        timer: Callable[[str], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
        scores_each_once: bool = False,
    ):
        self.model, self.rm, self.sync, self.say, self.timer = model, rm, sync, say, timer
        self._scores_each_once, self._has_judged = scores_each_once, False
        self.estimate: FirstEstimate | None = None
        self.pending: list[Rollout] = []
        self._unfinished: ScoringQueue | None = None
        self._late_failure: RewardError | None = None

    def run(
        self,
        batches: Sequence[list[Prompt]],
        budget: Budget,
        store: RolloutStore,
        step: int | None = None,
        prefetch: Callable[[bool], object] = lambda beside_rollouts: None,
        may_defer: bool = False,
    ) -> list[Rollout]:
        """Rollouts for each prompt, in the order of their numbers, with rewards.

        Those that turned out not to be needed have no reward, and may have been broken off.

        Args:
            batches: the prompts, in micro-batches; empty on a replica that only waits for the others.
            step: of the training run, for rewards that ask for it.
            may_defer: return without the rewards on which an adaptive budget does not depend; see `finish`. The first
                phase never does, so a reward that does not work is reported before any training.
            prefetch: called with True when few rollouts are left to be generated, with False when none is.

        Raises:
            RewardError: on every rank of the job, if rewards could not be had; the rollouts are on disk.
            StopRequested: on every rank of the job, after SIGTERM or Ctrl-C; the same.
            OutOfMemory: if fewer concurrent sequences do not help; on every rank, unless a replica has several.
            FloatingPointError: if the model's weights give no finite logits.
        """
        pad_id = self.model.tokenizer.eos_id if hasattr(self.model, "tokenizer") else 0  # an endpoint has no tokens
        scorer = None if self.rm is None else Adapter(self.rm)
        defers = may_defer and budget.is_adaptive and self._has_judged
        queue = ScoringQueue(scorer, budget, batches, pad_id, step, store.add_rewards, self._scores_each_once, defers)
        stored = store.load(list(queue.groups), budget.limit_with_retry)
        of_retries = [each for each in stored if each.number >= budget.limit]
        with store.guarding(lambda: [*of_retries, *queue.to_save()]), explaining_out_of_memory("sampling"):
            first = [each for each in stored if each.number < budget.limit]
            self._sample(batches, first, queue, store, prefetch, budget.retry)
            if budget.retry is not None:
                self._retry(budget.retry, batches, of_retries, queue, store, prefetch)
        queue.request_deferred()
        self.pending, self._unfinished = queue.pending, queue if defers else None
        return _with_logprobs(queue.rollouts())

    def finish(self) -> None:
        """Give the `pending` rollouts their rewards. Collective over the job.

        The caller has used the phase by now, so an error of the reward is raised by the next `run`, and a request to
        stop by the next `sync`. Rollouts that are left without a reward say why in `details["unjudged"]`.
        """
        queue, self._unfinished = self._unfinished, None
        if queue is None:
            return
        reason = "the run was stopped before the reward arrived"
        try:
            self._wait_for_rewards(queue, lambda: bool(queue.pending))
            self._check_rewards(queue)
        except RewardError as error:
            reason = str(error)
            self._late_failure = RewardError(f"{error}; these responses of the last step stay unscored in the log")
            log.warning(f"the reward failed on responses that are not trained on: {error}")
        except StopRequested:
            end = time.monotonic() + _GRACE_S
            with contextlib.suppress(RewardError):
                while queue.pending and share_from_source(lambda: time.monotonic() < end):
                    queue.collect(may_wait=True)
        for rollout in queue.pending:
            rollout.details["unjudged"] = reason
        self.pending = []

    def _retry(
        self,
        retry: Retry,
        batches: Sequence[list[Prompt]],
        stored: list[Rollout],
        queue: ScoringQueue,
        store: RolloutStore,
        prefetch: Callable[[bool], object],
    ) -> None:
        """Sample the further rounds of unsolved prompts. `stored` rollouts are removed as the queue takes them."""
        unsolved = retry.choose([group.rollouts for group in queue.groups.values()])
        stuck = {rollouts[0].prompt: is_stuck(rollouts) for rollouts in unsolved}
        for explores in (False, True):
            retried = {prompt for prompt in stuck if stuck[prompt] == explores}
            queue.retry(retried)
            known = [each for each in stored if each.prompt in retried]
            stored[:] = [each for each in stored if each.prompt not in retried]
            again = [own for prompts in batches if (own := [each for each in prompts if each in retried])]
            with retry.exploring() if explores else contextlib.nullcontext():
                self._sample(again, known, queue, store, prefetch, None if explores else retry)

    def _sample(
        self,
        batches: Sequence[list[Prompt]],
        stored: list[Rollout],
        queue: ScoringQueue,
        store: RolloutStore,
        prefetch: Callable[[bool], object],
        retry: Retry | None = None,
    ) -> None:
        """Until the groups of these prompts are decided on all replicas; a `retry` may follow."""
        failure: Exception | None = None
        try:
            queue.add(stored)
            late_failure, self._late_failure = self._late_failure, None
            _raise(late_failure)
            if batches:
                with self.timer("rollout"), explaining_out_of_memory("sampling"):
                    self._generate(batches, queue, store, prefetch)
        except RewardError as error:  # the other replicas go on
            failure = error
        except OutOfMemory as error:
            if num_ranks_of_replica() > 1:
                raise
            failure = OutOfMemoryOnAllRanks(str(error))
        if retry is None or failure or not any(retry.is_cheap(group.rollouts) for group in queue.groups.values()):
            prefetch(False)
        self._wait_for_rewards(queue, lambda: queue.is_open, failure)
        self._check_rewards(queue)

    def _generate(
        self,
        batches: Sequence[list[Prompt]],
        queue: ScoringQueue,
        store: RolloutStore,
        prefetch: Callable[[bool], object],
    ) -> None:
        """Sample what the groups lack; rollouts are scored as they end."""
        needs = {prompt: queue.groups[prompt].need() for prompts in batches for prompt in prompts}
        stream = self.model.begin_rollouts(batches, needs, lambda: self.sync(False))
        steps_between_judgements = 1 if num_ranks_of_replica() == 1 else STEPS_BETWEEN_JUDGEMENTS
        has_prefetched, said_at = False, -math.inf
        self.say(queue.progress)
        for step in count(1):
            if stream.is_done:
                return
            if not has_prefetched and stream.has_few_left:
                prefetch(True)
                has_prefetched = True
            if ended := stream.step():
                store.add_responses(queue.unaffected_by_stop(ended))
                with self.timer("score"):
                    queue.add(ended)
                if time.monotonic() - said_at > _PROGRESS_S:
                    self.say(queue.progress)
                    said_at = time.monotonic()
            if self.estimate is not None:
                self.estimate.observe(stream.tokens_per_step, is_first_step=step == 1)
            if stream.is_waiting or step % stream.steps_between_syncs == 0:
                self.say(queue.progress)
                self.sync(False)
            if stream.awaits_rewards:
                queue.score_partial_batches()
            is_due = stream.is_waiting or step % steps_between_judgements == 0
            if stream.awaits_rewards or (queue.is_eager and is_due):
                try:
                    judgements = queue.collect(may_wait=stream.is_waiting)
                    # During a retry, rewards may still arrive for surplus samples of prompts that are solved.
                    stream.judge({prompt: each for prompt, each in judgements.items() if prompt in needs})
                except RewardError:
                    for ended in stream.drain():
                        store.add_responses(queue.unaffected_by_stop(ended))
                        self.sync(False)
                    raise

    def _wait_for_rewards(
        self, queue: ScoringQueue, are_open: Callable[[], bool], failure: Exception | None = None
    ) -> None:
        """Until all replicas have theirs, or have failed to get them."""
        self.say("scoring")
        while True:
            is_open = are_open() and (failure is None or isinstance(failure, SamplingStopped))
            with self.timer("score" if is_open else "rollout"):
                if self.sync(not is_open):
                    break
                if is_open:
                    try:
                        queue.collect(may_wait=True)
                    except RewardError as error:
                        failure = error
        fail_on_all_ranks(lambda: _raise(failure), RewardError, OutOfMemoryOnAllRanks)

    def _check_rewards(self, queue: ScoringQueue) -> None:
        """Raise `RewardError` on every rank if a step has too few rewards to go on; the next start scores it again.

        That is so if the reward failed on too many of the responses, if a grader's code crashed on too many, and
        if the reward has not scored a single one since the run was started. Collective over the job.
        """
        lost, scored = queue.lost, [*(each for each in queue.rollouts() if each.reward is not None), *queue.pending]
        without = [each for each in scored if not each.is_judged and "unjudged" in each.details]
        unjudged = [(each, str(each.details["unjudged"])) for each in without]
        num_lost, num_unjudged, total = (over_ranks("SUM", len(each)) for each in (lost, unjudged, scored))
        self._has_judged |= num_unjudged < max(1, total)
        crashed = [(each, reason) for each, reason in unjudged if reason.startswith(CRASHED)]
        num_crashed = over_ranks("SUM", len(crashed))
        if are_too_many(int(num_crashed), int(total)):
            crash = reward_failed(crashed, f"{num_crashed:,} of {total:,}") if crashed else None
            fail_on_all_ranks(lambda: _raise(crash))
        is_failing = num_lost > max(1, MOST_LOST * total)
        if is_failing or not self._has_judged:
            failed, count = (lost, num_lost) if is_failing else (unjudged, num_unjudged)
            failure = reward_failed(failed, f"{count / total:.0%}") if failed else None
            fail_on_all_ranks(lambda: _raise(failure))


def _with_logprobs(rollouts: list[Rollout]) -> list[Rollout]:
    """Give them the log-probabilities that only the last pipeline stage knows. Collective over the stages."""
    known = torch.tensor([rollout.logprob for rollout in rollouts], dtype=torch.float64, device=current_device())
    for rollout, logprob in zip(rollouts, broadcast_tensor_within_pp(known).tolist(), strict=True):
        rollout.logprob = logprob
    return rollouts


def _raise(error: Exception | None) -> None:
    if error is not None:
        raise error

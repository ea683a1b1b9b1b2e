"""Rollouts of one phase: generated and scored side by side, by all replicas together."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, count, islice

import torch
from megatron.core import parallel_state

from nemo_aligner.algorithms.first_estimate import FirstEstimate
from nemo_aligner.algorithms.judging import MOST_LOST, Judging, Wanted, reward_failed
from nemo_aligner.algorithms.rollout_store import RolloutStore
from nemo_aligner.algorithms.step_clock import StepClock, timed
from nemo_aligner.device import current_device
from nemo_aligner.distributed.agreement import fail_on_all_ranks
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp, over_ranks
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, explaining_out_of_memory
from nemo_aligner.errors import ConfigError, PromptError, RewardError, SamplingStopped
from nemo_aligner.generation.kv_cache import num_ranks_of_replica
from nemo_aligner.rollout import Prompt, Rollout

# With several ranks, asking for judgements is a collective for which the host waits.
STEPS_BETWEEN_JUDGEMENTS = 8


def read_prompts(dataloader_iter: Iterator, num_microbatches: int, dataset) -> list[list[Prompt]]:
    """The prompts of the next `num_microbatches`, or of as many as are left, with their lines of the prompt file.

    Raises:
        PromptError: on every rank of the job, if one of them could not read its prompts.
        ValueError: if none are left.
    """

    # for datasets that do not number their prompts; replicas must not share their random streams
    numbers = count(parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size())

    def read():
        try:
            return [_prompts_of(batch, dataset, numbers) for batch in islice(dataloader_iter, num_microbatches)]
        except (ConfigError, OSError) as error:
            # What a loader's worker raises arrives as a whole traceback, which ends in the message.
            message = str(error).rstrip().rpartition("\n")[2]
            raise PromptError(message.removeprefix(f"{ConfigError.__module__}.{ConfigError.__name__}: ")) from error

    batches = fail_on_all_ranks(read, PromptError)
    if not batches:
        raise ValueError(f"{getattr(dataset, 'name', 'the')} prompts make no micro-batch")
    return batches


def _prompts_of(batch, dataset, numbers: Iterator[int]) -> list[Prompt]:
    """`batch`: a list of a dataset's items, or these collated."""
    if isinstance(batch, dict):
        names = [name for name in ("text", "length", "loss_multiplier", "prompt_index", "is_padding") if name in batch]
        batch = [dict(zip(names, row, strict=True)) for row in zip(*(batch[name] for name in names), strict=True)]
    has_records = hasattr(dataset, "record")
    return [
        Prompt(
            tokens=item["text"][: int(item["length"])],
            index=int(item["prompt_index"] if "prompt_index" in item else next(numbers)),
            record=dataset.record(int(item["prompt_index"])) if has_records and "prompt_index" in item else {},
            is_stand_in=not item.get("loss_multiplier", True),
            is_padding=bool(item.get("is_padding", False)),
        )
        for item in batch
    ]


class RolloutPhase:
    """Generates rollouts with `model`, or what takes its place, and has them scored by `rm`, unless that is None.

    Args:
        sync: takes whether this rank is done, and returns whether all are; collective over the job. What it raises ends
            the phase.
        say: is told how far the phase is.

    Attributes:
        estimate: if set, it observes the sampling speed.
    """

    def __init__(self, model, rm, sync: Callable[[bool], bool], say: Callable[[str], None], timer: StepClock):
        self.model, self.rm, self.sync, self.say, self.timer = model, rm, sync, say, timer
        self._has_judged = False
        self.estimate: FirstEstimate | None = None

    def run(
        self,
        batches: Sequence[list[Prompt]],
        wanted: Wanted,
        store: RolloutStore,
        step: int | None = None,
        prefetch: Callable[[bool], object] = lambda beside_rollouts: None,
        kind: str = "responses",
    ) -> list[Rollout]:
        """Rollouts for each prompt, in the order of their numbers, with rewards.

        Those that turned out not to be needed have no reward, and may have been broken off.

        Args:
            batches: the prompts, in micro-batches; empty on a replica that only waits for the others.
            step: of the training run, for rewards that ask for it.
            kind: what the responses are called in progress messages.
            prefetch: called with True when few rollouts are left to be generated, with False when none is.

        Raises:
            RewardError: on every rank of the job, if rewards could not be had; the rollouts are on disk.
            StopRequested: on every rank of the job, after SIGTERM or Ctrl-C; the same.
            OutOfMemory: if fewer concurrent sequences do not help; on every rank, unless a replica has several.
            FloatingPointError: if the model's weights give no finite logits.
        """
        pad_id = self.model.tokenizer.eos_id if hasattr(self.model, "tokenizer") else 0  # an endpoint has no tokens
        judging = Judging(self.rm, wanted, batches, pad_id, step, store.add_rewards)
        stored = store.load(list(chain.from_iterable(batches)), wanted.most)
        with store.guarding(judging.needed), explaining_out_of_memory("sampling"):
            failure: Exception | None = None
            try:
                judging.add(stored)
                if batches:
                    with explaining_out_of_memory("sampling"):
                        self._generate(batches, judging, store, prefetch, kind)
            except RewardError as error:  # the other replicas go on
                failure = error
            except OutOfMemory as error:
                if num_ranks_of_replica() > 1:
                    raise
                failure = OutOfMemoryOnAllRanks(str(error))
            prefetch(False)
            self._wait_for_rewards(judging, failure)
            self._check_rewards(judging.lost, [rollout for rollout in judging.ended if rollout.reward is not None])
        return _with_logprobs(sorted(judging.ended, key=judging.place))

    @timed("rollout")
    def _generate(
        self,
        batches: Sequence[list[Prompt]],
        judging: Judging,
        store: RolloutStore,
        prefetch: Callable[[bool], object],
        kind: str,
    ) -> None:
        """Generate what is wanted and not there yet; it is judged as it ends."""
        stream = self.model.begin_rollouts(batches, judging.needs(), lambda: self.sync(False))
        steps_between_judgements = 1 if num_ranks_of_replica() == 1 else STEPS_BETWEEN_JUDGEMENTS
        has_prefetched = False
        self.say(f"{judging.progress} {kind}")
        for step in count(1):
            if stream.is_done:
                return
            if not has_prefetched and stream.has_few_left:
                prefetch(True)
                has_prefetched = True
            if ended := stream.step():
                store.add_responses(ended)
                with self.timer("score"):
                    judging.add(ended)
            if self.estimate is not None:
                self.estimate.observe(stream.tokens_per_step, is_first_step=step == 1)
            if stream.is_waiting or step % stream.steps_between_syncs == 0:
                self.say(f"{judging.progress} {kind}")
                self.sync(False)
            if stream.awaits_rewards:
                judging.score_partial_batches()
            is_due = stream.is_waiting or step % steps_between_judgements == 0
            if stream.awaits_rewards or (judging.is_eager and is_due):
                try:
                    stream.judge(judging.new_judgements(may_wait=stream.is_waiting))
                except RewardError:
                    for ended in stream.drain():
                        store.add_responses(ended)
                        self.sync(False)
                    raise

    def _wait_for_rewards(self, judging: Judging, failure: Exception | None) -> None:
        """Until all replicas have theirs, or have failed to get them."""
        while True:
            is_open = judging.is_open and (failure is None or isinstance(failure, SamplingStopped))
            with self.timer("score" if is_open else "rollout"):
                if self.sync(not is_open):
                    break
                if is_open:
                    try:
                        judging.new_judgements(may_wait=True)
                    except RewardError as error:
                        failure = error
        fail_on_all_ranks(lambda: _raise(failure), RewardError, OutOfMemoryOnAllRanks)

    def _check_rewards(self, lost: list[tuple[Rollout, str]], scored: list[Rollout]) -> None:
        """Raise `RewardError` on every rank if a step has too few rewards to go on; the next start scores it again.

        That is so if the reward failed over too many of the responses, not just some, and if it has not been able to
        judge a single one since the run was started: a setting is wrong then. Collective over the job.
        """
        without = [each for each in scored if not each.is_judged and "unjudged" in each.details]
        unjudged = [(each, str(each.details["unjudged"])) for each in without]
        num_lost, num_unjudged, total = (over_ranks("SUM", len(each)) for each in (lost, unjudged, scored))
        self._has_judged |= num_unjudged < max(1, total)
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

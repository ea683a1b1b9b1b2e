"""Rejection sampling: roll out several responses per prompt, score them, train on the best, repeat."""

import contextlib
import math
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from numbers import Real
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state
from torch.utils.data import DataLoader

from nemo_aligner.algorithms.greedy_validation import GreedyValidation
from nemo_aligner.algorithms.kl_penalty import set_log_ratios
from nemo_aligner.algorithms.optimizer_batches import (
    Batches,
    count_trained_rows,
    mean_logprob,
    optimizer_batches,
    split_columns,
    trained_among,
    warn_of_empty_batches,
)
from nemo_aligner.algorithms.own_answers import given_responses
from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.progress import (
    check_num_prompts,
    check_sizes,
    compute_num_rollout_microbatches,
    count_updates,
    count_validated,
    pads_last_step,
)
from nemo_aligner.algorithms.prompt_batches import PromptStream, read_prompts
from nemo_aligner.algorithms.recovery import Recovery
from nemo_aligner.algorithms.reference_check import score_references
from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.algorithms.start import Start
from nemo_aligner.algorithms.step_batch import StepBatch
from nemo_aligner.algorithms.step_state import Shortcuts, StepState, Unlogged
from nemo_aligner.algorithms.step_store import StepStore
from nemo_aligner.algorithms.validation import Validator
from nemo_aligner.algorithms.validation_loss import mean_loss, responses_to_validate
from nemo_aligner.checkpoint.extra_state import encoded
from nemo_aligner.checkpoint.in_flight import checkpoints_of
from nemo_aligner.common.log import warn_once
from nemo_aligner.common.overrides import is_overridden, overridable
from nemo_aligner.common.tensors import round_up
from nemo_aligner.common.words import step_name
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch, are_equal_columns, is_intact
from nemo_aligner.distributed.collectives import common_width, of_all_replicas, over_ranks
from nemo_aligner.distributed.rollouts import gather_rollouts
from nemo_aligner.distributed.timers import Timer, max_over_ranks
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.generation.settings import SamplingParams
from nemo_aligner.generation.targets import Targets
from nemo_aligner.models.settings import ModelSettings
from nemo_aligner.monitoring.health import gap_metrics
from nemo_aligner.monitoring.measurement import Measurement, SampledStep, measure_step, summarize
from nemo_aligner.monitoring.monitor import Monitor
from nemo_aligner.monitoring.step_clock import StepClock, timed
from nemo_aligner.monitoring.step_profile import traced
from nemo_aligner.monitoring.step_report import table_of
from nemo_aligner.optim.learning_rate import replaced_rate
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.failure import passing_threshold
from nemo_aligner.sampling.first_estimate import FirstEstimate
from nemo_aligner.sampling.phase import RolloutPhase
from nemo_aligner.sampling.retry import Retry, exploring_params
from nemo_aligner.sampling.selection import Acceptance, Selection, groups_of
from nemo_aligner.sampling.settings import SelectionSettings
from nemo_aligner.sampling.step_rewards import StepRewards

# First number of the key from which the random stream of a phase is derived.
TRAINING_STREAM, VALIDATION_STREAM, RESAMPLING_STREAM = 0, 1, 2
_TRAINING_COLUMNS = ("response_tokens", "mask", "prompt_tokens", "weights")


class RSTrainer(Position):
    """Runs the rejection-sampling loop over a policy. `fit` calls these methods, and uses what an override returns:

        generate_rollouts
            _run_inference
                generate                    samples and scores
                select                      keeps the best
            generate_rs_data                makes tensors of the kept rollouts
        run_training
        compute_global_rollout_metrics      also in validation; in `_run_inference` if an override could read them
        run_validation
        save

    Every rank calls each of them, and must take the same branches, as they hold collectives.

    Rules for overrides:
        An override must be in place when a step begins, which is when the trainer chooses its fast paths.
        Training rows beyond `top_n_rollouts` for each of the step's prompts make additional updates.
        Metrics such as the number of kept responses count what `select` returned, before any later filter.
        Early stopping uses the scored rewards, not the metrics that an override reports.
        An override may sample several times in a step. Each call draws new responses, and the prompts continue into
            the next epoch. If a run stops after part of a step's prompts, it resumes at the next step, with a warning.
        An override that samples without `super()` writes no rollout log, and its validations print no line.

    Args:
        cfg: the section `trainer.rs`.
        model: the policy, such as a `MegatronGPTRSModel`.
        train_dataloader, val_dataloader: prompts, from `build_dataloader`; a global batch is one step's prompts.
        optimizer, scheduler, logger, ckpt_callback, run_timer: see examples/train_from_python.py.
        num_rollouts_per_prompt, top_n_rollouts: the N responses that are sampled per prompt, and the K that are kept.
        rm: scores rollouts: `rm.infer_rm(rollout_batch).result()` gives float32 [rows, 1].
        rollout_dir: where every rollout is written; None takes `rollouts` in the folder that NeMo's exp_manager has
            set up, and writes nothing if there is none.

    Raises:
        ConfigError: if the sizes do not fit each other.
    """

    train_df, val_df = table_of("train"), table_of("val")

    def __init__(
        self,
        cfg: Any,
        model: Any,
        optimizer: torch.optim.Optimizer,
        scheduler: Any,
        train_dataloader: DataLoader,
        val_dataloader: DataLoader,
        logger: Any,
        ckpt_callback: Any,
        run_timer: Timer,
        num_rollouts_per_prompt: int,
        top_n_rollouts: int,
        rm: Any,
        rollout_dir: Path | None = None,
    ):
        rs, of_model = RSSettings.view(model.cfg.rs), ModelSettings.view(model.cfg)
        super().__init__(cfg, train_dataloader, run_timer, rs.sft_steps)
        self.model, self.optimizer, self.scheduler, self.val_dataloader = model, optimizer, scheduler, val_dataloader
        self.logger, self.ckpt_callback = logger, ckpt_callback
        self.num_rollouts_per_prompt, self.top_n_rollouts = num_rollouts_per_prompt, top_n_rollouts
        self.acceptance = Acceptance.of(rs.accept, tuple(rs.rewards or ()))
        self.selection = Selection(top_n_rollouts, self.acceptance, rs.selection, of_model.seed)
        self.max_rollouts_per_prompt = rs.max_rollouts_per_prompt
        self._retry_settings, self._sft_batch_size, self._sft_lr = rs.retry, rs.sft_batch_size, rs.sft_lr
        self.has_responses = (model.cfg.get("data") or {}).get("data_impl") == "rollouts"
        self._validates_by_loss = (model.cfg.get("data") or {}).get("validation_impl") == "rollouts"
        self.num_val_rollouts_per_prompt = rs.num_val_rollouts_per_prompt
        self.rollout_batch_seq_length = self.loop_settings.rollout_batch_seq_length
        if rollout_dir is None and model.log_dir is not None:
            rollout_dir = model.log_dir / "rollouts"
        self.timer = StepClock()
        self.monitor = Monitor(
            model=model,
            logger=logger,
            timer=self.timer,
            loop=self.loop_settings,
            accept=rs.accept,
            selection=rs.selection,
            reward_names=tuple(rs.rewards or ()),
            folder=rollout_dir,
            record_keys=getattr(rm, "record_keys", ()),
            inference=self._inference,
            loss=self._loss,
            num_sft_steps=self.num_sft_steps,
            score_references=self._score_references,
        )
        is_adaptive = self.max_rollouts_per_prompt is not None
        self.recovery = Recovery(model, rm, None if is_adaptive else num_rollouts_per_prompt, rollout_dir)
        self.rollout_phase = RolloutPhase(model, rm, self._sync_ranks, self.monitor.progress.say, self.timer)
        self.given_responses = given_responses(model.cfg, train_dataloader.dataset, model.tokenizer)
        if self.given_responses is not None:
            self.given_phase = RolloutPhase(self.given_responses, rm, self._sync_ranks, lambda _: None, self.timer)
        self.has_updated: bool | None = None  # whether this start has changed the weights; None before its first step
        self._step_state = StepState()
        self._is_in_inference = False
        phase, unscored = self.rollout_phase, self.recovery.unscored
        greedy = GreedyValidation(self, model, phase, unscored, self.monitor, self._inference)
        self._validator = Validator(self, model, optimizer, phase, unscored, self.monitor, self.timer, greedy)
        self._check_sizes()

    def _check_sizes(self) -> None:
        check_sizes(
            num_rollouts_per_prompt=self.max_rollouts_per_prompt or self.num_rollouts_per_prompt,
            top_n_rollouts=self.top_n_rollouts,
            num_rollout_samples=self.num_prompts_per_step,
            rollout_micro_batch_size=self.train_dataloader.batch_sampler.micro_batch_size,
            global_batch_size=self.cfg.model_gbs,
            micro_batch_size=self.loop_settings.model_mbs or 1,
            data_parallel_size=parallel_state.get_data_parallel_world_size(),
        )
        if not pads_last_step(self.train_dataloader.batch_sampler):
            check_num_prompts(self.train_dataloader.batch_sampler.total_samples, self.num_prompts_per_step)

    # The loop

    def fit(self) -> None:
        """Roll out, score, select, train, validate, save, until the steps, the epochs or the time are used up.

        Before it raises, it saves the model, and the rollouts at hand for the next start.

        Raises:
            PromptError, RewardError: if prompts could not be read or scored.
            StopRequested: after SIGTERM or Ctrl-C, which take effect during sampling and scoring, or after a step.
            CommandFailed: if `trainer.rs.max_idle_steps` steps have found nothing to train on.
            OutOfMemory: if smaller batches do not help. Only an `OutOfMemoryOnAllRanks` allows saving the model.
        """
        prompts = PromptStream(self.train_dataloader)
        start = Start(self, self.model, self.monitor, self.recovery, self._validator, self.ckpt_callback, self.save)
        with start.supervised():
            if self.loop_settings.max_minutes is None:
                per_prompt, per_validation = self._most_responses
                counts = per_prompt, per_prompt * (1 + self._retry_settings.rounds)
                self.rollout_phase.estimate = FirstEstimate(*(start.max_tokens_left(n, per_validation) for n in counts))
            start.begin_or_resume(self.run_validation)
            first_step, started_at = self.step, time.monotonic()
            while self.step < self.max_steps and not self.is_time_up:
                loss = self._train_one_step(prompts)
                self.step += 1
                self._fit_time_budget(self.step - first_step, time.monotonic() - started_at)
                self.monitor.show_step(self.step, self.max_steps, loss)
                start.check_has_trained()
                self.rollout_phase.estimate = None  # the progress line now estimates from whole steps
                validates, saves, is_train_end = self.what_is_due()
                if validates:
                    self._validator.run(self.run_validation)
                    is_train_end = self.step >= self.max_steps  # which early stopping lowers
                self.monitor.log_text(self.step, is_due=validates or is_train_end)
                if saves or is_train_end:
                    self.save(self.monitor.report.measured(), is_train_end)
                self.monitor.report.end_step(self.step)

    def _train_one_step(self, prompts: PromptStream) -> float:
        """One step of rejection sampling. Returns the loss of its last optimizer step."""
        num_microbatches, num_drawn_before = compute_num_rollout_microbatches(self.train_dataloader), prompts.num_drawn
        with self._counting_prompts() as count, self._new_step(prompts) as state:
            with state.logging_on_error(self.monitor.rollout_log):
                # 1. Sample responses, score them, and select the best.
                with self.timer("rollout_time"):
                    rows, metrics = self.generate_rollouts(prompts, num_microbatches)
                num_drawn = max(num_microbatches, prompts.num_drawn - num_drawn_before)  # an override may draw more
                count(num_drawn * self.num_prompts_per_step // num_microbatches)
                # 2. Train on them, in one or more optimizer steps.
                if state.samples:  # one for each time that the step has sampled; none if an override did it alone
                    self.monitor.before_update(state.samples[0], state.unlogged.rollouts if state.unlogged else ())
                loss, _ = self.run_training(self._split_rows(rows))
                if self._rate_of_warm_up is not None and not state.trained_batches:
                    warn_once("this trainer has its own optimizer loop, so the warm-up does not use model.rs.sft_lr")
            # 3. Measure and log. This comes last, so that training does not wait for rewards that only metrics need.
            with self.timer("rollout_time"), self.timer("select"):  # the logged timings count it there
                if self._shortcuts.defers_metrics:
                    metrics = {**self._measure(state.samples[-1]), **metrics}
                self._log_sampled_step(metrics)
        return loss

    # Sampling, scoring and selection

    @overridable
    @traced("rollouts")
    def generate_rollouts(self, dataloader_iter: Iterator, num_microbatches: int) -> tuple[Mapping, dict]:
        """Roll out one step's prompts and keep the best.

        Returns:
            This replica's training rows, as from `generate_rs_data`, and the metrics to log as `train_rollouts/`.
        """
        with self._counting_prompts() as count, self._step_state.logging_on_error(self.monitor.rollout_log):
            with self._inference():
                batches, metrics = self._run_inference(dataloader_iter, num_microbatches, is_validation=False)
                with torch.no_grad(), self.timer("select"):
                    rows, more_metrics = self.generate_rs_data(batches)
            count(self.num_prompts_per_step)
        metrics = {**metrics, **more_metrics, "consumed_samples": self.consumed_samples}
        if not self._step_state.is_in_fit:  # `fit` logs after the update
            self._log_sampled_step(metrics)
        return rows, metrics

    @overridable
    def _run_inference(
        self, dataloader_iter: Iterator, num_microbatches: int, is_validation: bool
    ) -> tuple[list[Mapping], dict]:
        """The kept rollouts of a step, or all of a validation, and the metrics of all that were sampled."""
        if is_validation:
            return self._sample_validation(dataloader_iter, num_microbatches)
        prompts = read_prompts(dataloader_iter, num_microbatches, self.train_dataloader.dataset)
        with self._counting_prompts() as count:
            rollouts = self.generate(prompts)
            if not self._shortcuts.keeps_kv_cache:
                self._leave_inference()
            with self.timer("select"):
                kept = self.select(
                    [each for each in rollouts if each.reward is not None and not each.prompt.is_padding]
                )
            count(0)  # undoes the count of `generate`: our caller counts these prompts
        num_comparable = self.top_n_rollouts if self._budget.is_adaptive else self.num_rollouts_per_prompt
        max_samples = self.max_rollouts_per_prompt or num_comparable
        num_prompts = self.num_prompts_per_step
        if pads_last_step(self.train_dataloader.batch_sampler):
            num_prompts -= sum(of_all_replicas(sum(prompt.is_padding for prompt in chain(*prompts))))
        sampled = SampledStep(rollouts, kept, num_prompts, num_comparable, max_samples, self.is_supervised)
        self._step_state.samples.append(sampled)
        with self.timer("select"):
            metrics = {} if self._shortcuts.defers_metrics else self._measure(sampled)
        return [StepBatch(kept, self.model.tokenizer.eos_id)], metrics

    @timed("rollout_time")
    def generate(self, batches: Sequence[list[Prompt]]) -> list[Rollout]:
        """Roll out the prompts of a step, N times each or as often as needed, and have the responses scored.

        Within `fit`, each call draws new responses, and adaptive sampling may leave those that cannot be trained on to
        be scored during training.
        """
        with self._counting_prompts() as count:
            rollouts = self._sample_and_score(batches)
            if self.selection.settings.kl_penalty:
                self._leave_inference()
                self.monitor.progress.say("computing the KL penalty")
                with self.timer("reference"):
                    set_log_ratios(self.model, rollouts, is_trained=self.step > 0)
            count(self.num_prompts_per_step)
        return rollouts

    def _sample_and_score(self, batches: Sequence[list[Prompt]]) -> list[Rollout]:
        state, phase = self._step_state, self.given_phase if self.is_supervised else self.rollout_phase
        for prompt in (prompt for prompts in batches for prompt in prompts):
            prompt.is_open_ended = self.selection.settings.train_on_truncated and not self.is_supervised
        repetition = state.num_samplings
        if state.is_in_fit:
            state.num_samplings += 1
        key = (RESAMPLING_STREAM, self.step, repetition) if repetition else (TRAINING_STREAM, self.step)
        store = StepStore(self.monitor.rollout_log, self.recovery.unscored, "train", self.step, repetition)
        with torch.no_grad(), self._inference():
            self.model.seed_sampling(*key)
            rollouts = phase.run(
                batches, self._budget, store, self.step_for_rewards, self._prefetch_optimizer_states,
                may_defer=self._shortcuts.defers_metrics,
            )  # fmt: skip
        state.skipped -= {each.prompt.index for each in rollouts}
        if self.selection.settings.skip_unsolved and self.acceptance is None and not self.is_supervised:
            state.skipped |= StepRewards.of(groups_of(rollouts)).skipped()
        if self.selection.settings.skip_failed and self.acceptance is None and not self.has_responses:
            state.threshold = self._passing_threshold(rollouts)
        pending = set(phase.pending)  # still being scored; other unscored rollouts are surplus samples
        needed = [rollout for rollout in rollouts if rollout.reward is not None or rollout in pending]
        state.unlogged = Unlogged(self._split, self.step, needed)
        if not repetition:
            state.first_rollouts = needed
        return rollouts

    def _passing_threshold(self, rollouts: Sequence[Rollout]) -> float | None:
        """Return the lowest reward that is no failure among the rollouts of all replicas."""
        own = {rollout.reward for rollout in rollouts if not rollout.prompt.is_stand_in}
        rewards = [reward for reward in chain(*of_all_replicas(own)) if reward is not None]
        rule = self.selection.settings.skip_failed
        if self.is_supervised and rule == "binary":
            return None
        threshold = passing_threshold(rewards, rule)
        # References are correct, and a length penalty must not drop the longest one. They fail only all together.
        if self.is_supervised and threshold is not None and any(reward >= threshold for reward in rewards):
            return None
        return threshold

    def _score_references(self, sampled: Sequence[Rollout]) -> list[Rollout] | None:
        """Return the scored reference answers to these rollouts' prompts; None if the run cannot learn references."""
        dataset = self.train_dataloader.dataset
        has_tools = getattr(self.model, "environments", None) is not None
        if has_tools or self.selection.settings.kl_penalty or not hasattr(dataset, "answer_message"):
            return None
        targets = Targets(self.model.tokenizer)
        return score_references(
            dataset, targets, self.rollout_phase.rm, self._sync_ranks, sampled, self.step_for_rewards
        )

    @overridable
    def select(self, rollouts: list[Rollout]) -> list[Rollout]:
        """The K best of each prompt's scored rollouts, or with `model.rs.accept` those of them that are accepted."""
        # a prompt has a single reference answer, so there is nothing to choose from
        selection = replace(self.selection, settings=SelectionSettings()) if self._split == "sft" else self.selection
        if self._step_state.threshold is not None:
            selection = replace(selection, acceptance=Acceptance(self._step_state.threshold))
        skipped = self._step_state.skipped
        scored = [each for each in rollouts if each.reward is not None and each.prompt.index not in skipped]
        return selection.choose(scored, self.step, self._budget.is_adaptive)

    @overridable
    def compute_global_rollout_metrics(self, rollout_batches: list[Mapping]) -> dict:
        """Means over the rows of all replicas, and one row of this rank under `table`.

        Args:
            rollout_batches: all of this replica's responses, before selection; see `StepBatch`.

        Raises:
            ValueError: for an empty list.
        """
        if not rollout_batches:
            raise ValueError("there are no rollouts to report on")
        first = rollout_batches[0]
        known = getattr(first, "summary", {}) if len(rollout_batches) == 1 and is_intact(first) else {}
        if over_ranks("MIN", int(bool(known)), parallel_state.get_data_parallel_group()):
            return dict(known)
        return summarize(_rollouts_in(rollout_batches), self.model.tokenizer)

    @overridable
    def generate_rs_data(self, rollout_batches: list[Mapping]) -> tuple[Mapping[str, torch.Tensor], dict]:
        """The training rows of kept rollouts (see `StepBatch`), and no metrics. An override may change or drop rows.

        Returns:
            On the CPU: `response_tokens` int64 [R, S], with the same S on all replicas, `mask` float32 [R, S - 1],
            `prompt_tokens` int64 [R, P] and, if any differs from 1, `weights` float32 [R]. Within `fit` the rows
            are those of the batches, in their order. Otherwise, with `model.rs.accept`, the accepted rollouts of all
            replicas are distributed evenly.
        """
        kept = _rollouts_in(rollout_batches)
        if self._shortcuts.skips_padding:
            return self._training_rows(kept), {}  # a `RolloutBatch` makes its tensors only when they are read
        settings = self.selection.settings
        may_skip = self.acceptance is not None or settings.skip_unsolved or settings.skip_failed
        if may_skip and not self._step_state.is_in_fit:  # within `fit`, `_split_rows` evens them out
            rank, num_ranks = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
            kept = gather_rollouts(kept)[rank::num_ranks]
        self._step_state.rows = self._training_rows(kept)
        return {name: column.clone() for name, column in _training_columns(self._step_state.rows).items()}, {}

    def _measure(self, sampled: SampledStep) -> dict:
        self.rollout_phase.finish()
        sampled.measurement = measure_step(sampled, self.acceptance, self.model.tokenizer)
        return self._metrics_of(sampled.measurement)

    def _metrics_of(self, measurement: Measurement) -> dict:
        batch = StepBatch(measurement.rollouts, self.model.tokenizer.eos_id, measurement.summary)
        return {**measurement.details, **self.compute_global_rollout_metrics([batch])}

    # Training

    @timed("select")
    def _split_rows(self, rows: Mapping) -> Batches:
        """This replica's batch for each optimizer step."""
        size, eos_id = self.cfg.model_gbs, self.model.tokenizer.eos_id
        most_prompts = self._sft_batch_size if self._split == "sft" else None
        num_steps = count_updates(self.num_prompts_per_step, self.top_n_rollouts, size, most_prompts)
        if (num_prompts := self._num_prompts_sampled) < self.num_prompts_per_step:
            num_steps = math.ceil(num_prompts * self.top_n_rollouts / size)
        if self._step_state.rows is not None and are_equal_columns(rows, _training_columns(self._step_state.rows)):
            rows = self._step_state.rows  # an override has changed nothing
        may_be_changed = not (self._shortcuts.skips_padding and is_intact(rows))
        if may_be_changed and over_ranks("MAX", int(not is_intact(rows))):  # on any replica
            columns = _training_columns(rows) if isinstance(rows, RolloutBatch) else rows
            return Batches(split_columns(columns, num_steps, size, eos_id, self._width_multiple))
        assert isinstance(rows, RolloutBatch)  # since it is intact
        in_packs = self.model.trains_on_packs and self._shortcuts.balances_tokens
        return Batches(optimizer_batches(rows, num_steps, size, in_packs))

    @overridable
    @traced("training")
    @timed("train_time")
    def run_training(self, dataloader_iter: Iterable[Mapping]) -> tuple[float, dict]:
        """One optimizer step per batch; returns the last loss and its metrics.

        A batch in which no replica has a token to train on is skipped: it does not change the weights, as momentum and
        weight decay otherwise would, and is logged with a loss and a gradient norm of 0. The learning rate's schedule
        counts it, so that it ends with the run.

        Raises:
            ValueError: if there is no batch.
        """
        self.monitor.report.memory.end("rollouts")
        self.monitor.progress.say("training")
        with self.timer("load_state"):
            self.model.prepare_for_training()
        trained_rows: list[int] = []
        num_skipped_before = self.num_skipped_updates
        for batch in dataloader_iter:
            loss, metrics = self._update(batch, trained_rows)
            self._advance_save()
        if not trained_rows:
            raise ValueError("run_training got no batch: there are no rollouts to train on")
        is_whole_step = self._num_prompts_sampled == self.num_prompts_per_step
        # `SelectionWatch` names the cause if a step of `fit` has trained on nothing.
        if is_whole_step and (any(trained_rows) or not self._step_state.is_in_fit):
            name = step_name(self.step + 1, self.num_sft_steps)
            warn_of_empty_batches(name, trained_rows, self.cfg.model_gbs, self.acceptance is not None)
        num_updates = sum(map(bool, trained_rows)) - (self.num_skipped_updates - num_skipped_before)
        self.has_updated = self.has_updated or num_updates > 0
        self.is_untrained &= not self.has_updated
        with self.timer("optimizer"):
            self.model.finish_training()
            self.optimizer.zero_grad()
        self.monitor.report.memory.end("training")
        return loss, metrics

    def _update(self, batch: Mapping, trained_rows: list[int]) -> tuple[float, dict]:
        """One optimizer step, logged. Appends its number of rows with a token in the loss to `trained_rows`."""
        start, max_norm = time.monotonic(), self.loop_settings.gradient_clip_val
        trained_rows.append(count_trained_rows(batch))
        if self._step_state.is_in_fit:
            self._step_state.trained_batches.append(batch)
        loss, metrics = 0.0, {"loss": 0.0}
        grad_norm: float | None = 0.0
        with self._rate_of_step():
            lr = self.optimizer.param_groups[0]["lr"]
            if trained_rows[-1] > 0:
                loss, metrics, grad_norm = optimizer_step(self.model, self.optimizer, batch, max_norm, self.timer)
        if grad_norm is not None and math.isnan(grad_norm):
            self.num_skipped_updates += 1
        metrics = {**metrics, "lr": lr, "optim_step": self.rs_optimization_step}
        # the weights were still those that sampled the rollouts, and the loss is the mean over tokens
        if len(trained_rows) == 1 and RSSettings.view(self.model.cfg.rs).loss_normalization != "micro_batch":
            nll = metrics.get("nll", math.nan if self.model.has_own_loss else loss)
            metrics |= gap_metrics(nll, mean_logprob(batch))
        if (max_norm or 0) > 0:
            metrics["grad_norm"] = grad_norm or 0.0
        metrics.update(max_over_ranks({"train_step_time": time.monotonic() - start}))
        self.logger.log_metrics(metrics, step=self.rs_optimization_step, prefix="train_optim/")
        with warnings.catch_warnings():  # of a schedule that is ahead of the optimizer: the first batch was skipped
            warnings.simplefilter("ignore", UserWarning)
            self.scheduler.step()
        self.rs_optimization_step += 1
        return loss, metrics

    def _rate_of_step(self) -> contextlib.AbstractContextManager[None]:
        if self._rate_of_warm_up is None:
            return contextlib.nullcontext()
        return replaced_rate(self.optimizer, self.model.cfg.optim.lr, self._rate_of_warm_up)

    def _log_sampled_step(self, metrics: dict) -> None:
        self.monitor.log_step(self._split, self.step, self._step_state.take_samples(), metrics, self._trained_among)

    def _trained_among(self, kept: Sequence[Rollout]) -> list[Rollout]:
        """Without those that an override has dropped or masked, so that the log does not list them as trained on."""
        batches = self._step_state.trained_batches  # none if an override has its own optimizer loop
        if self._shortcuts.trains_all_selected or not batches:
            return list(kept)
        return trained_among(kept, batches, self.model.tokenizer.eos_id)

    # Validation and checkpoints

    @timed("validation_time")
    @timed("validation")
    def run_validation(self) -> dict:
        """Mean reward and lengths over the validation prompts, to log as `val_rollouts/`; the same on all ranks.

        Every validation draws the same random numbers, so the metrics change only if the model does. With
        `model.data.validation_impl=rollouts`, nothing is sampled, and the only metric is `loss`.
        """
        self._validator.begin()
        loader = self.val_dataloader
        num_microbatches = min(len(loader.batch_sampler), compute_num_rollout_microbatches(loader))
        with torch.no_grad(), self._inference():
            _, metrics = self._run_inference(iter(loader), num_microbatches, is_validation=True)
        return self._validator.finish(metrics)

    def _sample_validation(self, dataloader_iter: Iterator, num_microbatches: int) -> tuple[list[Mapping], dict]:
        batches = self._validator.read(dataloader_iter, num_microbatches, self.val_dataloader.dataset)
        if self._validates_by_loss:
            return self._validation_loss([prompt for prompts in batches for prompt in prompts])
        self.model.seed_sampling(VALIDATION_STREAM)
        measurement = self._validator.sample(batches, self.num_val_rollouts_per_prompt, self.acceptance)
        return [StepBatch(measurement.rollouts, self.model.tokenizer.eos_id)], self._metrics_of(measurement)

    def _validation_loss(self, prompts: list[Prompt]) -> tuple[list[Mapping], dict]:
        assert isinstance(self.given_responses, GivenRollouts)
        rollouts = responses_to_validate(prompts, self.given_responses, self.selection)
        loss = mean_loss(rollouts, self._loss, self.cfg.model_gbs, self.monitor.progress.say)
        self.monitor.add_validation_loss(self.step, loss)
        return [StepBatch(rollouts, self.model.tokenizer.eos_id)], {"loss": loss}

    @timed("checkpoint")
    def save(self, extra_candidates: dict | None = None, is_train_end: bool = False) -> None:
        """Write a checkpoint, within `fit` in the background.

        Its name and the choice of the best come from the counters and `extra_candidates`. What an override adds
        to `state_dict` is stored too, and a resumed run passes it to `load_state_dict`.
        """
        self.monitor.progress.begin("saving a checkpoint")
        self.model.prepare_for_training()
        state = self.state_dict()
        self.model.rs_extra_state = encoded(state)
        numbers = {key: value for key, value in state.items() if isinstance(value, Real | torch.Tensor)}
        candidates = {**(extra_candidates or {}), **{key: torch.as_tensor(value) for key, value in numbers.items()}}
        with self.model.saving_adam_states(checkpoints_of(self.ckpt_callback).is_in_background and not is_train_end):
            torch.cuda.synchronize()
            torch.distributed.barrier()
            self.ckpt_callback.custom_save(monitor_candidates=candidates, is_train_end=is_train_end)
        self.model.finish_training()
        self.recovery.note_saved(self.step, self.ckpt_callback, is_train_end)

    # The start of a step

    @contextlib.contextmanager
    def _new_step(self, prompts: PromptStream) -> Iterator[StepState]:
        """Context manager for a step of `fit`, which starts with an empty state and its own random seeds."""
        self._step_state = StepState(self._find_shortcuts(is_in_fit=True))
        is_length_known = self.loop_settings.max_minutes is None or self.is_limited_by_time
        self.monitor.progress.begin_step(self.step, self.max_steps if is_length_known else None)
        try:
            with self.recovery.keeping_rollouts(self, self._step_state):
                self.recovery.termination.sync()  # so that a stop requested during training costs no new rollouts
                self.timer.start()
                self.model.seed_step(self.step)
                if self.is_at_start_of_epoch:
                    prompts.end_epoch()
                yield self._step_state
        finally:
            self._step_state = StepState()

    def _find_shortcuts(self, is_in_fit: bool) -> Shortcuts:
        """Return the fast paths that a subclass's overrides allow, such as skipping the padded tensors."""
        metric_readers = self.generate_rollouts, self._run_inference, self.compute_global_rollout_metrics
        row_filters = self.generate_rollouts, self._run_inference, self.generate_rs_data, self.run_training
        return Shortcuts(
            keeps_kv_cache=not is_overridden(self.select),
            defers_metrics=is_in_fit and not is_overridden(*metric_readers),
            skips_padding=is_in_fit and not is_overridden(self.generate_rollouts, self.generate_rs_data),
            balances_tokens=not is_overridden(self.run_training),
            trains_all_selected=not is_overridden(*row_filters),
        )

    @property
    def _shortcuts(self) -> Shortcuts:
        return self._step_state.shortcuts or self._find_shortcuts(is_in_fit=False)

    # Parts of a step

    @property
    def is_supervised(self) -> bool:
        """Whether the current step learns responses of its data, not of the model."""
        return self.has_responses or self._split == "sft"

    @property
    def _num_prompts_sampled(self) -> int:
        """The prompts of the current step, which are fewer than usual in the last step of an SFT epoch."""
        samples = self._step_state.samples
        return samples[-1].num_prompts if samples else self.num_prompts_per_step

    @property
    def _split(self) -> str:
        """The name of the current step's responses in logs."""
        return "sft" if self.step < self.num_sft_steps else "train"

    @property
    def _rate_of_warm_up(self) -> float | None:
        """Return the learning rate that replaces the run's in the current step; None if there is none."""
        return self._sft_lr if self._split == "sft" else None

    @property
    def _budget(self) -> Budget:
        if self.is_supervised:
            return Budget(self.num_rollouts_per_prompt if self.has_responses else 1)
        settings = self._retry_settings
        retry = Retry(settings, self.acceptance, self.top_n_rollouts, self._exploring) if settings.rounds else None
        if self.max_rollouts_per_prompt is None:
            return Budget(self.num_rollouts_per_prompt, retry=retry)
        adaptive = self.selection.accept_first, self.top_n_rollouts, self.max_rollouts_per_prompt
        return Budget(self.num_rollouts_per_prompt, *adaptive, retry)

    def _exploring(self) -> contextlib.AbstractContextManager[object]:
        own = SamplingParams.of(self.model.sampling_params)
        return self.model.sampling_by(exploring_params(own, self._retry_settings))

    @property
    def _most_responses(self) -> tuple[int, int]:
        """The responses that the model samples at most for a training prompt, and in a validation."""
        per_prompt = 0 if self.has_responses else self.max_rollouts_per_prompt or self.num_rollouts_per_prompt
        if self._validates_by_loss or self.loop_settings.val_check_interval <= 0:
            return per_prompt, 0
        return per_prompt, count_validated(self.val_dataloader) * self.num_val_rollouts_per_prompt

    @property
    def _width_multiple(self) -> int:
        has_sharded_rows = self.model.trains_with_sequence_parallel
        return parallel_state.get_tensor_model_parallel_world_size() if has_sharded_rows else 1

    def _training_rows(self, kept: list[Rollout]) -> RolloutBatch:
        """This replica's kept rollouts, as wide as those of the others."""
        lengths, group = (len(rollout.tokens) for rollout in kept), parallel_state.get_data_parallel_group()
        width = max(1, common_width(lengths, self.rollout_batch_seq_length, group))  # a mask is one narrower
        return RolloutBatch(kept, self.model.tokenizer.eos_id, round_up(width, self._width_multiple))

    @contextlib.contextmanager
    def _inference(self) -> Iterator[None]:
        """Context manager in which the model is prepared for inference. It may be nested."""
        if self._is_in_inference:
            yield
            return
        with self.timer("offload"):
            self.model.prepare_for_inference()
        self._is_in_inference = True
        try:
            yield
            self._leave_inference()
        finally:
            self._is_in_inference = False

    def _leave_inference(self) -> None:
        if self._is_in_inference:
            self._is_in_inference = False
            self.model.finish_inference()

    def _sync_ranks(self, is_done: bool = True) -> bool:
        """Whether all ranks are done sampling. Also answers SIGTERM and advances a background save. Collective."""
        self._advance_save()
        return self.recovery.termination.sync(is_done)

    @timed("checkpoint")
    def _advance_save(self) -> None:
        checkpoints_of(self.ckpt_callback).advance()

    @timed("load_state")
    def _prefetch_optimizer_states(self, beside_rollouts: bool) -> None:
        self.model.prefetch_adam_states(beside_rollouts)

    def _loss(self, rollouts: list[Rollout]) -> float:
        """Return the negative log-likelihood per token of up to one global batch, replicated on all ranks."""
        replica, num_replicas = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
        own = self._training_rows(rollouts[replica::num_replicas])
        (batch,) = optimizer_batches(own, 1, self.cfg.model_gbs, self.model.trains_on_packs)
        return self.model.mean_nll(batch)


def _rollouts_in(batches: Iterable[Mapping]) -> list[Rollout]:
    return [rollout for batch in batches for rollout in RolloutBatch.of(batch).rollouts]


def _training_columns(rows: Mapping) -> dict[str, torch.Tensor]:
    return {name: rows[name] for name in _TRAINING_COLUMNS if name in rows}

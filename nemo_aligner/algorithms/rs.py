"""Rejection sampling: roll out several responses per prompt, score them, train on the best, repeat."""

import contextlib
import math
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import torch
from megatron.core import parallel_state
from omegaconf import OmegaConf

from nemo_aligner.algorithms.kl_penalty import set_log_ratios
from nemo_aligner.algorithms.optimizer_batches import count_trained_rows, mean_logprob, optimizer_batches
from nemo_aligner.algorithms.own_answers import given_responses
from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.progress import (
    check_num_prompts,
    check_sizes,
    compute_num_rollout_microbatches,
    count_validated,
)
from nemo_aligner.algorithms.prompt_batches import read_prompts
from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.algorithms.step_store import ENDS_OF_A_RUN, StepStore, UnscoredRollouts
from nemo_aligner.checkpoint.in_flight import advance_save, place_of_model, saves_in_background, saving_in_background
from nemo_aligner.distributed.agreement import get_model_parallel_src_rank
from nemo_aligner.distributed.collectives import common_width
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, explaining_out_of_memory
from nemo_aligner.distributed.rollouts import gather_rollouts
from nemo_aligner.distributed.termination import StopRequested, TerminationWatch
from nemo_aligner.distributed.timers import max_over_ranks
from nemo_aligner.errors import PromptError
from nemo_aligner.generation.settings import SamplingParams
from nemo_aligner.log import log, note
from nemo_aligner.models.settings import ModelSettings
from nemo_aligner.monitoring.distance import StartingPoint
from nemo_aligner.monitoring.example_watch import ExampleWatch
from nemo_aligner.monitoring.health import HealthWatch, gap_metrics
from nemo_aligner.monitoring.held_out_watch import HeldOutWatch, Validation
from nemo_aligner.monitoring.rollout_log import TRAINED_ON, RolloutLog
from nemo_aligner.monitoring.rollout_metrics import (
    pass_metrics,
    rollout_metrics,
    rollout_table,
)
from nemo_aligner.monitoring.selection_watch import SelectionWatch
from nemo_aligner.monitoring.step_clock import StepClock, timed
from nemo_aligner.monitoring.step_observer import StepFacts, StepObserver
from nemo_aligner.monitoring.step_profile import StepProfile, traced
from nemo_aligner.monitoring.step_report import StepReport, table_of
from nemo_aligner.monitoring.summaries import detectable_change, example, held_out, taught, trained
from nemo_aligner.monitoring.text_watch import TextWatch, remedy_for_hacking
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.report.background import BackgroundPage
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.first_estimate import FirstEstimate
from nemo_aligner.sampling.phase import RolloutPhase
from nemo_aligner.sampling.selection import Acceptance, Selection
from nemo_aligner.sampling.settings import SelectionSettings
from nemo_aligner.tensors import gc_frozen, round_up
from nemo_aligner.terminal import ProgressLine

# First number of the key from which the random stream of a phase is derived.
TRAINING_STREAM, VALIDATION_STREAM = 0, 1
_STEPS_BETWEEN_TEXT_LINES = 10  # in a run without validation


class RSTrainer(Position):
    """Runs the rejection-sampling loop over a policy; see `fit`. `cfg` is the section `trainer.rs`."""

    def __init__(
        self,
        cfg,
        model,
        optimizer,
        scheduler,
        train_dataloader,
        val_dataloader,
        logger,
        ckpt_callback,
        run_timer,
        num_rollouts_per_prompt: int,
        top_n_rollouts: int,
        rm,
        rollout_dir: Path | None = None,
    ):
        """
        Args:
            rm: scores rollouts: `rm.infer_rm(rollout_batch).result()` gives float32 [rows, 1].
            rollout_dir: where every rollout is written; None takes `rollouts` in the folder that NeMo's exp_manager
                has set up, and writes nothing if there is none.

        Raises:
            ConfigError: if the sizes do not fit each other.
        """
        rs = RSSettings.view(model.cfg.rs)
        super().__init__(cfg, train_dataloader, run_timer, rs.sft_steps)
        self.model, self.optimizer, self.scheduler, self.val_dataloader = model, optimizer, scheduler, val_dataloader
        self.logger, self.ckpt_callback = logger, ckpt_callback
        self.num_rollouts_per_prompt, self.top_n_rollouts = num_rollouts_per_prompt, top_n_rollouts
        self.acceptance = Acceptance.of(rs.accept, tuple(rs.rewards or ()))
        self.selection = Selection(top_n_rollouts, self.acceptance, rs.selection, ModelSettings.view(model.cfg).seed)
        self.max_rollouts_per_prompt = rs.max_rollouts_per_prompt
        self.has_responses = OmegaConf.select(model.cfg, "data.data_impl") == "rollouts"
        self.num_val_rollouts_per_prompt = rs.num_val_rollouts_per_prompt
        self.rollout_batch_seq_length = self._loop.rollout_batch_seq_length
        log_dir = model.log_dir
        if rollout_dir is None and log_dir is not None:
            rollout_dir = log_dir / "rollouts"
        self.timer = StepClock()
        self.profile = StepProfile(self._loop.profile, None if log_dir is None else log_dir / "profile")
        self.report = StepReport(logger, model.tokenizer, self.timer, self.profile)
        self.termination = TerminationWatch()
        self.rollout_log, self.unscored = self._files_of_rollouts(rollout_dir, rm)
        is_first, has_page = torch.distributed.get_rank() == 0, self._loop.report
        self.page = BackgroundPage(log_dir if is_first and has_page else None)
        has_tools = getattr(model, "environments", None) is not None
        self.health = HealthWatch(has_tools)
        self.selection_watch = SelectionWatch(self.acceptance, has_tools, rs.selection.at_random)
        self.example = ExampleWatch(model.tokenizer, rollout_dir)
        self.held_out = HeldOutWatch(self._loop.stop_at_reward, self._loop.patience)
        self.text = TextWatch(
            rollout_dir, remedy_for_hacking(rs.accept.at_least, bool(rs.rewards), rs.selection.kl_penalty)
        )
        self.starting_point = StartingPoint(rollout_dir, cfg.model_gbs)
        self._first_step = StartingPoint(rollout_dir, cfg.model_gbs, "first_step.pt")
        self._has_first_step = False
        self.progress = ProgressLine(is_shown=is_first)
        of_phases = rm, self._sync, self.progress.say, self.timer
        self.rollout_phase = RolloutPhase(model, *of_phases)
        self.given_responses = given_responses(model.cfg, train_dataloader.dataset, model.tokenizer)
        if self.given_responses is not None:
            self.given_phase = RolloutPhase(self.given_responses, *of_phases)
        self.has_updated: bool | None = None  # whether this start has changed the weights; None before its first step
        self._saved_step = 0
        self._untrained: list[Rollout] | None = None  # of the current step, without unscored surplus
        self._is_in_step = False
        self._dataloader_iter: Iterator | None = None
        self._check_sizes()

    def _files_of_rollouts(self, folder: Path | None, rm) -> tuple[RolloutLog, UnscoredRollouts]:
        model, rank = self.model, get_model_parallel_src_rank()
        made_with = {
            "sampling_params": model.sampling_params,
            "length_params": model.length_params,
            "num_rollouts_per_prompt": self.num_rollouts_per_prompt if self.max_rollouts_per_prompt is None else None,
            "val_sampling_params": model.val_sampling_params or None,
            "data_parallel_size": parallel_state.get_data_parallel_world_size(),
            "reward": getattr(rm, "description", None),
            "environment": getattr(getattr(model, "environments", None), "description", None),
            "model.seed": model.cfg.get("seed"),
            "pretrained_checkpoint.restore_from_path": getattr(model, "restored_from", None),
            "model.peft.restore_from_path": OmegaConf.select(model.cfg, "peft.restore_from_path"),
        }
        end_strings = model.sampling_params["end_strings"]
        rollout_log = RolloutLog(folder, model.tokenizer, end_strings, rank, getattr(rm, "record_keys", ()))
        environment = getattr(getattr(model, "environments", None), "environment", None)
        return rollout_log, UnscoredRollouts(folder, rank, made_with, environment, getattr(rm, "sees_reasoning", True))

    def _check_sizes(self) -> None:
        check_sizes(
            num_rollouts_per_prompt=self.max_rollouts_per_prompt or self.num_rollouts_per_prompt,
            top_n_rollouts=self.top_n_rollouts,
            num_rollout_samples=self.num_prompts_per_step,
            rollout_micro_batch_size=self.train_dataloader.batch_sampler.micro_batch_size,
            global_batch_size=self.cfg.model_gbs,
            micro_batch_size=self._loop.model_mbs or 1,
            data_parallel_size=parallel_state.get_data_parallel_world_size(),
        )
        check_num_prompts(self.train_dataloader.batch_sampler.total_samples, self.num_prompts_per_step)

    @property
    def is_supervised(self) -> bool:
        """Whether the current step learns responses of its data, not of the model."""
        return self.has_responses or self._split == "sft"

    @property
    def _split(self) -> str:
        """The name of the current step's responses in logs."""
        return "sft" if self.step < self.num_sft_steps else "train"

    # The loop

    def fit(self) -> None:
        """Roll out, score, select, train, validate, save, until the steps, the epochs or the time are used up.

        Every rank takes the same branches, since each of them holds a collective.

        Raises:
            PromptError, RewardError: if prompts could not be read, or rewards not be had.
            OutOfMemory: if smaller batches do not help. The model is saved only if it is an `OutOfMemoryOnAllRanks`.
            StopRequested: after SIGTERM or Ctrl-C, which are answered while rollouts are generated or scored, or after
                the step's training. The model is saved before any of these is raised, and the next start resumes with
                the rollouts at hand.
        """
        with self._supervision():
            if self._loop.max_minutes is None:
                self.rollout_phase.estimate = FirstEstimate(self._max_tokens_left())
            self._finish_earlier_start()
            first_step, started_at = self.step, time.monotonic()
            while self.step < self.max_steps and not self._is_time_up:
                with self._repeatable_step():
                    loss = self._train_one_step()
                in_words = taught if self._split == "sft" else trained
                self.step += 1
                self._fit_time_budget(self.step - first_step, time.monotonic() - started_at)
                note(f"{self._place()} {in_words(self.report.metrics['train'], self.num_prompts_per_step, loss)}")
                self.progress.advance(total=self.max_steps)
                self.rollout_phase.estimate = None  # the progress line now estimates from whole steps
                validates, saves, is_train_end = self._what_is_due()
                if validates:
                    self.run_validation()
                    is_train_end = self.step >= self.max_steps  # which it lowers if the run may end
                is_due = self._loop.val_check_interval <= 0 and self.step % _STEPS_BETWEEN_TEXT_LINES == 0
                if validates or is_due or is_train_end:
                    self._report_text()
                if saves or is_train_end:
                    self.save(self.report.measured(), is_train_end)
                self.report.end_step(self.step)

    def _train_one_step(self) -> float:
        """Sample, score, select, train; then logs and metrics, which training does not wait for. Returns the loss."""
        rollouts = self.generate(self._next_prompts())
        with self._observer.logging_on_error(self._split, self.step, self._untrained or ()):
            with self.timer("rollout_time"), self.timer("select"):
                kept = self.select(rollouts)
            self.example.look(kept)
            self._keep_first_responses(kept)
            loss, _ = self.run_training(self._optimizer_batches(kept))
        self._observe(rollouts, kept)
        return loss

    @traced("rollouts")
    @timed("rollout_time")
    def generate(self, batches: Sequence[list[Prompt]]) -> list[Rollout]:
        """Roll out the prompts of a step, N times each or as often as needed, and have the responses scored.

        Within `fit`, adaptive sampling leaves responses that cannot be trained on to be scored during training.
        """
        phase = self.given_phase if self.is_supervised else self.rollout_phase
        settings = self.selection.settings
        for prompt in (prompt for prompts in batches for prompt in prompts):
            prompt.is_open_ended = settings.train_on_truncated and not self.is_supervised
        with self._inference(TRAINING_STREAM, self.step):
            rollouts = phase.run(
                batches, self._budget, self._store("train"), self._step_for_rewards, self._prefetch_optimizer_states,
                may_defer=self._is_in_step,
            )  # fmt: skip
        pending = set(phase.pending)
        self._untrained = [rollout for rollout in rollouts if rollout.reward is not None or rollout in pending]
        if settings.kl_penalty:
            self.progress.say("reference policy")
            with self.timer("reference"):
                set_log_ratios(self.model, rollouts, is_trained=self.step > 0)
        self.consumed_samples += self.num_prompts_per_step
        return rollouts

    def select(self, rollouts: list[Rollout]) -> list[Rollout]:
        """The K best rollouts of each prompt, or with `model.rs.accept` those of them that are right."""
        # of an answer of the data's own there is no second one to choose from
        selection = replace(self.selection, settings=SelectionSettings()) if self._split == "sft" else self.selection
        scored = [rollout for rollout in rollouts if rollout.reward is not None]
        return selection.choose(scored, self.step, self._budget.is_adaptive)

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
        self.report.memory.end("rollouts")
        with self.timer("load_state"):
            self.model.prepare_for_training()
        trained_rows, loss, metrics = [], None, {}
        for batch in dataloader_iter:
            self.progress.say(f"optimizer step {self.rs_optimization_step + 1}")
            start, lr = time.monotonic(), self.optimizer.param_groups[0]["lr"]
            trained_rows.append(count_trained_rows(batch))
            loss, metrics = 0.0, {"loss": 0.0}
            grad_norm: float | None = 0.0
            if trained_rows[-1] > 0:
                max_norm = self._loop.gradient_clip_val
                loss, metrics, grad_norm = optimizer_step(self.model, self.optimizer, batch, max_norm, self.timer)
            metrics = {**metrics, "lr": lr, "optim_step": self.rs_optimization_step}
            # the weights were still those that sampled the rollouts, and the loss is the mean over tokens
            if len(trained_rows) == 1 and RSSettings.view(self.model.cfg.rs).loss_normalization != "micro_batch":
                metrics |= gap_metrics(metrics.get("nll", loss), mean_logprob(batch))
            if (self._loop.gradient_clip_val or 0) > 0:
                metrics["grad_norm"] = grad_norm or 0.0
            metrics.update(max_over_ranks({"train_step_time": time.monotonic() - start}))
            self.logger.log_metrics(metrics, step=self.rs_optimization_step, prefix="train_optim/")
            with warnings.catch_warnings():  # of a schedule that is ahead of the optimizer: the first batch was skipped
                warnings.simplefilter("ignore", UserWarning)
                self.scheduler.step()
            self.rs_optimization_step += 1
            self._advance_save()
        if loss is None:
            raise ValueError("run_training got no batch: there are no rollouts to train on")
        self._warn_of_empty_batches(trained_rows)
        self.has_updated = self.has_updated or any(trained_rows)
        with self.timer("optimizer"):
            self.model.finish_training()
            self.optimizer.zero_grad()
        self.report.memory.end("training")
        return loss, metrics

    @timed("validation_time")
    @timed("validation")
    def run_validation(self) -> dict:
        """Mean reward and lengths over the validation prompts; the same on all ranks.

        Every validation draws the same random numbers, so the metrics change only if the model does.
        """
        loader, num_rollouts = self.val_dataloader, self.num_val_rollouts_per_prompt
        num_microbatches = min(len(loader.batch_sampler), compute_num_rollout_microbatches(loader))
        try:
            batches = read_prompts(iter(loader), num_microbatches, loader.dataset)
        except PromptError:  # the step counts as done: the next start has to know that its validation is missing
            self.unscored.save("val", self.step, [])
            raise
        for prompt in (prompt for prompts in batches for prompt in prompts):
            prompt.is_padding |= prompt.is_stand_in  # the prompt that it repeats has a row of its own
        with self._inference(VALIDATION_STREAM), self.model.sampling_by(self.model.val_sampling_params):
            rollouts = self.rollout_phase.run(
                batches, Budget(num_rollouts), self._store("val"), self._step_for_rewards, kind="validation responses"
            )
            are_sample = SamplingParams.of(self.model.sampling_params).is_plain
        self.rollout_log.write("val", self.step, rollouts)
        acceptance = self.acceptance or (Acceptance(at_least=1.0) if num_rollouts > 1 else None)
        table = rollout_table(rollouts, (), acceptance)
        metrics = rollout_metrics(table)
        if are_sample:
            with self._inference():  # anew, without the keys and values of the rollouts
                first_ones = [rollout for rollout in rollouts if rollout.number == 0]
                metrics["distance_from_start"] = self.starting_point.distance(first_ones, self._loss)
        if acceptance is not None:
            metrics.update(pass_metrics(table, num_rollouts))
        note(f"validation {held_out(metrics, self.held_out.first_reward, self.acceptance is not None)}")
        if self.step == 0 and (line := detectable_change(metrics, table.problem.nunique())):
            note(f"{'':11}{line}")
        self.report.log_rollouts("val", self.step, metrics, rollouts[0])
        num_passes = self.consumed_samples / self.train_dataloader.batch_sampler.total_samples
        lr = self.optimizer.param_groups[0]["lr"]
        self.held_out.look(Validation.of(self.step, table), num_passes, lr, self.health.has_lost_to_truncation)
        self._end_if_good()
        if self.step < self.max_steps:  # otherwise the run ends, with a page of all steps
            self.page.refresh()
        return self.report.metrics["val"]

    @property
    def _validation_measures_drift(self) -> bool:
        is_plain = SamplingParams.of({**self.model.sampling_params, **self.model.val_sampling_params}).is_plain
        return is_plain and self._loop.val_at_start and self._loop.val_check_interval > 0

    def _keep_first_responses(self, kept: list[Rollout]) -> None:
        """Before a start's first update, unless validation does it: responses from which drift is measured."""
        if self._has_first_step or self.is_supervised or self._validation_measures_drift:
            return
        self._has_first_step, in_loss = True, {rollout for rollout in kept if rollout.is_in_loss}
        usable = [each for each in self._untrained or () if each.is_judged or each.reward is None]
        others = {each.prompt: each for each in reversed(usable) if each not in in_loss}
        with self.timer("reference"), self._inference():
            self._first_step.distance(list(reversed(others.values())), self._loss)

    def _report_text(self) -> None:
        drift = self.report.metrics.get("val", {}).get("distance_from_start", math.nan)
        if self._has_first_step:
            with self.timer("reference"), self._inference():
                drift = self._first_step.distance([], self._loss)
            if not math.isnan(drift):
                self.logger.log_metrics({"distance_from_start": drift}, step=self.step, prefix="drift/")
        if line := self.text.in_words(drift):
            note(line)

    def _end_if_good(self) -> bool:
        """End the run after this step if its held-out prompts say so; returns whether they do.

        Never before it has learned from responses of its own.
        """
        reason = self.held_out.reason_to_stop() if self.num_sft_steps < self.step < self.max_steps else None
        if reason is not None:
            note(f"{self._place()} early stopping: {reason}")
            self.max_steps = self.step
        return reason is not None

    @timed("checkpoint")
    def save(self, extra_candidates: dict | None = None, is_train_end: bool = False) -> None:
        """Write a checkpoint, within `fit` in the background.

        Its name and the choice of the best come from the counters and `extra_candidates`.
        """
        self.model.prepare_for_training()
        counters = {key: torch.tensor(value, dtype=torch.int64) for key, value in self.state_dict().items()}
        candidates = {**(extra_candidates or {}), **counters}
        with self.model.saving_adam_states(saves_in_background(self.ckpt_callback) and not is_train_end):
            torch.cuda.synchronize()
            torch.distributed.barrier()
            self.ckpt_callback.custom_save(monitor_candidates=candidates, is_train_end=is_train_end)
        self.model.finish_training()
        if self._keeps_last_checkpoint or is_train_end:
            self._saved_step = self.step

    # What NeMo-Aligner's scripts call

    train_df, val_df = table_of("train"), table_of("val")

    def generate_rollouts(self, dataloader_iter: Iterator, num_microbatches: int) -> tuple[Mapping, dict]:
        """Roll out one step's prompts and keep the best; returns this replica's training rows and metrics."""
        prompts = read_prompts(dataloader_iter, num_microbatches, self.train_dataloader.dataset)
        rollouts = self.generate(prompts)
        with self._observer.logging_on_error(self._split, self.step, rollouts):
            kept = self.select(rollouts)
        self._observe(rollouts, kept)
        return self.generate_rs_data([RolloutBatch(kept, self.model.tokenizer.eos_id)])[0], self.report.metrics["train"]

    def compute_global_rollout_metrics(self, rollout_batches: list[Mapping]) -> dict:
        """Means over the rows of all replicas, and one row of this rank under `table`.

        Raises:
            ValueError: for an empty list.
        """
        if not rollout_batches:
            raise ValueError("there are no rollouts to report on")
        rollouts = [rollout for batch in rollout_batches for rollout in RolloutBatch.of(batch).rollouts]
        return {"table": example(rollouts[0], self.model.tokenizer), **rollout_metrics(rollout_table(rollouts))}

    def generate_rs_data(self, rollout_batches: list[Mapping]) -> tuple[dict[str, torch.Tensor], dict]:
        """`response_tokens`, `mask` and `prompt_tokens` of kept rollouts (see `RolloutBatch`), and no metrics.

        `response_tokens` is as wide on all replicas. With `model.rs.accept`, the accepted rollouts of all replicas are
        dealt out evenly.
        """
        kept = [rollout for batch in rollout_batches for rollout in RolloutBatch.of(batch).rollouts]
        if self.acceptance is not None:
            rank, num_ranks = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
            kept = gather_rollouts(kept)[rank::num_ranks]
        rows = self._training_rows(kept)
        return {
            name: rows[name] for name in ("response_tokens", "mask", "prompt_tokens", "weights") if name in rows
        }, {}

    # Parts of a step

    @property
    def _budget(self) -> Budget:
        if self.is_supervised:
            return Budget(self.num_rollouts_per_prompt if self.has_responses else 1)
        if self.max_rollouts_per_prompt is None:
            return Budget(self.num_rollouts_per_prompt)
        adaptive = self.selection.accept_first, self.top_n_rollouts, self.max_rollouts_per_prompt
        return Budget(self.num_rollouts_per_prompt, *adaptive)

    @property
    def _observer(self) -> StepObserver:
        return StepObserver(
            self.rollout_log, self.report, self.health, self.text, self.selection_watch, self.acceptance
        )

    @timed("rollout_time")
    @timed("select")
    def _observe(self, rollouts: list[Rollout], kept: list[Rollout]) -> None:
        self.rollout_phase.finish()
        num_comparable = self.top_n_rollouts if self._budget.is_adaptive else self.num_rollouts_per_prompt
        facts = StepFacts(
            self._split, self.step, self.num_prompts_per_step, num_comparable,
            self.max_rollouts_per_prompt or num_comparable, self.consumed_samples, self.is_supervised,
        )  # fmt: skip
        self._observer.observe(facts, rollouts, kept)

    def _max_tokens_left(self) -> int:
        """Tokens that a replica samples in the rest of the run, with one turn per response, if all are truncated."""
        num_steps = 0 if self.has_responses else self.max_steps - max(self.step, self.num_sft_steps)
        num_responses = (
            num_steps * self.num_prompts_per_step * (self.max_rollouts_per_prompt or self.num_rollouts_per_prompt)
        )
        if (interval := self._loop.val_check_interval) > 0:
            num_validations = 1 + (self.max_steps - self.step) // interval
            num_responses += num_validations * count_validated(self.val_dataloader) * self.num_val_rollouts_per_prompt
        return num_responses * self.model.length_params["max_length"] // parallel_state.get_data_parallel_world_size()

    def _store(self, split: str) -> StepStore:
        return StepStore(self.rollout_log, self.unscored, split, self.step)

    def _training_rows(self, kept: list[Rollout]) -> RolloutBatch:
        """This replica's kept rollouts, as wide as those of the others."""
        has_sharded_rows = self.model.trains_with_sequence_parallel
        multiple = parallel_state.get_tensor_model_parallel_world_size() if has_sharded_rows else 1
        lengths, group = (len(rollout.tokens) for rollout in kept), parallel_state.get_data_parallel_group()
        width = common_width(lengths, self.rollout_batch_seq_length, group)
        return RolloutBatch(kept, self.model.tokenizer.eos_id, round_up(width, multiple))

    def _next_prompts(self) -> list[list[Prompt]]:
        self.termination.sync()  # so that a stop asked for during training costs no new rollouts
        self.timer.start()
        self.model.seed_step(self.step)
        if self._dataloader_iter is None or (self.step + self._num_steps_before) % self.num_steps_per_epoch == 0:
            self._dataloader_iter = iter(self.train_dataloader)  # of the next epoch, or the rest of one
        num_microbatches = compute_num_rollout_microbatches(self.train_dataloader)
        return read_prompts(self._dataloader_iter, num_microbatches, self.train_dataloader.dataset)

    @contextlib.contextmanager
    def _inference(self, *stream: int) -> Iterator[None]:
        """Context manager for a phase without training; its rollouts are sampled by this random stream."""
        with torch.no_grad():
            with self.timer("offload"):
                self.model.prepare_for_inference()
            if stream:
                self.model.seed_sampling(*stream)
            yield
            self.model.finish_inference()

    @timed("load_state")
    def _prefetch_optimizer_states(self, beside_rollouts: bool) -> None:
        self.model.prefetch_adam_states(beside_rollouts)

    @timed("select")
    def _optimizer_batches(self, kept: list[Rollout]) -> Iterable[RolloutBatch]:
        num_steps = self.num_prompts_per_step * self.top_n_rollouts // self.cfg.model_gbs
        return optimizer_batches(self._training_rows(kept), num_steps, self.cfg.model_gbs, self.model.trains_on_packs)

    def _loss(self, rollouts: list[Rollout]) -> float:
        """Of rollouts that all ranks have, at most a global batch, with the weights as they are."""
        replica, num_replicas = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
        own = self._training_rows(rollouts[replica::num_replicas])
        (batch,) = optimizer_batches(own, 1, self.cfg.model_gbs, self.model.trains_on_packs)
        return self.model.get_loss_and_metrics(batch=batch, forward_only=True)[0]

    def _warn_of_empty_batches(self, trained_rows: list[int]) -> None:
        if all(trained_rows) or (self._is_in_step and not any(trained_rows)):  # `SelectionWatch` has the cause
            return
        num_steps, num_rows = len(trained_rows), self.cfg.model_gbs * len(trained_rows)
        reason = f"{sum(trained_rows)} rollouts were accepted"
        if self.acceptance is None:
            reason = (
                f"{sum(trained_rows)} of {num_rows} kept rollouts were trainable (the others were truncated, empty, "
                "unscored, or answered an over-long prompt)"
            )
        log.warning(
            f"RS step {self.step + 1}: {trained_rows.count(0)} of {num_steps} optimizer steps had nothing to train on "
            f"and were left out; {reason}"
        )

    # Around the steps

    @contextlib.contextmanager
    def _supervision(self) -> Iterator[None]:
        """Context manager for all steps: sees to signals, saves in the background, and to how a run ends."""
        self._saved_step, self._is_time_up, self._dataloader_iter = self.step, False, None
        self.unscored.drop_later(self.step)
        with (
            self.termination.watching(),
            saving_in_background(self.ckpt_callback, ENDS_OF_A_RUN, self._saves_before_end),
            gc_frozen(),
            self.progress.running(self.max_steps if self._loop.max_minutes is None else None, self.step),
        ):
            try:
                self.run_timer.start_time()
                if getattr(self.model, "has_time_limit_per_run", False):
                    self.run_timer.count_from_process_start()
                with explaining_out_of_memory("training"):
                    yield
                if self.step < self.max_steps:
                    self._end_early(self._reason_to_pause)
            except ENDS_OF_A_RUN as end:
                self.model.finish_inference()
                if isinstance(end, StopRequested):
                    self._end_early(f"stopped by {end.sender}", rollouts=str(end))
                else:
                    self._end_early("stopped by an error")
                raise
            except OutOfMemory as error:
                if torch.distributed.get_world_size() == 1:
                    advance_save(self.ckpt_callback, wait=True)
                raise OutOfMemory(f"{error}; {self._place_of_model()}") from error
            finally:
                self.profile.close()
                self.logger.finalize()
                self.page.finish()

    @contextlib.contextmanager
    def _repeatable_step(self) -> Iterator[None]:
        """Context manager for a step that the next start repeats, with its rollouts, if it runs out of memory."""
        consumed_samples, num_updates, self._untrained = self.consumed_samples, self.rs_optimization_step, None
        self._is_in_step = True
        try:
            with explaining_out_of_memory("training"):
                yield
        except OutOfMemory as error:
            self.consumed_samples = consumed_samples
            is_ahead = self.step > self._saved_step
            if self._untrained is None or (is_ahead and not isinstance(error, OutOfMemoryOnAllRanks)):
                raise  # the next start begins at an earlier step, with other weights
            where = self.unscored.save("train", self.step, self._untrained)
            if is_ahead and self.rs_optimization_step > num_updates:
                where += f"; the checkpoint of step {self.step} includes some of the next step's optimizer steps"
            raise type(error)(f"{error}{where}") from error
        finally:
            self._is_in_step = False

    def _finish_earlier_start(self) -> None:
        """Finish what an earlier start left undone; validate before the first step if configured."""
        is_validation_pending = self.step > 0 and self.unscored.is_pending("val", self.step)
        for split in ("sft", "train", TRAINED_ON):
            self.rollout_log.set_aside(split, self.step)
        self.rollout_log.set_aside("val", self.step if self.step == 0 or is_validation_pending else self.step + 1)
        self.held_out.restore(self.rollout_log)
        is_over = not is_validation_pending and self._end_if_good()
        self.timer.start()
        if is_validation_pending:
            self.run_validation()
            _, saves, is_train_end = self._what_is_due()
            if saves:
                self.save(self.report.measured(), is_train_end)
            self.report.end_step(self.step)
        elif self.step > 0 and self.step >= self.max_steps and hasattr(self.ckpt_callback, "write_missing_archive"):
            self.ckpt_callback.write_missing_archive()
        elif self.step == 0 and self._loop.val_at_start and self._loop.val_check_interval > 0:
            self.run_validation()
        if self.step >= self.max_steps and not (is_validation_pending or is_over):
            note(
                f"step {self.step} of {self.max_steps}: nothing left to train; raise trainer.rs.max_steps or "
                "trainer.rs.max_epochs, or give another folder (--run, or exp_manager.explicit_log_dir)"
            )

    def _end_early(self, reason: str, rollouts: str = "") -> None:
        """Save what is not saved yet: a checkpoint or, if the run keeps no last one, the archive. Say where it is.

        `rollouts`: the same about rollouts, from `UnscoredRollouts.save`.
        """
        advance_save(self.ckpt_callback, wait=True)
        last_save = getattr(self.ckpt_callback, "background_save", None)
        if self.step > self._saved_step or getattr(last_save, "has_failed", False):
            self.save(is_train_end=not self._keeps_last_checkpoint)
            advance_save(self.ckpt_callback, wait=True)
        left = self._place_of_model()
        if self.step == 0 or self._keeps_last_checkpoint:  # otherwise the next start does not come by this step
            left += rollouts
        note(f"{self._place()} {reason}; {left}")

    def _place_of_model(self) -> str:
        return place_of_model(self.ckpt_callback) if self.step > 0 else "no step is complete"

    def _sync(self, is_done: bool = True) -> bool:
        """Whether all ranks are done. Also answers SIGTERM and advances a background save. Collective over the job."""
        self._advance_save()
        self.progress.refresh()
        return self.termination.sync(is_done)

    @timed("checkpoint")
    def _advance_save(self) -> None:
        advance_save(self.ckpt_callback)

    @property
    def _keeps_last_checkpoint(self) -> bool:
        return getattr(self.ckpt_callback, "save_last", True)

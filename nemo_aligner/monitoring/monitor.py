"""Coordinates a trainer's logs, terminal output and warnings. It never changes what is trained on."""

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import torch

from nemo_aligner.common.log import log, note
from nemo_aligner.common.terminal import INDENT
from nemo_aligner.common.words import step_name
from nemo_aligner.data.rollout import Rollout
from nemo_aligner.data.settings import saved_labels
from nemo_aligner.distributed.agreement import get_model_parallel_src_rank
from nemo_aligner.generation.settings import SamplingParams
from nemo_aligner.monitoring.distance import StartingPoint
from nemo_aligner.monitoring.example_watch import ExampleWatch
from nemo_aligner.monitoring.health import HealthWatch
from nemo_aligner.monitoring.held_out_watch import HeldOutWatch
from nemo_aligner.monitoring.label_watch import LabelWatch
from nemo_aligner.monitoring.measurement import Measurement, SampledStep
from nemo_aligner.monitoring.report import validation_loss
from nemo_aligner.monitoring.report.background import BackgroundPage
from nemo_aligner.monitoring.report.run_files import VALIDATIONS, WARNINGS
from nemo_aligner.monitoring.report.validations import Validation
from nemo_aligner.monitoring.rollout_log import TRAINED_ON, RolloutLog
from nemo_aligner.monitoring.run_progress import RunProgress
from nemo_aligner.monitoring.selection_watch import TRUNCATED, ReferenceScorer, SelectionWatch
from nemo_aligner.monitoring.step_clock import StepClock
from nemo_aligner.monitoring.step_profile import StepProfile
from nemo_aligner.monitoring.step_report import StepReport
from nemo_aligner.monitoring.summaries import detectable_change, held_out, imitated, taught, trained
from nemo_aligner.monitoring.text_watch import TextWatch, are_answers, remedy_for_hacking
from nemo_aligner.sampling.selection import Acceptance
from nemo_aligner.sampling.settings import AcceptSettings, SelectionSettings

_STEPS_BETWEEN_TEXT_LINES = 10  # in a run without validation


class MonitoredLoop(Protocol):
    """The settings in `trainer.rs` that the monitor reads."""

    model_gbs: int | None
    val_check_interval: int
    val_at_start: bool
    stop_at_reward: float | None
    patience: int | None
    profile: int
    report: bool


class Monitor:
    """Logs a trainer's steps and validations, shows progress and warns. Its methods are collective over the job.

    Args:
        reward_names: the keys of `rs.rewards`.
        folder: the folder of the rollout logs; with None, no rollouts are logged.
        record_keys: the dataset columns that the reward takes.
        inference: context manager in which `loss` may be called.
        loss: returns the forward-only loss of rollouts that are replicated on all ranks.
        num_sft_steps: the steps of the SFT warm-up, which messages count separately from the other steps.
        score_references: see `SelectionWatch`.
    """

    def __init__(
        self,
        model: Any,
        logger: Any,
        timer: StepClock,
        loop: MonitoredLoop,
        accept: AcceptSettings,
        selection: SelectionSettings,
        reward_names: tuple[str, ...],
        folder: Path | None,
        record_keys: Collection[str],
        inference: Callable[[], contextlib.AbstractContextManager],
        loss: Callable[[list[Rollout]], float],
        num_sft_steps: int,
        score_references: ReferenceScorer,
    ):
        self._model, self._logger, self._timer, self._loop = model, logger, timer, loop
        self._inference, self._loss, self._num_sft_steps = inference, loss, num_sft_steps
        self._acceptance = Acceptance.of(accept, reward_names)
        is_first, log_dir = torch.distributed.get_rank() == 0, model.log_dir
        has_tools = getattr(model, "environments", None) is not None
        self.profile = StepProfile(loop.profile, None if log_dir is None else log_dir / "profile")
        self.report = StepReport(logger, timer, self.profile)
        labels, end_strings = saved_labels(model.cfg.get("data")), model.sampling_params["end_strings"]
        self.rollout_log = RolloutLog(
            folder, model.tokenizer, end_strings, get_model_parallel_src_rank(), record_keys, labels
        )
        self.page = BackgroundPage(log_dir if is_first and loop.report else None)
        self.progress = RunProgress(num_sft_steps, is_shown=is_first)
        self.health = HealthWatch(has_tools, num_sft_steps)
        self.selection = SelectionWatch(self._acceptance, selection, has_tools, num_sft_steps, score_references)
        self.labels = LabelWatch(labels, self.rollout_log.reward_columns, num_sft_steps)
        self.example = ExampleWatch(model.tokenizer, folder)
        self.held_out = HeldOutWatch(loop.stop_at_reward, loop.patience, num_sft_steps)
        remedy = remedy_for_hacking(accept.at_least, bool(reward_names), selection.kl_penalty)
        self.text = TextWatch(folder, remedy, num_sft_steps)
        self._first_validation = StartingPoint(folder, loop.model_gbs or 0)
        self._first_step = StartingPoint(folder, loop.model_gbs or 0, "first_step.pt")
        self._has_first_step = False
        self._step_in_words: Callable[[float], str] = _loss_in_words
        self._validation: tuple[Measurement, bool] | None = None
        self._validation_loss: float | None = None
        self._validation_metrics: dict = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Show the progress display while the training loop runs, and finish the logs and the report on exit."""
        with self.progress.shown():
            try:
                yield
            finally:
                self.progress.begin("writing the logs and the report")
                self.profile.close()
                self._logger.finalize()
                self.page.finish()

    def resume(self, step: int, repeats_validation: bool) -> None:
        """Prepare to resume at `step`: set aside the logs of steps that will run again, and load earlier validations.

        `repeats_validation` says that the validation at `step` itself will run again.
        """
        for split in ("sft", "train", TRAINED_ON):
            self.rollout_log.set_aside(split, step)
        for split in (*VALIDATIONS, validation_loss.SPLIT):
            self.rollout_log.set_aside(split, step if repeats_validation else step + 1)
        self.rollout_log.set_aside(WARNINGS, step + 1)
        self.held_out.restore(self.rollout_log)

    # Training steps

    def before_update(self, step: SampledStep, sampled: Sequence[Rollout]) -> None:
        """Show a training example if none with a response was shown yet, and store rollouts for measuring drift.

        Drift is the model's distance from the starting model. The rollouts are taken from `sampled`, only once. None
        are stored from a supervised step, or if validation measures the drift.
        """
        self.example.look(step.chosen, step.rollouts, shows_reward=not step.is_supervised)
        if self._has_first_step or step.is_supervised or self._validation_measures_drift:
            return
        self._has_first_step, in_loss = True, {each for each in step.chosen if each.is_in_loss}
        usable = [each for each in sampled if each.is_judged or each.reward is None]
        others = {each.prompt: each for each in reversed(usable) if each not in in_loss}
        with self._timer("reference"):
            self._distance(self._first_step, list(reversed(others.values())))

    def log_step(
        self,
        split: str,
        step: int,
        sampled: Sequence[SampledStep],
        metrics: dict,
        trained_among: Callable[[Sequence[Rollout]], list[Rollout]],
    ) -> None:
        """Log a step's `sampled` rollouts and its `metrics`, and warn of any problems that they show.

        Args:
            split: "train" or "sft".
            trained_among: takes the selected rollouts, and returns the ones that reached the optimizer.
        """
        own = {}
        self._step_in_words = _loss_in_words
        for each in sampled:
            assert each.measurement is not None
            self.rollout_log.write(split, step, each.scored, trained_among(each.kept))
            self._watch(split, step, each, each.measurement)
            own = each.measurement.metrics
        self.report.log_rollouts(split, step, metrics, own)
        if sampled:
            self._step_in_words = partial(_summary_of(sampled[-1], split), {**own, **metrics}, sampled[-1].num_prompts)

    def _watch(self, split: str, step: int, sampled: SampledStep, measurement: Measurement) -> None:
        table = measurement.table
        source = "model" if not sampled.is_supervised else "answers" if split == "sft" else "file"
        self.selection.look(step, table, sampled.rollouts, source)
        if not sampled.is_supervised:
            self.health.has_lost_to_truncation |= self.selection.kind == TRUNCATED  # already warned of
            self.health.look_at_truncation(table, sampled.num_comparable)
            may_be_alike = are_answers(sampled.scored, self.rollout_log.reward_columns)
            self._warn_of_damage(step + 1, self.health.look(step, measurement.metrics, table.reward))
            self._warn_of_damage(step + 1, self.text.look(step, measurement.metrics, may_be_alike))
            self.labels.look(step, table, sampled.rollouts)

    def _warn_of_damage(self, step: int, warning: str | None) -> None:
        """Show a warning that the model is getting worse, if there is one, and save it for the report."""
        if warning is not None:
            log.warning(warning)
            self.rollout_log.write_warning(step, warning)

    def show_step(self, step: int, last_step: int, loss: float) -> None:
        """Print a one-line summary of the training step that was logged last, such as its reward and loss."""
        label, time_left = step_name(step, self._num_sft_steps, last_step), self.progress.end_step(step, last_step)
        note(f"{label:10} {self._step_in_words(loss)}{time_left}")

    def log_text(self, step: int, is_due: bool) -> None:
        """Log how the responses' length and repetition have changed since the first step, and the model's drift.

        Drift is the distance from the starting model, which is measured here unless validation does so. Nothing happens
        unless `is_due`, or at every tenth step of a run without validation. The terminal shows the line only while the
        responses look like reward hacking.
        """
        if not (is_due or (self._loop.val_check_interval <= 0 and step % _STEPS_BETWEEN_TEXT_LINES == 0)):
            return
        drift = self.report.metrics.get("val", {}).get("distance_from_start", math.nan)
        if self._has_first_step:
            with self._timer("reference"):
                drift = self._distance(self._first_step, [])
            if not math.isnan(drift):
                self._logger.log_metrics({"distance_from_start": drift}, step=step, prefix="drift/")
        if line := self.text.in_words(drift):
            (note if self.text.suspects_hacking else log.info)(line)

    # Validation

    def add_validation(self, step: int, measurement: Measurement, is_plain_sample: bool) -> None:
        """Write a validation's rollouts to the rollout log, and keep its measurement for `log_validation`.

        `is_plain_sample` says that the rollouts were sampled from the model's unchanged distribution, so that they can
        be used to measure drift from the starting model.
        """
        self.rollout_log.write("val", step, measurement.rollouts)
        self._validation = measurement, is_plain_sample

    def add_validation_loss(self, step: int, loss: float) -> None:
        """Write the loss on the validation set's given responses to the log, and keep it for `log_validation`.

        Such a validation samples no rollouts.
        """
        self.rollout_log.write_loss(step, loss)
        self._validation_loss = loss

    @property
    def has_unlogged_validation(self) -> bool:
        return self._validation is not None or self._validation_loss is not None

    def complete_validation(self, metrics: dict) -> dict:
        """Return the validation's metrics, with the drift from the starting model added if it can be measured.

        The drift is measured here, once the KV cache is free.
        """
        if self._validation is not None and self._validation[1]:
            first_ones = [each for each in self._validation[0].rollouts if each.number == 0]
            metrics = {**metrics, "distance_from_start": self._distance(self._first_validation, first_ones)}
        self._validation_metrics = metrics
        return metrics

    def log_validation(self, step: int, metrics: dict | None, num_passes: float, lr: float) -> None:
        """Print and log the results of the validation that has just run, and warn if the model has become worse.

        Args:
            metrics: what `run_validation` returned. If a subclass's version returns None, the metrics from
                `complete_validation` are used.
            num_passes: the number of passes over the training prompts so far.
        """
        metrics = self._validation_metrics if metrics is None else metrics
        validation, self._validation, self._validation_metrics = self._validation, None, {}
        loss, self._validation_loss = self._validation_loss, None
        if loss is not None:
            note(f"validation loss {loss:.4f}")
            self.report.log_rollouts("val", step, metrics, {"loss": loss})
            self._warn_of_damage(step, self.held_out.look(Validation.of_loss(step, loss), num_passes, lr))
            return
        if validation is None:  # an override has its own way to validate
            self.report.log_rollouts("val", step, metrics, {})
            return
        table, own = validation[0].table, validation[0].metrics
        note(f"validation {held_out(own, self._acceptance is not None)}")
        if step == 0 and (line := detectable_change(own, table.problem.nunique(), table.reward)):
            note(INDENT + line)
        self.report.log_rollouts("val", step, metrics, own)
        warning = self.held_out.look(Validation.of(step, table), num_passes, lr, self.health.has_lost_to_truncation)
        self._warn_of_damage(step, warning)

    @property
    def _validation_measures_drift(self) -> bool:
        is_plain = SamplingParams.of({**self._model.sampling_params, **self._model.val_sampling_params}).is_plain
        return is_plain and self._loop.val_at_start and self._loop.val_check_interval > 0

    def _distance(self, start: StartingPoint, rollouts: Sequence[Rollout]) -> float:
        self.progress.say("measuring the distance from the starting model")
        with torch.no_grad(), self._inference():
            return start.distance(rollouts, self._loss)


def _summary_of(step: SampledStep, split: str) -> Callable[[dict, int, float], str]:
    if step.is_supervised:
        return taught if split == "sft" else imitated
    return partial(trained, num_first=step.num_comparable if step.num_comparable < step.max_samples else None)


def _loss_in_words(loss: float) -> str:
    return f"loss {loss:.3f}"

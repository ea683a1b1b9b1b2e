"""Tracks a run's progress in steps, prompts and time, and decides when to validate, save and stop."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from nemo_aligner.algorithms.progress import (
    check_progress,
    compute_num_steps_per_epoch,
    data_position,
    has_other_step_size,
    pads_last_step,
)
from nemo_aligner.algorithms.settings import LoopSettings
from nemo_aligner.checkpoint.in_flight import COUNTERS
from nemo_aligner.common.device import current_device
from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.log import log
from nemo_aligner.common.words import step_name
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.timers import Timer
from nemo_aligner.rewards.trl import Step


class Position:
    """A run's progress counters and step limit.

    It is the base class of `RSTrainer`, because scripts read and set these attributes on the trainer itself.

    Attributes:
        step: RS steps done.
        rs_optimization_step: optimizer steps done, including those skipped because there was nothing to train on.
        consumed_samples: prompts consumed by the whole job.
        is_untrained: no step of the run has changed a weight, as far as its checkpoint shows.
        num_skipped_updates: optimizer steps since this start whose gradient was not finite.
        is_limited_by_time: whether `max_steps` is an estimate of the steps that fit in `trainer.rs.max_minutes`.
        may_skip_long_prompts: a validation leaves out any number of prompts that are too long, as NeMo-Aligner does.
    """

    may_skip_long_prompts = True

    def __init__(self, cfg: Any, train_dataloader: DataLoader, run_timer: Timer, num_sft_steps: int):
        self.cfg, self.train_dataloader, self.run_timer = cfg, train_dataloader, run_timer
        self.num_sft_steps = num_sft_steps
        self.step = self.rs_optimization_step = self.consumed_samples = 0
        self.is_untrained = True
        self.num_skipped_updates = 0
        self._num_steps_before = 0  # prompts consumed, in steps of the present size, minus `step`
        self.is_time_up = self._is_warm_up_cut_short = self.is_limited_by_time = False
        self.num_prompts_per_step = train_dataloader.batch_sampler.global_batch_size
        self.num_steps_per_epoch = compute_num_steps_per_epoch(train_dataloader.batch_sampler)
        self.set_max_steps()

    @property
    def loop_settings(self) -> LoopSettings:
        return LoopSettings.view(self.cfg)

    @property
    def epoch(self) -> int:
        return (self.step + self._num_steps_before) // self.num_steps_per_epoch

    @property
    def is_at_start_of_epoch(self) -> bool:
        """Whether both the step count and the count of consumed prompts are at an epoch boundary.

        The two counts differ once a subclass of the trainer has drawn extra prompts within a step.
        """
        positions = self.step + self._num_steps_before, self.consumed_samples // self.num_prompts_per_step
        return not any(position % self.num_steps_per_epoch for position in positions)

    @property
    def step_for_rewards(self) -> Step:
        return Step(self.step, self.max_steps, (self.step + self._num_steps_before) / self.num_steps_per_epoch)

    @contextlib.contextmanager
    def _counting_prompts(self) -> Iterator[Callable[[int], None]]:
        """Yield a function `count(n)` that sets `consumed_samples` to its value on entering the block, plus n.

        The trainer's `generate` and `generate_rollouts` each count their prompts, since scripts call both. The count of
        an outer block replaces the counts of inner blocks. If the block raises, `consumed_samples` is restored.
        """
        before = self.consumed_samples

        def count(num_prompts: int) -> None:
            self.consumed_samples = before + num_prompts

        try:
            yield count
        except BaseException:
            count(0)
            raise

    def set_max_steps(self) -> None:
        self.max_steps = self.num_steps_per_epoch * self.loop_settings.max_epochs - self._num_steps_before
        limit = self.loop_settings.max_steps
        if limit >= 0:
            self.max_steps = min(self.max_steps, self.num_sft_steps + limit)

    def _fit_time_budget(self, num_steps: int, seconds: float) -> None:
        """Lower `max_steps` to the last step that fits in the time budget `max_minutes`, if there is such a budget.

        The pace is estimated from `num_steps` having taken `seconds`. If the time ends before the first step of
        rejection sampling, the run is made to pause instead of finishing. Collective over the job.
        """
        if self.loop_settings.max_minutes is None:
            return
        seconds_left = 60 * self.loop_settings.max_minutes - self.run_timer.get_time_elapsed()
        self.set_max_steps()
        num_left = min(self.max_steps - self.step, max(0.0, seconds_left) * num_steps / seconds)
        last_step = self.step + int(over_ranks("MIN", int(num_left)))
        # A run does not finish before its first step of rejection sampling; it pauses.
        finished_at = max(last_step, min(self.max_steps, self.num_sft_steps + 1))
        self._is_warm_up_cut_short = self.step == last_step < finished_at
        self.is_limited_by_time, self.max_steps = finished_at < self.max_steps, finished_at

    @property
    def reason_to_pause(self) -> str:
        if not self._is_warm_up_cut_short:
            return "the time of exp_manager.max_time_per_run is up"
        done = f"{self.step} of {self.num_sft_steps} steps of the SFT warm-up"
        return f"paused: the time budget (--max-minutes) is used up after {done}, before any rejection sampling"

    @property
    def saves_before_end(self) -> bool:
        """Whether a checkpoint is due after one of the remaining steps, other than the last."""
        interval = self.loop_settings.save_interval
        return interval > 0 and (self.step // interval + 1) * interval < self.max_steps

    def what_is_due(self) -> tuple[bool, bool, bool]:
        """Return whether to validate, whether to save, and whether training is over, after the step just done.

        Also updates `is_time_up`.
        """
        self.is_time_up = self.run_timer.is_finished() or self._is_warm_up_cut_short
        validates, saves, is_train_end = check_progress(
            self.step,
            self.max_steps,
            self.loop_settings.val_check_interval,
            self.loop_settings.save_interval,
            1.0,
            self.is_time_up,
        )
        if self.step == self.num_sft_steps and self.loop_settings.val_check_interval > 0:
            # The model at the end of the warm-up is often the best, which it can only become with a checkpoint.
            validates, saves = True, self.loop_settings.save_interval > 0
        return validates, saves or is_train_end or self.is_time_up, is_train_end  # a run always leaves its model

    def step_in_words(self) -> str:
        """Return a padded label for the last completed step, such as "step 2/8", with which a log line begins."""
        return step_name(self.step, self.num_sft_steps, self.max_steps).ljust(10)

    def state_dict(self) -> dict[str, int]:
        counters = {name: getattr(self, name) for name in COUNTERS}
        is_idle = self.is_untrained and self.loop_settings.max_idle_steps
        return {**counters, "is_untrained": True} if is_idle else counters

    def load_state_dict(self, state_dict: dict) -> None:
        """Restore the counters and the data loader's position from a checkpoint. All ranks must pass the same counters.

        If `state_dict` also has the saving run's `settings`, the position in the prompts is exact, even if that run
        took another number of prompts per step.

        Raises:
            ValueError: if ranks disagree.
        """
        keys = ("step", "consumed_samples", "rs_optimization_step")
        own = torch.tensor([int(state_dict[key]) for key in keys], dtype=torch.int64, device=current_device())
        first = own.clone()
        torch.distributed.broadcast(first, 0)
        if not torch.equal(own, first):
            raise ValueError(f"the counters {keys} of this rank, {own.tolist()}, differ from rank 0's {first.tolist()}")
        self.step, _, self.rs_optimization_step = own.tolist()
        self.is_untrained = self.step == 0 or bool(state_dict.get("is_untrained"))
        sampler, num_per_step = self.train_dataloader.batch_sampler, self.num_prompts_per_step
        self.consumed_samples, num_skipped = data_position(
            state_dict, sampler.total_samples, num_per_step, drops_last=not pads_last_step(sampler)
        )
        sampler.consumed_samples = self.consumed_samples
        self._num_steps_before = self.consumed_samples // num_per_step - self.step
        self.set_max_steps()
        self._report_other_step_size(state_dict, num_skipped)

    def _report_other_step_size(self, state_dict: dict, num_skipped: int) -> None:
        """Warn if resuming with the current number of prompts per step skips prompts, or leaves no step to train."""
        key = assigned("model.rs.num_rollout_samples", self.num_prompts_per_step)
        if self.epoch >= self.loop_settings.max_epochs and has_other_step_size(state_dict, self.num_prompts_per_step):
            log.warning(
                f"no step of {key} is left in {assigned('trainer.rs.max_epochs', self.loop_settings.max_epochs)}; "
                "lower the one or raise the other to train further"
            )
        elif num_skipped:
            log.warning(f"the checkpoint lies inside a step of {key}; {num_skipped} of its prompts are skipped")

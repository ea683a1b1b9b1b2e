"""The progress of a training run: which step it is in, what it does there, and how long the rest will take."""

import contextlib
import time

from nemo_aligner.terminal import Progress, can_redraw
from nemo_aligner.words import duration_in_words, step_name


class RunProgress:
    """The SFT warm-up and rejection sampling each have a bar and a time of their own, as their steps differ."""

    def __init__(self, num_sft_steps: int, is_shown: bool):
        self._num_sft_steps, self._is_shown = num_sft_steps, is_shown
        self._progress, self._place = Progress(), ""
        self._step_began_at = self._step_s = 0.0

    def shown(self) -> contextlib.AbstractContextManager[None]:
        """Context manager for all steps of a start."""
        self._progress, self._step_s = Progress("starting"), 0.0
        return self._progress.shown() if self._is_shown else contextlib.nullcontext()

    def begin(self, activity: str) -> None:
        """Between two steps, such as "validation"."""
        self._place = self._progress.text = activity
        self._progress.usual_silence_s = 0.0

    def begin_step(self, step: int, last_step: int | None) -> None:
        """After `step` steps, counted as in the logs. `last_step` is None if it is not known yet."""
        first, last = (0, self._num_sft_steps) if step < self._num_sft_steps else (self._num_sft_steps, last_step)
        if step == first or not self._step_s:
            self._progress.restart(step - first)
            self._step_s = 0.0
        self.begin(step_name(step + 1, self._num_sft_steps, last))
        self._progress.total = None if last is None else last - first
        self._progress.usual_silence_s = 2 * self._step_s  # in a file, the steps' own lines show the progress
        self._step_began_at = time.monotonic()

    def say(self, detail: str) -> None:
        self._progress.text = f"{self._place}: {detail}"

    def end_step(self, step: int, last_step: int) -> str:
        """Returns the end of the step's line: in a file, which has no bar, the time that is left."""
        self._step_s = time.monotonic() - self._step_began_at
        self._progress.advance()
        if step <= self._num_sft_steps:
            return ""
        self._progress.total = last_step - self._num_sft_steps
        left = self._progress.seconds_left
        return "" if can_redraw() or left < 90 else f"   about {duration_in_words(left)} left"

"""Collects a step's measurements, for the loggers and for the names of checkpoints."""

from typing import Any

import pandas as pd
import torch

from nemo_aligner.distributed.timers import max_over_ranks
from nemo_aligner.monitoring.memory_peaks import MemoryPeaks
from nemo_aligner.monitoring.step_clock import StepClock
from nemo_aligner.monitoring.step_profile import StepProfile

MAX_TABLE_ROWS = 100


class StepReport:
    """Sends each step's metrics, times and memory peaks to the logger, and keeps them for ranking checkpoints.

    Attributes:
        metrics: the current step's metrics, under the keys `train` and `val`.
        tables: one example rollout from each of the last steps, under the same keys.
    """

    def __init__(self, logger: Any, timer: StepClock, profile: StepProfile):
        self._logger, self._timer, self._profile = logger, timer, profile
        self.memory = MemoryPeaks()
        self.metrics: dict[str, dict] = {}
        columns = ["step", "prompt", "response", "reward"]
        self.tables = {split: pd.DataFrame(columns=columns) for split in ("train", "val")}

    def log_rollouts(self, phase: str, step: int, metrics: dict, own: dict) -> None:
        """Log the `metrics` of a phase (`train`, `sft` or `val`), and keep them for naming and ranking checkpoints.

        An example rollout under `metrics["table"]` is appended to the logged table of examples.

        Args:
            own: the metrics before a trainer subclass changed them. They are kept too, but are not logged.
        """
        numbers = {key: value for key, value in metrics.items() if key != "table"}
        self._logger.log_metrics(numbers, step=step, prefix=f"{phase}_rollouts/")
        split = "val" if phase == "val" else "train"
        if "table" in metrics:
            earlier, row = self.tables[split], {"step": step, **metrics["table"]}
            # pandas 2 warns if `concat` is given an empty table, or a column without values
            table = pd.DataFrame([*earlier.to_dict("records"), row], columns=[*dict.fromkeys([*earlier, *row])])
            self.tables[split] = table.tail(MAX_TABLE_ROWS)
            self._logger.log_table(key=f"table/{split}_rollouts", dataframe=self.tables[split], step=step)
        self.metrics[split] = {**own, **metrics}

    def measured(self) -> dict[str, torch.Tensor]:
        """Return this step's metrics and times as tensors, by which a checkpoint may be named and ranked."""
        metrics = {
            f"{split}_{key}": value for split, of in self.metrics.items() for key, value in of.items() if key != "table"
        }
        return {key: torch.as_tensor(value) for key, value in (metrics | max_over_ranks(self._timer.parts())).items()}

    def end_step(self, step: int) -> None:
        """Log the step's timers and peak memory use, as maxima over ranks, and reset them and the stored metrics."""
        self._logger.log_metrics(max_over_ranks(self._timer.parts()), step=step, prefix="timers/")
        phases = self._timer.consume()
        self._logger.log_metrics(max_over_ranks(phases), step=step, prefix="timers/phase_")
        self.memory.end("validation_and_save")
        self._logger.log_metrics(max_over_ranks(self.memory.take()), step=step, prefix="memory/")
        self._profile.record(step, phases)
        self.metrics = {}


def table_of(split: str) -> property:
    """Return a property for a trainer class that gets and sets the report's table of example rollouts for `split`.

    Scripts expect these tables as attributes of the trainer.
    """
    return property(
        lambda trainer: trainer.monitor.report.tables[split],
        lambda trainer, table: trainer.monitor.report.tables.update({split: table}),
    )

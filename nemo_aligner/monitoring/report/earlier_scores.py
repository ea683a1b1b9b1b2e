"""Keeps the scores that a run measured before its reward or validation set changed apart from today's."""

from pathlib import Path

from nemo_aligner.common.stored_files import EARLIER_SCORES
from nemo_aligner.monitoring.report import validation_loss
from nemo_aligner.monitoring.report.run_files import VALIDATIONS, WARNINGS

FIRST_STEP = "first_step.json"  # in the folder of the rollouts: the reward that later steps are compared with


def set_scores_aside(run: Path, step: int, resumed_from: Path) -> Path:
    """Move a run's validation logs, and the checkpoints that they have ranked, to a folder, and return its path.

    Args:
        step: the steps that were done with the earlier reward.
        resumed_from: the checkpoint that has to stay.
    """
    logs = [f"{split}_rank*.jsonl" for split in (*VALIDATIONS, validation_loss.SPLIT, WARNINGS)]
    paths = [path for pattern in (*logs, FIRST_STEP) for path in (run / "rollouts").glob(pattern)]
    checkpoints = (path for path in (run / "checkpoints").glob("*=*") if path.is_dir())
    paths += [path for path in checkpoints if not path.name.endswith("-last") and not path.samefile(resumed_from)]
    folder = run / EARLIER_SCORES / f"step_{step}"
    while any((folder / path.name).exists() for path in paths):  # the reward has changed twice at this step
        folder /= "again"
    folder.mkdir(parents=True, exist_ok=True)
    for path in paths:
        path.rename(folder / path.name)
    return folder


def earlier_folders(run: Path) -> list[Path]:
    """Return the folders of a run's earlier scores, the latest first."""
    return sorted((run / EARLIER_SCORES).glob("step_[0-9]*"), key=_step_of, reverse=True)


def first_comparable_step(run: Path) -> int:
    """Return the step since which a run has had today's reward and validation set."""
    return max(map(_step_of, earlier_folders(run)), default=0)


def _step_of(folder: Path) -> int:
    return int(folder.name.removeprefix("step_"))

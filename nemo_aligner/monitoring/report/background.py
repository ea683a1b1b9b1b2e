"""Keeps the page of a run up to date while it trains."""

import os
import signal
import subprocess
import warnings
from pathlib import Path

from nemo_aligner.common.log import log
from nemo_aligner.common.new_process import python
from nemo_aligner.errors import one_line
from nemo_aligner.monitoring.report.run_files import PAGE


class BackgroundPage:
    """Writes the page in a process of its own, so that training does not wait for it. A failure is only a warning.

    Args:
        run: the run's folder; None: there is to be no page.
    """

    def __init__(self, run: Path | None):
        self._run = run
        self._writer: subprocess.Popen[str] | None = None

    def refresh(self) -> None:
        """Begin to write the page, unless an earlier one is still being written, or there is nothing to show yet."""
        if self._run is None or not _has_rollouts(self._run):
            return
        if self._writer is not None:
            if self._writer.poll() is None:
                return
            _, errors = self._writer.communicate()
            if self._writer.returncode not in (0, -signal.SIGINT):  # Ctrl-C reaches it too, and `finish` follows
                _warn(self._run, (errors.strip().splitlines() or ["it was killed"])[-1])
        # Training goes first, also during the imports.
        program = "import os; os.nice(10); from nemo_aligner.monitoring.report.page import main; main()"
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        self._writer = subprocess.Popen(
            [*python(program), str(self._run)], env=environment, stderr=subprocess.PIPE, text=True
        )

    def finish(self) -> None:
        """Write the page of the whole run in this process, which has most of the necessary imports already."""
        if self._run is None:
            return
        try:
            if self._writer is not None:
                writer, self._writer = self._writer, None
                writer.kill()
                writer.communicate()
            if _has_rollouts(self._run):
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # of pandas and Plotly; the user cannot act on them
                    from nemo_aligner.monitoring.report.page import write_page

                    write_page(self._run)
        except Exception as error:
            _warn(self._run, one_line(f"{type(error).__name__}: {error}"))


def _has_rollouts(run: Path) -> bool:
    """Return whether a rollout has been logged. The log of validation losses in that folder begins earlier."""
    return any(any(run.glob(f"rollouts/{split}_rank*.jsonl")) for split in ("sft", "train", "val"))


def _warn(run: Path, reason: str) -> None:
    log.warning(f"{run / PAGE} is not up to date: {reason}")

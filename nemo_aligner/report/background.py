"""Keeps the page of a run up to date while it trains."""

import os
import signal
import subprocess
from pathlib import Path

from nemo_aligner.log import log
from nemo_aligner.new_process import python
from nemo_aligner.report.run_files import PAGE


class BackgroundPage:
    """Writes the page in a process of its own, so that training does not wait for it.

    Args:
        run: the run's folder; None: there is to be no page.
    """

    def __init__(self, run: Path | None):
        self._run = run
        self._writer: subprocess.Popen | None = None

    def refresh(self) -> None:
        """Begin to write the page, unless an earlier one is still being written, or there is nothing to show yet."""
        if self._run is None or (self._writer is not None and self._writer.poll() is None):
            return
        if not any((self._run / "rollouts").glob("*.jsonl")):
            return
        self._check()
        program = "from nemo_aligner.report.page import main; main()"
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        self._writer = subprocess.Popen(
            [*python(program), str(self._run)], env=environment, stderr=subprocess.PIPE, text=True
        )

    def finish(self) -> None:
        """Write the page of the whole run, and wait for it."""
        if self._writer is not None:
            self._writer.wait()
        self.refresh()
        self._check()

    def _check(self) -> None:
        """Wait for the writer, if there is one, and tell of its failure, which is none of the training."""
        if self._writer is None:
            return
        _, errors = self._writer.communicate()
        if self._writer.returncode not in (0, -signal.SIGINT):  # Ctrl-C reaches it too, and `finish` follows
            reason = (errors.strip().splitlines() or ["it was killed"])[-1]
            log.warning(f"{self._run / PAGE} is not up to date: {reason}")
        self._writer = None

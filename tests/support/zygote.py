"""Runs of the training script in one folder, each with a log file."""

import sys
from pathlib import Path

from tests.support.launch import SCRIPT, ForkedScript


class Zygote:
    def __init__(self, folder: Path, environment: dict):
        self.folder, self.environment = folder, environment
        self._runs = []

    def start(self, arguments: list[str], log: Path, script: Path = SCRIPT, **environment: str) -> int:
        """Start a run; returns its process id. `script` may be one that runs the training script itself."""
        command = [sys.executable, script, *arguments]
        self._runs.append(ForkedScript(command, self.folder, {**self.environment, **environment}, log))
        return self._runs[-1].pid

    def wait(self) -> int:
        """Exit code of the earliest started run that has not been waited for yet."""
        return self._runs.pop(0).wait()

    def close(self) -> None:
        for run in self._runs:
            run.kill()

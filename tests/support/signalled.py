"""Run the training script, of which one rank gets a signal as a part of a step begins.

SIGNAL_AT="<method of RSTrainer> <step> <signal> <rank>" in the environment says which and when, so that no test has to
be fast enough to send it.
"""

import os
import signal

import torch

import nemo_aligner.compat.quiet_imports  # noqa: F401  as the script itself
from nemo_aligner.algorithms.rs import RSTrainer
from tests.support.launch import SCRIPT


def send(method: str, step: int, signum: int, rank: int) -> None:
    part = getattr(RSTrainer, method)

    def signalled(self, *args):
        if self.step == step and torch.distributed.get_rank() == rank:
            os.kill(os.getpid(), signum)
        return part(self, *args)

    setattr(RSTrainer, method, signalled)


if __name__ == "__main__":
    method, step, name, rank = os.environ["SIGNAL_AT"].split()
    send(method, int(step), getattr(signal, name), int(rank))
    exec(compile(SCRIPT.read_text(), str(SCRIPT), "exec"))

"""A loader's workers ignore SIGTERM, and must still end with the process."""

import subprocess
import sys

import pytest

from tests.support.launch import REPOSITORY

SCRIPT = """
import gc
from omegaconf import OmegaConf
from nemo_aligner.data.nlp.builders import build_dataloader
from nemo_aligner.testing.utils import Utils

Utils.initialize_model_parallel()
cfg = OmegaConf.create({"model": {"seed": 1, "data": {"num_workers": 1}}})
kept, dropped = (build_dataloader(cfg, range(8), 0, mbs=2, gbs=2, use_random_sampler=False) for _ in range(2))
print("first", next(iter(kept)).tolist(), next(iter(dropped)).tolist())
dropped.cycle = dropped
del dropped
gc.collect()
"""


@pytest.mark.exhaustive
def test_a_process_with_workers_exits():
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=REPOSITORY, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0 and "first [0, 1]" in done.stdout, done.stderr

"""The core on megatron-core's newest version, without NeMo; `make test-exhaustive` fetches that version."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.exhaustive

REPOSITORY = Path(__file__).parents[2]
PACKAGES = REPOSITORY / ".megatron"


@pytest.mark.skipif(
    not PACKAGES.is_dir(), reason="megatron-core's newest version is missing: run `make test-exhaustive`"
)
def test_it_samples_and_learns_without_nemo():
    run = subprocess.run(
        [sys.executable, "-W", "ignore", "-m", "tests.support.newest_megatron"], cwd=REPOSITORY,
        env={"PYTHONPATH": f"{PACKAGES}:{REPOSITORY}"}, capture_output=True, text=True,
    )  # fmt: skip
    assert run.returncode == 0, run.stderr
    version, reward_before, reward_after, difference = json.loads(run.stdout.splitlines()[-1])
    assert tuple(map(int, version.split(".")[:2])) > (0, 9)
    assert reward_after >= reward_before + 10 and difference <= 1e-5

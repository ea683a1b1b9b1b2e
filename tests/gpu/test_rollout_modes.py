"""Adaptive sampling, tool episodes and the fallback without Triton, on a GPU."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import conversing
from tests.support.by_need import SlowReward, accepted, all_rollouts, by_need, load, phase_of, prompts
from tests.support.conversing import check_log_probabilities
from tests.support.tiny import load_actor


def test_adaptive_sampling_accepts_the_same_responses_as_sampling_all(tiny_nemo):
    actor = load(tiny_nemo, 1)
    expected, reward = all_rollouts(actor, prompts()), SlowReward()
    assert accepted(by_need(phase_of(actor, reward), prompts())) == accepted(expected)
    assert 12 < len(accepted(expected)) < reward.num_scored < len(expected)


def test_tool_episodes_have_the_log_probabilities_of_transformers(tiny_nemo, tiny_hf):
    actor = load_actor(tiny_nemo, rs={"length_params.max_length": 12}, global_batch_size=4)
    actor.prepare_for_inference()
    check_log_probabilities(lambda *args: conversing.converse(actor, *args), actor, tiny_hf)


@pytest.mark.parametrize("removal", ["sys.modules['triton'] = None", "os.environ['CC'] = 'no-such-compiler'"])
def test_the_actor_works_without_triton_kernels(removal, tmp_path):
    code = f"import os, sys, pytest; {removal}; sys.exit(pytest.main(sys.argv[1:]))"
    command = [
        sys.executable,
        "-c",
        code,
        "--tb=short",
        "-m",
        "not slow",
        Path(__file__).parents[1] / "models/test_rs_actor.py",
    ]
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("MASTER_", "PYTEST_"))}
    result = subprocess.run(command, env={**environment, "TRITON_CACHE_DIR": tmp_path}, capture_output=True, text=True)
    assert result.returncode == 0 and "skipped" not in result.stdout, result.stdout[-3000:]
    assert not any(tmp_path.iterdir())

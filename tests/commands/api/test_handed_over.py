"""The model that a run hands over is the one that its figures describe, in the precision of the original."""

import json
import shutil
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

import nemo_aligner
from tests.support.shortcuts import WITH_REPORT

pytestmark = pytest.mark.slow
PEAK = "def peak(responses, step):\n    return [{0: 5, 1: 9}.get(step[0], 1) + len(x) / 1000 for x in responses]\n"


@pytest.fixture
def train(tiny_hf, tmp_path, monkeypatch, jobs_in_forks):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_hf, "model")
    AutoModelForCausalLM.from_pretrained(tiny_hf).bfloat16().save_pretrained("model")
    Path("mine.py").write_text(PEAK)
    small = {"batch_size": 4, "samples_per_prompt": 2, "max_length": 4, "train_on_truncated": True}
    small |= {"prompts": [{"text": f"fox {n}"} for n in range(40)], "reward": "mine.py:peak"}
    return lambda model, **more: nemo_aligner.train(model, **small, **more)


def test_the_scores_are_those_of_the_best_model_if_the_last_is_worse(train, monkeypatch):
    monkeypatch.setenv(WITH_REPORT, "1")
    run = train("model", run="run", output="export", max_steps=3, settings={"trainer.rs.val_check_interval": 1})
    assert run.scores.loc["reward", "change"] == pytest.approx(4, abs=0.1)
    assert "steps 0 and 1" in run.report.read_text()


def test_merged_adapters_keep_the_precision_of_the_original(train):
    train("model", run="first", lora=True, max_steps=1)
    train("first", run="second", output="export", max_steps=1)
    assert json.loads(Path("export/config.json").read_text())["dtype"] == "bfloat16"

"""Runs that released versions left are gone on with as those versions themselves did; see `runs.py`."""

import json
import runpy
import shutil
import sys
import tarfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from nemo_aligner.convert import nemo_to_hf
from tests.support.commands import command
from tests.support.launch import environment
from tests.support.tiers import NEWEST_RELEASE, slow_except
from tests.support.training_runs import rollouts, scalars
from tests.support.zygote import Zygote

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob("*/runs.tar.xz"))
TRAIN = "examples/nlp/gpt/train_gpt_rs_actor.py"


@pytest.fixture(scope="module", params=slow_except(VERSIONS, NEWEST_RELEASE))
def stored(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    with tarfile.open(HERE / request.param / "runs.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.fixture(scope="module")
def zygote(stored):
    started = Zygote(stored, environment())
    yield started
    started.close()


def go_on(zygote: Zygote, stored: Path, case: str) -> str:
    """Repeat the command with which the run began, with the script and the configuration of then."""
    settings = json.loads((stored / "settings.json").read_text())[case]
    log = stored / f"{case}.log"
    zygote.start([*settings, f"exp_manager.explicit_log_dir={case}"], log, stored / TRAIN)
    assert zygote.wait() == 0, log.read_text()[-3000:]
    return log.read_text()


def losses(folder: Path) -> dict[int, float]:
    parts = [part for part in (folder, *folder.glob("run_*")) if list(part.glob("events*"))]
    return {step: loss for part in parts for step, loss in scalars(part).get("train_optim/loss", [])}


@pytest.mark.parametrize(
    "case",
    slow_except(["in_the_middle", "adapters", "several_rewards", "validation_pending"], "in_the_middle", "adapters"),
)
def test_a_run_goes_on_as_its_own_version_went_on(stored, zygote, case):
    shutil.copytree(stored / case, stored / "before" / case)
    log = go_on(zygote, stored, case)
    ours, theirs = stored / case, stored / "went_on" / case
    splits = ["train", "val"] if case == "validation_pending" else ["train"]  # later validations draw other numbers
    for split in splits:
        found, expected = rollouts(ours, split), rollouts(theirs, split)
        expected = [line for line in expected if split == "train" or line["step"] == 2]
        assert [{key: line.get(key) for key in of} for line, of in zip(found, expected, strict=False)] == expected
        assert split == "val" or len(found) == len(expected)
    assert losses(ours) == pytest.approx(losses(theirs), rel=1e-4) and len(losses(ours)) == 4
    warnings = [line for line in log.splitlines() if "changed settings" in line]
    # the folder has moved, and the archive with it
    assert all(line.count(" (was ") == line.count("restore_from_path=") == 1 for line in warnings), warnings
    before, after = tags(stored / "before" / case), tags(ours)
    assert before <= after, before - after


@pytest.mark.parametrize("case", slow_except(["command", "command_lora"], "command"))
def test_a_run_of_the_train_command_resumes_with_the_same_results(stored, zygote, case):
    if not (stored / "commands.json").exists():
        pytest.skip("no run of the command was stored with this release")
    arguments = [*json.loads((stored / "commands.json").read_text())[case], "--run", case, "trainer.rs.max_steps=4"]
    log = stored / f"{case}.log"
    zygote.start(arguments, log, Path(sys.executable).with_name("megatron-rs"))
    assert zygote.wait() == 0, log.read_text()[-3000:]
    ours, theirs = stored / case, stored / "went_on" / case
    for found, expected in zip(rollouts(ours, "train"), rollouts(theirs, "train"), strict=True):
        assert {key: found[key] for key in expected} == expected
    saved, is_0_8 = ours.with_suffix(".yaml").read_text(), stored.name.startswith("4cc7dc1e")
    assert ("legacy_targets: true" in saved) == (not is_0_8)
    assert ("legacy_reading: true" in saved) == (not is_0_8 and not stored.name.startswith("7082314"))
    assert losses(ours) == pytest.approx(losses(theirs), rel=1e-4) and len(losses(ours)) == 4


def tags(folder: Path) -> set[str]:
    """Names of the metrics."""
    return set(scalars(folder))


def test_a_finished_run_is_loaded_converted_evaluated_and_reported(stored, tmp_path, monkeypatch):
    trained = stored / "finished/checkpoints/megatron_gpt_rs_actor.nemo"
    nemo_to_hf.export(str(trained), str(tmp_path / "exported"), "32", None)
    expected = load_file(stored / "exported/model.safetensors")
    ours = load_file(tmp_path / "exported/model.safetensors")
    assert ours.keys() == expected.keys() and all(torch.equal(ours[name], expected[name]) for name in expected)
    monkeypatch.chdir(stored)
    expected = [line["reward"] for line in rollouts(Path("finished"), "val")]
    assert f"{sum(expected[-2:]) / 2:.2f}"[:4] in command("report", "finished")
    sampling = ["--reward", "rewards.py:length", "--max-length", "4"]
    assert "3 prompts" in command("evaluate", str(trained), "--prompts", "val.jsonl", *sampling)
    before = rollouts(Path("finished"), "train")
    command("score", "finished/rollouts/train_rank0.jsonl", "--reward", "rewards.py:length")
    assert [line["reward"] for line in rollouts(Path("finished"), "train")] == [line["reward"] for line in before]


def test_the_scripts_find_what_they_import(stored):
    scripts = sorted((stored / "examples/nlp/gpt").glob("*.py"))
    assert len(scripts) == 5 and all(callable(runpy.run_path(str(script))["main"]) for script in scripts)

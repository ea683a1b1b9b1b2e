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
from tests.support.tiers import NEWEST_RELEASE, by_tier, slow_except
from tests.support.training_runs import rollouts, scalars
from tests.support.zygote import Zygote

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob("*/runs.tar.xz"))
TRAIN = "examples/nlp/gpt/train_gpt_rs_actor.py"
OF_THE_SCRIPT = [
    f"{version} {case}"
    for version in VERSIONS
    for case in ("in_the_middle", "adapters", "several_rewards", "validation_pending")
]
# The first two releases stored no run of the command.
OF_THE_COMMAND = [
    f"{version} {case}"
    for version in VERSIONS
    if version not in ("5470783", "a7aec6e")
    for case in ("command", "command_lora")
]
RESUMED_IN_CI = [
    "5470783 in_the_middle", "a7aec6e several_rewards", "6c3a2ab validation_pending", "09b351f adapters",
    "8518ac0 in_the_middle", "0a56f50 several_rewards", "7082314 validation_pending", "4cc7dc1e in_the_middle",
    "14232874 several_rewards", "9e0795a7 validation_pending", "56d7baa0 in_the_middle",
    "1432add2 several_rewards", f"{NEWEST_RELEASE} adapters", "e0bc5b83 adapters",
]  # fmt: skip


@pytest.fixture
def stored(name, tmp_path_factory):
    """The runs of the release with which the test's parameter `name` begins."""
    version = name.split()[0]
    folder = tmp_path_factory.mktemp(version)
    with tarfile.open(HERE / version / "runs.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.fixture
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


def test_ci_resumes_a_run_of_every_release():
    assert sorted(name.split()[0] for name in RESUMED_IN_CI) == VERSIONS


@pytest.mark.parametrize("name", by_tier(OF_THE_SCRIPT, quick=[f"{NEWEST_RELEASE} in_the_middle"], slow=RESUMED_IN_CI))
def test_a_run_goes_on_as_its_own_version_went_on(stored, zygote, name):
    case = name.split()[1]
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


@pytest.mark.parametrize(
    "name",
    by_tier(
        OF_THE_COMMAND,
        quick=[f"{NEWEST_RELEASE} command"],
        slow=["6c3a2ab command", "0a56f50 command_lora", "7082314 command", "e0bc5b83 command"],
    ),
)
def test_a_run_of_the_train_command_resumes_with_the_same_results(stored, zygote, name):
    version, case = name.split()
    arguments = [*json.loads((stored / "commands.json").read_text())[case], "--run", case, "trainer.rs.max_steps=4"]
    log = stored / f"{case}.log"
    zygote.start(arguments, log, Path(sys.executable).with_name("megatron-rs"))
    assert zygote.wait() == 0, log.read_text()[-3000:]
    ours, theirs = stored / case, stored / "went_on" / case
    for found, expected in zip(rollouts(ours, "train"), rollouts(theirs, "train"), strict=True):
        assert {key: found[key] for key in expected} == expected
    saved = ours.with_suffix(".yaml").read_text()
    is_before_0_8 = version in ("6c3a2ab", "09b351f", "8518ac0", "0a56f50", "7082314")
    assert ("legacy_targets: true" in saved) == is_before_0_8
    assert ("legacy_reading: true" in saved) == (is_before_0_8 and version != "7082314")
    assert losses(ours) == pytest.approx(losses(theirs), rel=1e-4) and len(losses(ours)) == 4


def tags(folder: Path) -> set[str]:
    """Names of the metrics."""
    return set(scalars(folder))


@pytest.mark.parametrize("name", by_tier(VERSIONS, quick=[NEWEST_RELEASE], slow=["5470783", "8518ac0"]))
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


@pytest.mark.parametrize("name", slow_except(VERSIONS, NEWEST_RELEASE))
def test_the_scripts_find_what_they_import(stored):
    scripts = sorted((stored / "examples/nlp/gpt").glob("*.py"))
    assert len(scripts) == 5 and all(callable(runpy.run_path(str(script))["main"]) for script in scripts)

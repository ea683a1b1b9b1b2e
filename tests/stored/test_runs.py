"""The runs and models of every format version open whole, and continue; see `samples.py`."""

import json
import sys
from pathlib import Path

import pytest
import torch
from omegaconf import OmegaConf
from safetensors.torch import load_file

from nemo_aligner.convert.export import nemo_to_hf
from tests.stored.samples import NEWEST, unpack
from tests.support.commands import command
from tests.support.files import read
from tests.support.launch import REPOSITORY, environment, run_forked
from tests.support.tiers import slow_except
from tests.support.training_runs import rollouts

SCRIPT, COMMAND = REPOSITORY / "examples/nlp/gpt/train_gpt_rs_actor.py", Path(sys.executable).with_name("megatron-rs")
OTHER_RULES = "this run began with version 0.7.0 or earlier"


def finish(program, arguments, folder):
    done = run_forked([sys.executable, program, *arguments], environment(), folder)
    assert done.returncode == 0, (done.stdout + done.stderr)[-3000:]
    return done.stdout + done.stderr


def num_saved_responses(run):
    """Count the responses of the phase in which a run was interrupted."""
    (path,) = run.glob("rollouts/unscored_*")
    if path.suffix == ".journal":
        return sum("response" in event for event in read(path))
    if "responses" in (stored := torch.load(path)):
        return sum(map(len, stored["responses"]))
    return sum(len(batch["response_tokens"]) for batch in stored["rollout_batches"])


def assert_continues(run, finishing):
    """The earlier log stays, the saved responses are not sampled again, and the run ends after four steps."""
    before, count = rollouts(run, "train"), num_saved_responses(run)
    output = finishing()
    logs = output + "".join(path.read_text() for path in run.glob("nemo_log_*"))
    assert "generating new rollouts" not in logs and not list(run.glob("rollouts/unscored_*"))
    assert f"resuming with {count} rollouts" in logs or "all of its rollouts are scored again" in logs
    after = rollouts(run, "train")
    assert after[: len(before)] == before and len({line["step"] for line in after}) == 4
    # The sample has moved, and its archive with it.
    changes = [line for line in logs.splitlines() if "changed settings" in line]
    assert all(line.count(" (was ") == line.count("restore_from_path=") for line in changes), changes
    return output


@pytest.mark.parametrize(
    "case",
    slow_except(
        ["0.2.0 in_the_middle", *(f"{version} adapters" for version in ("0.1.0", "0.5.0", "0.14.0", "0.15.0", NEWEST))],
        "0.1.0 adapters",
    ),
)
def test_a_run_of_the_script_continues(tmp_path, case):
    version, name = case.split()
    folder = unpack(version, tmp_path) / "runs"
    arguments = [*json.loads((folder / "settings.json").read_text())[name], f"exp_manager.explicit_log_dir={name}"]
    output = assert_continues(folder / name, lambda: finish(SCRIPT, arguments, folder))
    assert (OTHER_RULES in output) == (version not in ("0.14.0", "0.15.0", NEWEST))


@pytest.mark.parametrize("version", slow_except(["0.4.0", "0.14.0", "0.15.0", NEWEST], "0.15.0"))
def test_a_run_with_an_environment_continues(tmp_path, version):
    folder = unpack(version, tmp_path) / "jobs"
    arguments = json.loads((folder / "jobs.json").read_text())["train_episodes"]
    output = assert_continues(folder / "episodes", lambda: finish(COMMAND, arguments, folder))
    assert ("scored again" in output) == (version == "0.4.0")
    model = OmegaConf.load(folder / "episodes/.megatron-rs/settings.yaml").model
    assert (model.rs.selection.get("skip_failed") == "binary") == (version == "0.15.0")
    assert model.data.context_columns == (version == NEWEST)


@pytest.mark.slow
def test_a_run_from_python_continues_with_its_call_on_a_later_python(tmp_path):
    folder = unpack("0.14.0", tmp_path) / "python"  # its pickles have the bytecode of Python 3.11
    done = run_forked([sys.executable, COMMAND, "train", "--config", "run.yaml"], environment(), folder)
    assert done.returncode == 2 and "give it from Python again" in " ".join(done.stderr.split())
    before = rollouts(folder / "run", "train")
    assert "continues" in finish(folder / "script.py", [], folder)
    after = rollouts(folder / "run", "train")
    assert after[: len(before)] == before and len({line["step"] for line in after}) == 4


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.3.0", "0.6.0"])
def test_a_finished_run_of_the_command_opens_and_trains_further(tmp_path, version):
    folder = unpack(version, tmp_path) / "runs"
    arguments = [*json.loads((folder / "commands.json").read_text())["command_lora"], "--run", "command_lora"]
    stored = {path: path.read_bytes() for path in folder.glob("command_lora/checkpoints/**/*") if path.is_file()}
    before, settings = rollouts(folder / "command_lora", "train"), (folder / "command_lora.yaml").read_text()
    for _ in range(2):
        assert "nothing is left to train" in finish(COMMAND, [*arguments, "trainer.rs.max_steps=2"], folder)
        assert {path: path.read_bytes() for path in stored} == stored
    assert "continues  after step 2" in finish(COMMAND, [*arguments, "trainer.rs.max_steps=3"], folder)
    assert rollouts(folder / "command_lora", "train")[: len(before)] == before
    # Without a checksum, the YAML file of 0.3.0 may be one that the user has edited.
    assert ((folder / "command_lora.yaml").read_text() == settings) == (version == "0.3.0")
    assert OTHER_RULES not in finish(COMMAND, [*arguments, "trainer.rs.max_steps=3"], folder)


@pytest.mark.parametrize("version", slow_except(["0.1.0", "0.8.0", "0.14.0", "0.15.0", NEWEST], "0.1.0"))
def test_a_finished_run_is_exported_reported_and_evaluated(tmp_path, monkeypatch, version):
    monkeypatch.chdir(unpack(version, tmp_path) / "runs")
    trained = "finished/checkpoints/megatron_gpt_rs_actor.nemo"
    nemo_to_hf.export(trained, "ours", "32", None)
    ours, expected = load_file("ours/model.safetensors"), load_file("exported/model.safetensors")
    assert ours.keys() == expected.keys() and all(torch.equal(ours[name], expected[name]) for name in expected)
    rewards = [line["reward"] for line in rollouts(Path("finished"), "val")]
    assert f"{sum(rewards[-2:]) / 2:.2f}"[:4] in command("report", "finished")
    sampling = ["--reward", "rewards.py:length", "--max-length", "4"]
    assert "3 prompts" in command("evaluate", trained, "--prompts", "val.jsonl", *sampling)
    before = rollouts(Path("finished"), "train")
    log = "finished/rollouts/train_rank0.jsonl"
    command("score", log, "--reward", "rewards.py:length", "--output", log)
    assert [line["reward"] for line in rollouts(Path("finished"), "train")] == [line["reward"] for line in before]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("float32", []),
        ("sharded", ["model.tensor_model_parallel_size=1", "model.rs.val_rollout_micro_batch_size=1"]),
        pytest.param("sharded", [], marks=pytest.mark.exhaustive),
        pytest.param(
            "float32", ["trainer.devices=2", "model.pipeline_model_parallel_size=2"], marks=pytest.mark.exhaustive
        ),
    ],
)
def test_a_run_with_zarr_checkpoints_continues_like_its_twin(tmp_path, name, layout):
    folder = unpack("0.15.0-zarr", tmp_path) / "runs"
    settings = [*json.loads((folder / "settings.json").read_text())[name], *(f"++{each}" for each in layout)]
    weights = []
    for checkpoint_format in ("zarr", "torch_dist"):
        run = folder / f"{name}_{checkpoint_format}"
        archive = run / "checkpoints/megatron_gpt_rs_actor.nemo"
        nemo_to_hf.export(archive, run / "before")
        own = f"++model.dist_ckpt_format={checkpoint_format}", f"exp_manager.explicit_log_dir={run.name}"
        finish(SCRIPT, [*settings, *own], folder)
        nemo_to_hf.export(archive, run / "after")
        weights.append([(run / each / "model.safetensors").read_bytes() for each in ("before", "after")])
        assert len({line["step"] for line in rollouts(run, "train")}) == 4
        assert not list(run.glob("checkpoints/*last/*/.zarray"))
    assert weights[0] == weights[1] and weights[0][0] != weights[0][1]

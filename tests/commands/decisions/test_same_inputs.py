"""Which rows are held out, and whether an input has changed, for a run and for its dry run."""

import json
import shutil
from pathlib import Path

import pytest

from nemo_aligner.common import migration
from tests.support.commands import in_a_process, invoke  # noqa: F401
from tests.support.files import read, write
from tests.support.resolving import request_of

FLAGS = ["--reward", "mine.py:length", "--max-length", 2, "--train-on-truncated", "-n", 2, "--batch-size", 2]
FLAGS += ["trainer.rs.val_greedy=False", "trainer.rs.report=False"]


def rows(count: int) -> list[dict]:
    return [{"text": f"fox {row}"} for row in range(count)]


def held_out(run: str) -> list[dict]:
    return read(f"{run}/rollouts/held_out/validation.jsonl")


@pytest.mark.slow
def test_a_run_and_its_dry_run_recognize_inputs_by_their_content(invoke, tiny_nemo):  # noqa: F811
    shutil.copy(tiny_nemo, "model.nemo")
    write("small.jsonl", rows(10))
    in_a_process("train", "model.nemo", "--prompts", "small.jsonl", *FLAGS, "--max-steps", 1)
    before = held_out("runs/rs")
    Path("moved").mkdir()
    Path("model.nemo").rename("moved/renamed.nemo")
    shutil.copy("small.jsonl", "moved/renamed.jsonl")
    write("other.jsonl", rows(11))
    Path("other.nemo").write_bytes(Path("moved/renamed.nemo").read_bytes() + bytes(512))

    def answer(model, prompts, *flags) -> str:
        command = "train", model, "--prompts", prompts, *FLAGS, *flags
        dry, real = invoke(*command, "--dry-run"), invoke(*command)
        assert dry.exit_code == real.exit_code, dry.output + real.output
        assert dry.exit_code == 0 or dry.output.splitlines()[-1] == real.output.splitlines()[-1]
        return dry.output

    model = "moved/renamed.nemo"
    for prompts in ("small.jsonl", Path("small.jsonl").absolute(), "moved/renamed.jsonl"):
        assert "nothing is left to train" in answer(model, prompts, "--max-steps", 1)
    assert "another dataset" in answer(model, "other.jsonl", "--max-steps", 2)
    assert "another model" in answer("other.nemo", "small.jsonl", "--max-steps", 2)
    assert "would have no effect: --lr" in answer(model, "small.jsonl", "--max-steps", 1, "--lr", 1e-5)
    assert "without --validation" in answer(model, "small.jsonl", "--max-steps", 2, "--validation", "prompts.jsonl")
    write("small.jsonl", rows(100))
    assert "small.jsonl has changed" in answer(model, "small.jsonl", "--max-steps", 1)
    said = answer(model, "small.jsonl", "--max-steps", 2)
    assert "its 2 validation prompts, where a new run has 20" in said and "model.data.held_out=2 to go on" in said
    grown = "train", model, "--prompts", "small.jsonl", *FLAGS, "--max-steps", 2, "model.data.held_out=2"
    assert "98 for training" in invoke(*grown, "--dry-run").output

    said = in_a_process("train", model, "--prompts", "moved/renamed.jsonl", *FLAGS, "--max-steps", 2)
    assert "has changed" not in said and "steps 0 and 2" in said and held_out("runs/rs") == before
    assert {"train.0", "model", "reward.mine.py:length"} < {
        *json.loads(Path("runs/rs/.megatron-rs/inputs.json").read_text())
    }

    command = "train", model, "--prompts", "moved/renamed.jsonl", *FLAGS, "--max-steps", 1
    in_a_process(*command, "--seed", 2, "--run", "second")
    assert held_out("second") == before


def test_saved_sft_settings_take_moved_files_and_still_validate_by_loss(invoke, tiny_nemo):  # noqa: F811
    for name in ("a", "b", "c", "d"):
        write(f"{name}.jsonl", [{"text": f"fox {name}", "response": "dog"}])
    saved = invoke("train", tiny_nemo, "--rollouts", "a.jsonl", "--validation", "b.jsonl", "--dry-run").stdout
    Path("saved.yaml").write_text(saved)
    request = request_of("model", {"config": Path("saved.yaml"), "rollouts": ["c.jsonl"], "validation": ["d.jsonl"]})
    assert request.draft["model.data.validation_impl"] == "rollouts"


def test_a_record_with_phrases_gets_fixed_keys():
    stored = {
        "the file a.jsonl": [[1, 2]],
        "the file b.jsonl": [[3, 4]],
        "the code of math": "Math version 3",
        "the code of the environment's get_reward": "x",
        "the code of the tools": "y",
        "the model class": "Mine",
        "revisions": {"the code of the tools": [["f", "g"]]},
    }
    upgraded = migration.upgraded_inputs(stored, 1, {"train.0": "a.jsonl", "validation.0": "b.jsonl"})
    assert {key: value for key, value in upgraded.items() if value != "before 0.12.0"} == {
        "train.0": [[1, 2]],
        "validation.0": [[3, 4]],
        "reward.math": "Math version 3",
        "reward.environment": "x",
        "tools": "y",
        "model_class": "Mine",
        "revisions": {"tools": [["f", "g"]]},
    }
    assert migration.upgraded_inputs(upgraded, 2, {}) == upgraded

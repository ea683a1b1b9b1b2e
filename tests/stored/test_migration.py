"""The stored forms that no sample has."""

import contextlib
import hashlib
import io
import json
import pickle
import pkgutil
from pathlib import Path

import cloudpickle
import pytest

from nemo_aligner.commands.api.inputs import Inputs
from nemo_aligner.common import migration
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.find_function import Source, digest_of_files

SEES, COLUMN, WEIGHT = "model.rs.reward.sees", "model.data.system_column", "model.rs.environment.reward_weight"
OF_0_14 = {"model.data.legacy_reading": False, "model.data.legacy_targets": False}
OF_0_3 = {"trainer.precision": 32, "model.rs.environment.target": "a.py:B", "model.rs.environment.num_at_once": 8}


@pytest.mark.parametrize(
    ("stored", "key", "expected"),
    [
        ({"model.seed": 1}, COLUMN, False),
        (OF_0_14, COLUMN, None),
        (OF_0_3, WEIGHT, 0),
        (OF_0_3, "model.rs.rounding", "nearest"),
        (OF_0_14 | {"model.rs.rounding": "stochastic"}, "model.rs.rounding", "stochastic"),
        (OF_0_14, "model.data.legacy_reading", None),
        (OF_0_14 | {SEES: "auto_0.5"}, SEES, None),
        (OF_0_14 | {SEES: "full"}, SEES, "full_with_tag"),
    ],
)
def test_the_settings_of_a_checkpoint(stored, key, expected):
    assert migration.upgraded_settings(stored, Path("run/checkpoints/last")).get(key) == expected


@pytest.mark.parametrize(
    ("finding", "view"), [("adds", "full_without_tag"), ("without", "full_without_tag"), ("with", "full_with_tag")]
)
def test_a_run_keeps_the_view_that_its_trial_of_the_opening_tag_found(tmp_path, finding, view):
    (tmp_path / "opening_tag_1.json").write_text(json.dumps({"reward": "mine.py:f", "finding": finding}))
    stored = OF_0_14 | {SEES: "full", "model.rs.reward.target": "mine.py:f"}
    assert migration.upgraded_settings(stored, tmp_path / "checkpoints" / "last")[SEES] == view


def test_the_settings_of_0_15_keep_the_rules_of_that_release():
    stored = {"model.seed": 1, "model.rs.selection.skip_failed": True}
    assert migration.upgraded_settings({"format": 2, **stored}, Path("checkpoint")) == {
        "model.seed": 1,
        "model.rs.selection.skip_failed": "binary",
        "model.data.drop_last": True,
        "model.data.assistant_turns": "last",
        "model.data.context_columns": False,
    }
    assert migration.upgraded_settings({"format": 3, **stored}, Path("checkpoint")) == stored
    with pytest.raises(ConfigError, match="checkpoint has format 4"):
        migration.upgraded_settings({"format": 4}, Path("checkpoint"))


def test_a_config_file_loses_retired_settings_and_says_so_if_one_was_on(monkeypatch):
    monkeypatch.setattr(migration, "warn_once", (warnings := []).append)
    content = {
        "format": 1,
        "trainer": {"rs": {"legacy_exit_codes": True}},
        "model": {"data": {"legacy_reading": None}, "rs": {"rewards": {"a": {"sees": "auto_0.5", "weight": 2}}}},
    }
    migration.upgrade_config(content, Path("a.yaml"))
    assert content == {"trainer": {"rs": {}}, "model": {"data": {}, "rs": {"rewards": {"a": {"weight": 2}}}}}
    assert [each.split()[1] for each in warnings] == [
        "trainer.rs.legacy_exit_codes=True",
        "model.rs.rewards.a.sees=auto_0.5",
    ]


@pytest.mark.parametrize(
    "sign", ["out.partial/job.json", "out/partial/a/job.json", ".scoring-out/rules.json", "out_from_python/a.pickle"]
)
def test_work_of_0_14_gets_the_pickle_and_the_digest_of_that_release(tmp_path, sign):
    def reward(responses):
        return [1] * len(responses)

    def written():
        with contextlib.closing(Inputs(tmp_path / "out", "output")) as inputs:
            return Source("reward", inputs.as_names({"reward": reward})["reward"])

    new, plain = written().content, hashlib.sha256(cloudpickle.dumps(reward)).hexdigest()
    (tmp_path / sign).parent.mkdir(parents=True)
    (tmp_path / sign).write_text('{"format": 1}' if sign.endswith("json") else f"\n0.13.0 {'a' * 64}")
    assert (source := written()).content == new + f"\n0.13.0 {plain}".encode()
    assert digest_of_files(source, reward).startswith(f"{plain}+")


@pytest.mark.parametrize(
    ("module", "name", "today"),
    [
        ("api.jobs", "evaluate", "nemo_aligner:evaluate"),
        ("run.policy", "load_policy", "nemo_aligner:load_policy"),
        ("tensors", "masked_mean", "nemo_aligner.utils.utils:masked_mean"),
        ("rollout", "Rollout.set_text", "nemo_aligner.data.rollout:Rollout.set_text"),
        ("errors", "ConfigError", "nemo_aligner.errors:ConfigError"),
    ],
)
def test_a_pickle_finds_what_it_names_by_a_module_of_0_14(module, name, today):
    pickled = pickle.PROTO + b"\x04" + pickle.GLOBAL + f"nemo_aligner.{module}\n{name}\n".encode() + pickle.STOP
    assert migration.Unpickler(io.BytesIO(pickled)).load() is pkgutil.resolve_name(today)

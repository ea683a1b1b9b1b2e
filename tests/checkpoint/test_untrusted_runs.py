"""A downloaded run executes no code and reads no files outside its folder; see SECURITY.md."""

import dataclasses
import os
import pickle
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.api import CheckpointException

from nemo_aligner.checkpoint.resuming import restoring
from nemo_aligner.checkpoint.to_archive import write_archive
from nemo_aligner.configuration.stored_code import check_stored_setting
from nemo_aligner.errors import ConfigError
from tests.stored.samples import unpack


class MakesMarker:
    def __reduce__(self):
        return os.mkdir, ("marker",)


@pytest.fixture
def checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(folder := unpack("0.2.0", tmp_path) / "runs")
    (found,) = folder.glob("in_the_middle/checkpoints/*-last")
    return found


def assert_rejected(checkpoint):
    with pytest.raises(ConfigError, match="damaged or unsafe"), restoring(checkpoint):
        pytest.fail("the checkpoint would be loaded")
    with pytest.raises(ConfigError, match="damaged or unsafe"):
        write_archive(checkpoint, Path("out.nemo"), "tiny.nemo")
    assert not Path("marker").exists() and not Path("out.nemo").exists()


def redirect(checkpoint, path, is_object):
    """Point one entry of the checkpoint's metadata to a whole file."""
    metadata = pickle.loads((checkpoint / ".metadata").read_bytes())
    index = next(index for index in metadata.storage_data if (index.offset is None) == is_object)
    place = {"relative_path": path, "offset": 0, "length": (checkpoint / path).stat().st_size}
    metadata.storage_data[index] = dataclasses.replace(metadata.storage_data[index], **place)
    (checkpoint / ".metadata").write_bytes(pickle.dumps(metadata))


@pytest.mark.parametrize("name", [".metadata", "common.pt"])
def test_pickles_go_through_the_allow_list(checkpoint, name):
    (checkpoint / name).write_bytes(pickle.dumps(MakesMarker(), protocol=2))
    assert_rejected(checkpoint)


def test_objects_within_shards_go_through_the_allow_list(checkpoint):
    torch.save(MakesMarker(), checkpoint / "object.distcp")
    redirect(checkpoint, "object.distcp", is_object=True)
    assert_rejected(checkpoint)


def test_shards_cannot_lie_outside_the_checkpoint(checkpoint):
    redirect(checkpoint, "../../../train.jsonl", is_object=False)
    assert_rejected(checkpoint)


@pytest.mark.parametrize(
    ("error", "kind"),
    [(TypeError(), TypeError), (KeyError(), KeyError), (CheckpointException("", {0: (TypeError(), None)}), TypeError)],
)
def test_an_internal_error_is_not_reported_as_damage(checkpoint, error, kind):
    with pytest.raises(kind), restoring(checkpoint):
        raise error


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("model.rs.reward.target", "os.mkdir"),
        ("model.rs.rewards.first.target", "run/reward.py:score"),
        ("model.rs.environment.tools", ["tools.py:add", "/elsewhere/tools.py:add"]),
        ("model.rs.environment", {"target": "package.Shop"}),
        ("model.rs.environment", "${model.data.columns}"),
        ("model.optim._target_", "os.mkdir"),
        ("model.tokenizer.library", "tabular"),
    ],
)
def test_stored_settings_cannot_name_code(key, value):
    with pytest.raises(ConfigError, match="pass this setting in the command"):
        check_stored_setting(key, value, Path("run/checkpoints/last"))


def test_a_file_in_the_working_directory_is_trusted_outside_the_run():
    check_stored_setting("model.rs.reward.target", "reward.py:score", Path("run/checkpoints/last"))
    with pytest.raises(ConfigError):
        check_stored_setting("model.rs.reward.target", "reward.py:score", Path("checkpoints/last"))

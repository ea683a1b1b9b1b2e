"""Gradients and weights that are not finite never replace good ones, and `save_to` needs only the model in memory."""

import shutil
from pathlib import Path

import pytest
import torch

from nemo_aligner import load_policy
from nemo_aligner.compat.nemo import archive_writer
from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.errors import NotFinite
from nemo_aligner.models.nlp.gpt import saving
from tests.support.habits import (
    MATRIX,
    backward,
    changed_since,
    optimizer_of,
    tiny,
    update,
    weights_of,
    with_each_optimizer,
)


def spoiled_update(policy, optimizer, value=torch.nan):
    optimizer.zero_grad()
    backward(policy)
    policy.get_parameter(MATRIX).grad[0, 0] = value
    optimizer.step()


@with_each_optimizer
def test_a_gradient_that_is_not_finite_leaves_no_trace(precision, optimizer_name, log_lines):
    policy, plain = (tiny(precision=precision, optimizer_name=optimizer_name) for _ in range(2))
    optimizer = optimizer_of(policy, optimizer_name)
    plain_optimizer = optimizer_of(plain, optimizer_name)
    for value in (torch.nan, torch.inf):
        spoiled_update(policy, optimizer, value)
        update(policy, optimizer)
        update(plain, plain_optimizer)
    assert not changed_since(weights_of(plain), policy)
    assert ["this optimizer step is skipped" in line for line in log_lines] == [True, True]


def test_five_skipped_steps_in_a_row_are_an_error():
    policy = tiny()
    second = torch.optim.SGD([policy.get_parameter(MATRIX)])
    for _ in range(4):
        spoiled_update(policy, policy.get_optimizer())
        second.step()
    with pytest.raises(FloatingPointError, match="in 5 steps in a row"):
        spoiled_update(policy, policy.get_optimizer())


def test_nan_weights_are_neither_saved_nor_exported(tmp_path, monkeypatch):
    policy = tiny()
    policy.save_to(archive := tmp_path / "model.nemo")
    good = archive.read_bytes()
    policy.get_parameter(MATRIX).data[3, 5] = torch.nan
    with pytest.raises(NotFinite, match=r"linear_fc2\.weight has NaN or infinite weights"):
        policy.save_to(archive)
    assert archive.read_bytes() == good

    monkeypatch.setattr(saving, "check_finite", lambda parameters: None)  # as an earlier release saved
    policy.save_to(archive)
    with pytest.raises(NotFinite, match=r"down_proj\.weight has NaN weights"):
        export(archive, tmp_path / "exported")
    assert list(tmp_path.iterdir()) == [archive]


def test_save_to_does_not_read_the_source_archive(tmp_path, tiny_nemo):
    tiny().save_to(source := tmp_path / "source.nemo")
    policy = load_policy(source)
    source.unlink()
    policy.save_to(tmp_path / "first.nemo")
    shutil.copy(tiny_nemo, source)  # its tokenizer has no chat template
    policy.save_to(tmp_path / "second.nemo")
    for name in ("first.nemo", "second.nemo"):
        restored = load_policy(tmp_path / name)
        assert restored.tokenizer.tokenizer.chat_template == policy.tokenizer.tokenizer.chat_template is not None


def test_an_interrupted_save_leaves_nothing_behind(tmp_path, monkeypatch):
    def interrupt(filename, source_dir):
        Path(filename).write_bytes(b"half")
        raise KeyboardInterrupt

    policy = tiny()
    monkeypatch.setattr(archive_writer, "_move_into_archive", interrupt)
    with pytest.raises(KeyboardInterrupt):
        policy.save_to(tmp_path / "model.nemo")
    assert not list(tmp_path.iterdir())

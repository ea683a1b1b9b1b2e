"""What a run of a released version has trained, given as a model: its folder, or any of its checkpoints."""

import os
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from nemo_aligner.checkpoint.resuming import extract_value_from_ckpt
from nemo_aligner.checkpoint.to_archive import write_archive
from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.loading import trained
from nemo_aligner.run.loading.pretrained import archive_for_run, as_archive
from tests.stored.samples import NEWEST, unpack
from tests.support.tiers import exhaustive_except


@pytest.fixture(params=exhaustive_except(["0.1.0", NEWEST], NEWEST))
def runs(request, tmp_path, monkeypatch):
    """The working directory, with stored runs. Their model was in another place when they began."""
    monkeypatch.chdir(folder := unpack(request.param, tmp_path) / "runs")
    for run in ("finished", "adapters"):
        Path(f"{run}_pretrained").mkdir()
        Path(f"{run}_pretrained/tiny.nemo").hardlink_to("tiny.nemo")
    return folder


@pytest.fixture
def notes(monkeypatch):
    lines = []
    monkeypatch.setattr(trained, "note", lines.append)
    return lines


def weights_of(model: Path) -> dict[str, torch.Tensor]:
    with as_archive(model) as archive:
        nemo_to_hf.export(archive, "out")
    weights = load_file("out/model.safetensors")
    shutil.rmtree("out")
    return weights


def are_equal(ours: dict[str, torch.Tensor], theirs: dict[str, torch.Tensor]) -> bool:
    return ours.keys() == theirs.keys() and all(torch.equal(ours[name], theirs[name]) for name in ours)


def test_a_run_stands_for_its_best_model_and_each_checkpoint_for_its_own(runs, notes):
    best, last = sorted(Path("finished/checkpoints").glob("*=*"))
    of_best, of_last = weights_of(best), weights_of(last)
    assert are_equal(of_last, load_file("exported/model.safetensors")) and notes == []
    assert are_equal(weights_of(Path("finished")), of_best)
    step = extract_value_from_ckpt("step", best)
    assert notes == [f"model      finished: its best checkpoint in validation, from step {step}"]
    assert are_equal(of_best, of_last) == (step == 4)
    shutil.rmtree(best)
    assert are_equal(weights_of(Path("finished")), of_last)
    shutil.rmtree(last)
    assert (
        are_equal(weights_of(Path("finished")), of_last) and "last checkpoint, megatron_gpt_rs_actor.nemo" in notes[-1]
    )
    Path("finished/checkpoints/megatron_gpt_rs_actor.nemo").unlink()
    with pytest.raises(ConfigError, match="this run has not saved a model yet"):
        weights_of(Path("finished"))


@pytest.mark.slow
def test_adapters_are_merged_into_the_model_that_they_were_trained_for(runs, notes):
    """The reference adds up the products in double precision, from the checkpoint that torch itself reads."""
    checkpoint = max(Path("adapters/checkpoints").glob("*=*"))  # the last one
    before, after = weights_of(Path("tiny.nemo")), weights_of(Path("adapters"))
    dcp_to_torch_save(checkpoint, "whole.pt")
    stored = torch.load("whole.pt", weights_only=False)
    for layer in range(2):
        prefix = f"model.decoder.layers.{layer}.self_attention.adapter_layer.lora_kqv_adapter"
        down, up = (stored[f"{prefix}.linear_{end}.weight"].double() for end in ("in", "out"))
        names = [f"model.layers.{layer}.self_attn.{kind}_proj.weight" for kind in "qkv"]
        change = torch.cat([after[name] - before[name] for name in names]).double()
        torch.testing.assert_close(change, up @ down, atol=1e-6, rtol=0)  # alpha is the dimension; float32 weights


def test_a_run_goes_on_with_the_model_that_another_run_had_when_it_began(runs, notes):
    kept = archive_for_run("finished", Path("next"))
    written = kept.stat()
    shutil.rmtree(min(Path("finished/checkpoints").glob("*=*")))
    Path("next/checkpoints").mkdir(parents=True)
    assert archive_for_run("finished", Path("next")) == kept and kept.stat() == written
    shutil.rmtree("next")
    assert archive_for_run("finished", Path("next")) == kept and kept.stat().st_mtime_ns > written.st_mtime_ns


def test_the_final_archive_stands_in_for_the_checkpoint_that_it_was_made_from(runs):
    checkpoint = next(Path("finished/checkpoints").glob("*[0-9]"))
    archive = checkpoint.with_name("finished.nemo")
    write_archive(checkpoint, archive, like=trained.beginning_of(checkpoint))
    with trained.base_and_adapters(checkpoint) as found:
        assert found == (archive, None)
    os.utime(archive, (0, 0))  # as if the run had saved since
    with trained.base_and_adapters(checkpoint) as (converted, _):
        assert converted != archive and are_equal(weights_of(converted), weights_of(archive))


def test_only_adapters_need_the_model_that_their_run_began_with(runs):
    last = next(Path("finished/checkpoints").glob("*-last"))
    expected = weights_of(last)
    for run in ("finished", "adapters"):
        shutil.rmtree(f"{run}_pretrained")
    assert are_equal(weights_of(last), expected)
    with pytest.raises(ConfigError, match=r"needs /.*/tiny.nemo, its base model.* at .*/adapters_pretrained"):
        weights_of(next(Path("adapters/checkpoints").glob("*-last")))

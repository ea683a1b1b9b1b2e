"""`convert` publishes on a mounted bucket, and knows its own archive."""

import errno
import os
import shutil

import pytest
import torch
from transformers import AutoModelForCausalLM
from typer.testing import CliRunner

from nemo_aligner.commands.main import app
from nemo_aligner.convert.output_folder import appearing_at
from tests.support.renames import wrap_renames


def convert(*arguments) -> int:
    return CliRunner().invoke(app, ["convert", *map(str, arguments)], catch_exceptions=False).exit_code


@pytest.fixture(params=[errno.ENOSYS, errno.EPERM, errno.EXDEV])
def bucket(request, monkeypatch):
    def refusing_folders(rename):
        def call(source, target, **options):
            if os.path.isdir(source):
                raise OSError(request.param, os.strerror(request.param))
            return rename(source, target, **options)

        return call

    def link(*_, **__):
        raise OSError(errno.EPERM, "no hard links")

    wrap_renames(monkeypatch, refusing_folders)
    monkeypatch.setattr(os, "link", link)


@pytest.mark.usefixtures("bucket")
def test_an_export_to_a_bucket(tiny_nemo, tiny_hf, tmp_path):
    assert convert(tiny_nemo, tmp_path / "out") == 0 and os.listdir(tmp_path) == ["out"]
    found, expected = (AutoModelForCausalLM.from_pretrained(x).state_dict() for x in (tmp_path / "out", tiny_hf))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.usefixtures("bucket")
def test_a_folder_that_has_appeared_in_a_bucket_is_kept(tmp_path):
    with pytest.raises(FileExistsError), appearing_at(tmp_path / "out") as folder:
        (folder / "config.json").write_text("ours")
        (tmp_path / "out").mkdir()
        (tmp_path / "out/config.json").write_text("theirs")
    assert (tmp_path / "out/config.json").read_text() == "theirs"


@pytest.mark.parametrize(("change", "code"), [(None, 0), ("weights", 2), ("template", 2)])
def test_an_archive_that_names_no_source_is_replaced_only_by_the_same_model(
    tiny_hf, tmp_path, monkeypatch, change, code
):
    archive, source = tmp_path / "model.nemo", shutil.copytree(tiny_hf, tmp_path / "source")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("nemo_aligner.convert.hf_to_nemo.origin_of", lambda _: None)
        assert convert(source, archive) == 0
    if change == "weights":
        other = AutoModelForCausalLM.from_pretrained(tiny_hf)
        torch.nn.init.zeros_(other.model.norm.weight)
        other.save_pretrained(source)
    if change == "template":
        (source / "chat_template.jinja").write_text("{{ messages[0].content }}")
    before = archive.read_bytes()
    assert convert(source, archive) == code and (archive.read_bytes() == before) == (code == 2)


def test_the_archive_of_another_source_is_kept(tiny_hf, tmp_path):
    assert convert(tiny_hf, tmp_path / "model.nemo") == 0
    assert convert(shutil.copytree(tiny_hf, tmp_path / "copy"), tmp_path / "model.nemo") == 2

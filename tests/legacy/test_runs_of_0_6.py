"""A run that 0.6.0 began keeps the form of its export, and the texts that its flags stood for."""

import pytest
from omegaconf import OmegaConf

from nemo_aligner.configuration import continuing
from nemo_aligner.configuration.draft import Draft, Origin
from nemo_aligner.configuration.legacy_settings import LEGACY_READING
from nemo_aligner.literal_text import protected, unprotected
from nemo_aligner.storage.run_folder import RunFolder

KEY = "model.data.system_prompt"


def start(run, settings):
    with RunFolder(run, None) as folder:
        folder.note_checkpoint(settings)
        folder.begin("trainer: {}\n", {}, step=0)
        return folder.export_options.all_stop_strings


def test_only_its_exports_have_all_stop_strings(tmp_path):
    assert start(tmp_path / "of_0_6", {"model.seed": 1})
    assert start(tmp_path / "of_0_6", {LEGACY_READING: True})  # after this version has written a checkpoint
    assert not start(tmp_path / "extended_by_0_7", {LEGACY_READING: True})
    assert not start(tmp_path / "new", None)


@pytest.mark.parametrize(
    ("given", "stored", "is_legacy", "expected"),
    [
        ("${oc.env:SYSTEM}", "Be brief.", True, "Be brief."),
        ("Be ${oc.env:HOW}, ${oc.env:WHO}.", "Be brief, Ana.", True, "Be brief, Ana."),
        ("Write \\${x}.", "Write ${x}.", True, "Write ${x}."),
        ("Write ${x}.", "Be brief.", True, "Write ${x}."),
        ("Be kind.", "Be brief.", True, "Be kind."),
        ("${x}", "Be brief.", False, "${x}"),
    ],
)
def test_an_interpolated_flag_keeps_its_text(given, stored, is_legacy, expected, monkeypatch, tmp_path):
    settings = {KEY: stored, "trainer.precision": 32, **({} if is_legacy else {LEGACY_READING: False})}
    monkeypatch.setattr(continuing, "checkpoint_to_resume", lambda _: tmp_path)
    monkeypatch.setattr(continuing, "read_run_state", lambda _: {"settings": settings})
    monkeypatch.setattr(continuing, "resumed_rules", lambda *_: {})
    draft = Draft(OmegaConf.create({"trainer": {"precision": 32}}))
    draft.set(KEY, protected(given), Origin.COMMAND_LINE)
    continuing.resume(draft)
    assert unprotected(draft[KEY]) == expected

"""Help, logs and progress lines as a new user sees them."""

import logging
import re

import pytest
import typer.main
from pytorch_lightning import Trainer
from typer.testing import CliRunner

import nemo_aligner.compat.quiet_imports  # noqa: F401
from nemo_aligner import compat
from nemo_aligner.commands.main import app
from nemo_aligner.sampling import first_estimate


@pytest.mark.parametrize("command", ["", *typer.main.get_command(app).commands])
def test_help_shows_no_python_types(command):
    result = CliRunner().invoke(app, [*command.split(), "--help"])
    assert result.exit_code == 0 and not re.findall(r"<\w[^<>]*>", result.output)


def test_lightning_prints_no_advertisement(monkeypatch):
    import nemo.collections.nlp  # noqa: F401

    compat.apply()
    logger, shown = logging.getLogger("pytorch_lightning.utilities.rank_zero"), []
    monkeypatch.setattr(logger, "callHandlers", lambda record: shown.append(record.getMessage()))
    monkeypatch.setattr(logger, "isEnabledFor", lambda level: True)
    Trainer(accelerator="cpu", logger=False)
    assert shown and not any("Tip" in line for line in shown)


def test_a_slow_first_step_gets_one_estimate(monkeypatch):
    clock, notes = iter([0, 100, 110, 120, 130]), []
    monkeypatch.setattr(first_estimate, "time", type("Clock", (), {"monotonic": lambda: next(clock)}))
    monkeypatch.setattr(first_estimate, "note", notes.append)
    estimate = first_estimate.FirstEstimate(max_tokens=360_000, with_retries=1_800_000)
    for is_first_step in (True, True, False, False, False):
        estimate.observe(500, is_first_step)
    assert len(notes) == 1 and notes[0].startswith("estimate   2.0 h of sampling at 50 tokens/s")
    assert notes[0].endswith("h with all its retries") and " 10" in notes[0]

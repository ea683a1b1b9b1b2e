"""The documentation is true: its messages and settings exist, and its pages link to each other."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def test_the_first_run_shows_the_command_of_the_quickstart():
    make = (
        "make",
        "--dry-run",
        "--no-print-directory",
        "--assume-old=.venv/.installed",
        "quickstart",
        "RUN=runs/quickstart",
        "VENV=.venv",  # make would inherit another one from `make test-all`
    )
    command = subprocess.run(make, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout
    assert command.removeprefix(".venv/bin/") in (REPOSITORY / "docs/first_run.md").read_text(encoding="utf-8")


def test_the_pages_fit_together(tmp_path):
    """A link to nowhere, or a page that is not in the menu, is an error."""
    command = "mkdocs", "build", "--strict", "--quiet", "--site-dir", tmp_path
    subprocess.run([sys.executable, "-m", *command], cwd=REPOSITORY, check=True)


def test_the_list_of_settings_is_todays():
    program = runpy.run_path(str(REPOSITORY / "docs/settings_table.py"))
    undescribed = [setting.key for setting in program["settings"]() if not (setting.words or setting.section)]
    assert undescribed == [], "describe these settings"
    assert program["PAGE"].read_text(encoding="utf-8") == program["page"](), "run `make settings`"
    assert program["CONFIGURATION"].read_text(encoding="utf-8") == program["configuration"](), "run `make settings`"


def test_the_list_of_flags_is_up_to_date():
    program = runpy.run_path(str(REPOSITORY / "docs/flags_table.py"))
    assert program["PAGE"].read_text(encoding="utf-8") == program["page"](), "run `make settings`"


def test_the_messages_are_those_of_the_library():
    source = "".join(path.read_text() for path in (REPOSITORY / "nemo_aligner").rglob("*.py"))
    source = re.sub(r'"\n\s*f?"', "", source)  # literals that continue in the next line
    messages = re.findall(r"\*\*`(.+)`\*\*", (REPOSITORY / "docs/troubleshooting.md").read_text())
    assert len(messages) > 10
    missing = [part for message in messages for part in message.split("…") if part not in source]
    assert missing == []

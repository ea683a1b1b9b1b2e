"""The documentation is true: its messages and settings exist, and its pages link to each other."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

from omegaconf import OmegaConf

from docs.settings_table import settings, shown_settings
from docs.train_settings import CHOSEN_BY_TRAIN, NOT_FOR_TRAIN, SET_BY_FLAGS
from nemo_aligner.common.settings import leaves
from tests.support.commands import DATA, dry_run, invoke  # noqa: F401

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
    assert command.removeprefix(".venv/bin/") in (REPOSITORY / "docs/guides/first_run.md").read_text(encoding="utf-8")


def test_the_pages_fit_together(tmp_path):
    """A link to nowhere, or a page that is not in the menu, is an error."""
    command = "mkdocs", "build", "--strict", "--quiet", "--site-dir", tmp_path
    subprocess.run([sys.executable, "-m", *command], cwd=REPOSITORY, check=True)


def test_a_guide_has_at_most_600_words():
    words = {page.name: len(page.read_text(encoding="utf-8").split()) for page in REPOSITORY.glob("docs/guides/*.md")}
    assert words and {name: count for name, count in words.items() if count > 600} == {}


def test_links_from_outside_the_manual_lead_to_a_heading():
    """mkdocs checks only the links within docs/."""
    broken = []
    for page in [*REPOSITORY.glob("*.md"), *REPOSITORY.glob("benchmarks/*.md"), *REPOSITORY.glob("examples/**/*.md")]:
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text(encoding="utf-8")):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors_of(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert broken == []


def anchors_of(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(encoding="utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]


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


def test_the_settings_page_has_the_defaults_of_train(dry_run, tiny_nemo):  # noqa: F811
    resolved, _ = dry_run(tiny_nemo, *DATA)
    literal = [setting for setting in shown_settings() if setting.key not in CHOSEN_BY_TRAIN]
    values = dict(leaves(OmegaConf.to_container(resolved)))
    assert len(literal) > 50
    assert [setting.key for setting in literal if values.get(setting.key, setting.value) != setting.value] == []
    assert {*CHOSEN_BY_TRAIN, *NOT_FOR_TRAIN, *SET_BY_FLAGS} <= {setting.key for setting in settings()}


def test_the_manual_stays_short():
    pages = [*REPOSITORY.glob("*.md"), *REPOSITORY.glob("docs/**/*.md"), *REPOSITORY.glob("benchmarks/*.md")]
    words = {str(page.relative_to(REPOSITORY)): len(page.read_text(encoding="utf-8").split()) for page in pages}
    assert words["README.md"] < 900
    assert sum(words.values()) - words["DEVELOPING.md"] < 50_000

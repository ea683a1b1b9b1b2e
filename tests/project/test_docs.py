"""The documentation is true: its commands run as they stand, its messages exist, and its pages link to each other."""

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[2]
BLOCK = re.compile(r"(?:<!-- (?P<mark>[^>]*) -->\n)?```(?P<language>bash|python)\n(?P<code>.*?)```\n", re.DOTALL)
SLOW = "slow"  # from there to the end of the page, run by `make test-docs` alone


def script_of(page: Path, with_slow: bool) -> str:
    """All that a reader of the page would type; Python that follows on Python goes into the same session."""
    script, end = "", "END OF PYTHON\n"
    for block in BLOCK.finditer(page.read_text(encoding="utf-8")):
        if (block["mark"] or "").startswith("not run:"):
            continue
        if block["mark"] == SLOW and not with_slow:
            break
        code = block["code"]
        if block["language"] == "bash":
            script += code
        elif script.endswith(end):
            script = script.removesuffix(end) + code + end
        else:
            script += f"python - <<'{end.strip()}'\n{code}{end}"
    return script


PAGES = [path for path in sorted((REPOSITORY / "docs").rglob("*.md")) if script_of(path, with_slow=True)]
PAGES.append(REPOSITORY / "README.md")


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_commands_of_a_page_run(page, tmp_path, request):
    script = script_of(page, request.config.option.slow_docs)
    if not script:
        pytest.skip("its commands take minutes: make test-docs runs them")
    if "HuggingFaceTB/" in script:
        request.getfixturevalue("smollm2")
    for name in ("configs", "examples", "models", "Makefile", ".venv", "requirements.lock", "pyproject.toml"):
        (tmp_path / name).symlink_to(REPOSITORY / name)
    programs = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = {**os.environ, "PATH": programs, "PYTHONWARNINGS": "ignore"}
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, check=True)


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


def test_the_messages_are_those_of_the_library():
    source = "".join(path.read_text() for path in (REPOSITORY / "nemo_aligner").rglob("*.py"))
    source = re.sub(r'"\n\s*f?"', "", source)  # literals that continue in the next line
    messages = re.findall(r"\*\*`(.+)`\*\*", (REPOSITORY / "docs/troubleshooting.md").read_text())
    assert len(messages) > 10
    missing = [part for message in messages for part in message.split("…") if part not in source]
    assert missing == []

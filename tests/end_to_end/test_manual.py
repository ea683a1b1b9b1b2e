"""The commands of the manual and the README run as a reader would type them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launch import SECOND_DEVICE, environment
from tests.support.manual import script_of, shorten_examples, tiny
from tests.support.ports import free_port
from tests.support.shell import run_with_forks
from tests.support.stand_ins import save_stand_ins
from tests.support.tiers import exhaustive_except

REPOSITORY = Path(__file__).parents[2]


def lay_out_clone(folder: Path, is_tiny: bool) -> None:
    for name in ("configs", ".venv", "requirements.lock", "pyproject.toml"):
        (folder / name).symlink_to(REPOSITORY / name)
    shutil.copy(REPOSITORY / "Makefile", folder)
    shutil.copytree(REPOSITORY / "examples", folder / "examples")
    if is_tiny:
        (folder / "Makefile").write_text(tiny((folder / "Makefile").read_text()))
        shorten_examples(folder)


def name_of(page: Path) -> str:
    return str(page.relative_to(REPOSITORY).with_suffix("")).removeprefix("docs/")


PAGES = [path for path in sorted((REPOSITORY / "docs").rglob("*.md")) if script_of(path)] + [REPOSITORY / "README.md"]
# These pages need a server, or train as a page in CI does. Your own task runs in CI before the export.
EXHAUSTIVE = "agent code distillation extraction function_calling math parallelism reward_model serving your_task"
IN_CI = [page for page in PAGES if page.stem not in EXHAUSTIVE.split()]


@pytest.fixture(scope="module")
def stand_ins(smollm2, tmp_path_factory):
    return list(save_stand_ins(tmp_path_factory.mktemp("stand_ins")).iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("page", exhaustive_except(PAGES, *IN_CI), ids=name_of)
def test_the_commands_of_a_page_run(page, smollm2, tmp_path, request):
    is_tiny = not request.config.option.slow_docs
    port = str(free_port())
    script = re.sub("8000|11434", port, script_of(page))
    if "micromamba" in script and not shutil.which("micromamba"):
        pytest.skip("needs micromamba")
    lay_out_clone(tmp_path, is_tiny)
    has_stand_ins = is_tiny and "make quickstart" not in script
    for folder in request.getfixturevalue("stand_ins") if has_stand_ins else [REPOSITORY / "models"]:
        (tmp_path / folder.name).symlink_to(folder)
    programs = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    variables = {"PATH": programs, "PYTHONWARNINGS": "ignore"}
    variables |= {"OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_MODELS": str(tmp_path / "blobs"), "OLLAMA_NO_CLOUD": "1"}
    if is_tiny and page.stem in ("model_class", "nemo_interface", "own_loop", "own_loss"):
        variables["PYTEST_PLUGINS"] = SECOND_DEVICE
    stop_servers = "trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n"
    if is_tiny:
        run_with_forks(stop_servers + tiny(script), tmp_path, {**environment(), **variables})
    else:
        subprocess.run(["bash", "-ec", stop_servers + script], cwd=tmp_path, env=os.environ | variables, check=True)
    runs = [folder.parent for folder in tmp_path.glob("runs/*/checkpoints")]
    assert runs or "--run " not in script
    assert [run for run in runs if not list(run.glob("checkpoints/*.nemo"))] == []
    shutil.rmtree(tmp_path / "runs", ignore_errors=True)  # a run takes 2 GB

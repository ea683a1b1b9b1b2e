"""The package as `pip install .` installs it works in an empty folder, and in the clone."""

import json
import os
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.manual import script_of, shorten_examples, tiny
from tests.support.stand_ins import save_stand_ins

REPOSITORY = Path(__file__).parents[2]
# All in one process, as imports take longest. Training comes last, because it ends its process.
PROGRAM = """
import sys
from pathlib import Path

import pytest
import nemo_aligner
from nemo_aligner.commands.main import app
assert Path(nemo_aligner.__file__).is_relative_to(sys.argv[1]), nemo_aligner.__file__
prompts = ["--prompts", "prompts.jsonl"]
few = ["--max-length", "4"]
for command in (
    ["doctor"],
    ["convert", sys.argv[2], "model.nemo"],
    ["convert", "model.nemo", "back"],
    ["generate", "model.nemo", *prompts, *few, "--output", "responses.jsonl"],
    ["score", "responses.jsonl", "--reward", "nemo_aligner.rewards.graders.texts.ExactMatch"],
    ["evaluate", "model.nemo", *prompts, *few, "--reward", "rewards.py:length"],
    ["train", "model.nemo", *prompts, "--reward", "rewards.py:length", "--run", "run", "--output", "trained",
     "--train-on-truncated",
     "trainer.rs.max_steps=1", "model.rs.num_rollouts_per_prompt=2", "model.rs.length_params.max_length=4"],
):
    print(command, flush=True)
    app(command, standalone_mode=False)
"""


@pytest.fixture(scope="module")
def clone(tmp_path_factory):
    clone = tmp_path_factory.mktemp("clone")
    for name in ("nemo_aligner", "examples", "configs"):
        shutil.copytree(REPOSITORY / name, clone / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(REPOSITORY / name, clone)
    return clone


@pytest.fixture(scope="module")
def installed(clone, tmp_path_factory):
    """The folder into which `pip install .` has put the package and its command, beside this Python's dependencies."""
    target = tmp_path_factory.mktemp("installed")
    install = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-build-isolation", "--target", target]
    subprocess.run([*install, "."], cwd=clone, check=True)
    return target


@pytest.mark.slow
def test_a_guide_with_a_built_in_grader_runs_in_the_clone(clone, installed, smollm2):
    """There, the package's sources are in the working directory, and are not what Python imports."""
    shorten_examples(clone)
    for folder in save_stand_ins(clone.with_name("stand_ins_of_clone")).iterdir():
        (clone / folder.name).symlink_to(folder)
    script = tiny(script_of(REPOSITORY / "docs/guides/math.md"))
    assert "--reward math" in script
    variables = {"PYTHONPATH": str(installed), "PATH": f"{installed / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run(["bash", "-ec", script], cwd=clone, env=os.environ | variables, check=True)
    assert list(clone.glob("runs/*/checkpoints/*.nemo"))


@pytest.mark.slow
def test_every_command_works_without_the_repository(tiny_hf, installed, tmp_path):
    folder = tmp_path
    records = [{"text": f"the quick brown fox {number}", "answer": "x"} for number in range(5)]
    (folder / "prompts.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    (folder / "rewards.py").write_text("def length(responses):\n    return [len(text) / 10 for text in responses]\n")
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, installed, tiny_hf], cwd=folder, capture_output=True, text=True,
        env={**os.environ, "PYTHONPATH": str(installed), "PYTHONWARNINGS": "ignore"},
    )  # fmt: skip
    assert process.returncode == 0, process.stdout + process.stderr
    assert (folder / "trained/config.json").exists() and (folder / "run/report.html").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("python", ["3.12", "3.15"])
def test_uv_resolves_the_wheel_without_the_lock_and_without_compiling(clone, tmp_path, python):
    installer = runpy.run_path(str(REPOSITORY / "scripts/install.py"))
    pip_config = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    variables = {**installer["uv_variables"](pip_config), **os.environ}
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=clone, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    assert "nemo_aligner/py.typed" in zipfile.ZipFile(wheel).namelist()
    resolve = [sys.executable, "-m", "uv", "pip", "compile", "-", "--no-header", "--python-version", python]
    pure_sources = [f"--no-binary={name}" for name in ("antlr4-python3-runtime", "langdetect", "wget")]
    as_users_do, from_wheels = (
        subprocess.check_output([*resolve, *flags], input=str(wheel), cwd=tmp_path, env=variables, text=True)
        for flags in ([], ["--only-binary=:all:", *pure_sources])
    )
    assert as_users_do == from_wheels

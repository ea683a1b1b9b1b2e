"""The built wheel, from an empty folder: nothing that the commands need is left behind in the repository."""

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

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
     "trainer.rs.max_steps=1", "model.rs.num_rollouts_per_prompt=2", "model.rs.length_params.max_length=4"],
):
    print(command, flush=True)
    app(command, standalone_mode=False)
"""


@pytest.mark.slow
def test_every_command_works_without_the_repository(tiny_hf, tmp_path):
    source = tmp_path / "source"
    shutil.copytree(REPOSITORY / "nemo_aligner", source / "nemo_aligner", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(REPOSITORY / name, source)
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", tmp_path, source]
    subprocess.run(build, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    installed, folder = tmp_path / "installed", tmp_path / "empty"
    zipfile.ZipFile(wheel).extractall(installed)
    folder.mkdir()
    records = [{"text": f"the quick brown fox {number}", "answer": "x"} for number in range(5)]
    (folder / "prompts.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    (folder / "rewards.py").write_text("def length(responses):\n    return [len(text) / 10 for text in responses]\n")
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, installed, tiny_hf], cwd=folder, capture_output=True, text=True,
        env={**os.environ, "PYTHONPATH": str(installed), "PYTHONWARNINGS": "ignore"},
    )  # fmt: skip
    assert process.returncode == 0, process.stdout + process.stderr
    assert (folder / "trained/config.json").exists() and (folder / "run/report.html").exists()

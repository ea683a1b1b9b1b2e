"""Run `megatron-rs`, in the test's process or in a fork."""

import json
import os
import sys
from pathlib import Path

import pytest
from omegaconf import OmegaConf
from typer.testing import CliRunner

from nemo_aligner.commands.main import app
from tests.support.files import write
from tests.support.launch import GROUP, REPOSITORY, ForkedScript

DATA = ["--prompts", "prompts.jsonl", "--reward", "mine.py:length"]
REWARDS = """
from pathlib import Path

def even(responses, answer):
    with open("scored", "a") as file:
        file.writelines(f"{prompt} {response}\\n" for prompt, response in zip(answer, responses))
    if Path("broken").exists() and any(prompt >= 3 for prompt in answer):
        raise ValueError("broken")
    return [float(response.isdecimal() and int(response) % 2 == 0) for response in responses]

def length(responses):
    return [len(response) % 3 / 2 for response in responses]
"""


def start_command(*arguments) -> ForkedScript:
    """Start a command in the working directory, and return its process without waiting."""
    command = [sys.executable, Path(sys.executable).with_name("megatron-rs"), *arguments]
    # With the rank of an earlier test, the command would wait for a launcher to start its other processes.
    inherited = {name: value for name, value in os.environ.items() if name not in GROUP}
    # The fork has imported NeMo, and so does not set the first variable again; this process may not have imported it.
    variables = {"NVIDIA_PYTORCH_VERSION": "", **inherited, "PYTHONPATH": str(REPOSITORY)}
    return ForkedScript(command, Path.cwd(), variables)


def in_a_process(*arguments) -> str:
    """Run a command in the working directory; returns what it printed."""
    process = start_command(*arguments)
    printed = "".join(process.communicate())
    assert process.returncode == 0, printed
    return printed


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "400")
    Path("mine.py").write_text("def length(responses, unit=1):\n    return [len(r) / unit for r in responses]\n")
    Path("prompts.jsonl").write_text("".join(json.dumps({"text": f"fox {n}", "answer": n}) + "\n" for n in range(20)))
    return lambda *arguments: CliRunner().invoke(app, list(map(str, arguments)))


@pytest.fixture
def dry_run(invoke):
    def run(*arguments):
        result = invoke("train", *arguments, "--dry-run")
        assert result.exit_code == 0, result.output
        return OmegaConf.create(result.stdout), result.stdout

    return run


@pytest.fixture
def cli(tmp_path, monkeypatch):
    """Runs `megatron-rs` with the words of its arguments; checks the exit code and returns the output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "300")
    Path("mine.py").write_text(REWARDS)
    write("chats.jsonl", [{"question": f"q{number}", "answer": number} for number in range(6)])

    def run(*arguments, code=0) -> str:
        result = CliRunner().invoke(app, " ".join(map(str, arguments)).split(), catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    return run


def command(*arguments: str) -> str:
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 0, result.output
    return result.output

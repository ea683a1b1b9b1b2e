"""A scheduler's stop signal reaches all processes of a job. What it spoils is repeated after the resume."""

from pathlib import Path

import pytest

from tests.support.commands import in_a_process, start_command
from tests.support.files import read, write

CODE = """
import os, signal

def is_first_call():
    if not os.path.exists("job"):
        return False
    job = int(open("job").read())
    os.remove("job")
    os.kill(job, signal.SIGTERM)
    return True

class Game:
    def reset(self, question):
        if question != "fox 0" and is_first_call():  # the first row is tried before sampling
            os.kill(os.getpid(), signal.SIGKILL)
    def reply_to(self, text):
        return None
    def get_reward(self):
        return 1.0

def spoiled(responses):
    # As if the signal had ended a subprocess, whose failure counts as a wrong answer.
    return [0.0 if "made-up" not in text and is_first_call() else 1.0 for text in responses]
"""
TEMPLATE = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"
COMMANDS = {
    "train": ("--run run --batch-size 2 --max-steps 1 trainer.rs.max_idle_steps=null", "run/rollouts/*_rank0.jsonl"),
    "generate": ("--output out.jsonl", "out.jsonl"),
}


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("reward", ["--environment mine.py:Game --environment-weight 1", "--reward mine.py:spoiled"])
def test_results_that_follow_the_signal_are_not_saved(tiny_hf, tmp_path, monkeypatch, command, reward):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(CODE)
    Path("chat.jinja").write_text(TEMPLATE)
    write("chats.jsonl", [{"question": f"fox {number}"} for number in range(5)])
    flags, results = COMMANDS[command]
    flags += f" --prompts chats.jsonl --chat-template chat.jinja -n 2 --max-length 4 {reward}"
    arguments = [command, str(tiny_hf), *flags.split()]
    job = start_command(*arguments)
    Path("job").write_text(str(job.pid))
    printed = "".join(job.communicate())
    assert job.returncode == 143 and "SIGTERM: saving first" in printed, printed
    in_a_process(*arguments)
    assert {row["reward"] for file in Path().glob(results) for row in read(file)} == {1.0}

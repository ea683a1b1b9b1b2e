"""What a user sees of a run, on a terminal and in a file."""

import fcntl
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from pathlib import Path

import pyte
import pytest

from nemo_aligner.common.log import log, warn_from_any_rank
from nemo_aligner.common.terminal import ON_TERMINAL, console, wrapped

ROOT = Path(__file__).parents[2]
REWARD = """
import sys
def length(responses):
    print("scoring", flush=True)
    print("half a line", end="", file=sys.stderr, flush=True)
    print(" and the rest", file=sys.stderr)
    return [len(response) / 10 for response in responses]
"""
NUM_LINES = 200


@pytest.fixture
def command(tiny_nemo, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")  # where the command is installed
    Path("rewards.py").write_text(REWARD)
    Path("model.nemo").symlink_to(tiny_nemo)
    Path("prompts.jsonl").write_text("".join(json.dumps({"text": f"the quick fox {n}"}) + "\n" for n in range(10)))
    return [
        sys.executable, "-c", "from nemo_aligner.commands.main import app; app()", "train", "model.nemo",
        "--prompts", "prompts.jsonl", "--reward", "rewards.py:length", "--run", "run", "trainer.rs.max_steps=2",
        "model.rs.num_rollouts_per_prompt=2", "model.rs.length_params.max_length=64",
        "model.rs.sampling_params.end_strings=[e]",
    ]  # fmt: skip


def on_terminal(command: list[str], width: int) -> list[str]:
    """The lines on a terminal of this width after the command, whatever was drawn and erased meanwhile."""
    screen = pyte.Screen(width, NUM_LINES)
    pyte.Stream(screen).feed(written(command, width))
    return [line.rstrip() for line in screen.display][: screen.cursor.y]


def written(command: list[str], width: int = 80) -> str:
    """All that the command has written to a terminal of this width."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("HHHH", NUM_LINES, width, 0, 0))
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TERM": "xterm", "COLUMNS": str(width)}
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
    os.close(theirs)
    content = b""
    while True:
        try:
            content += os.read(ours, 2**16)
        except OSError:  # its other end is closed
            break
    assert process.wait() == 0, content.decode()
    return content.decode()


def check(lines: list[str], num_printed: int) -> None:
    printed = [line for line in lines if line in ("scoring", "half a line and the rest")]
    assert len(printed) == num_printed
    shown = [line for line in lines if line not in printed and line[:1].strip()]  # others go on with the one before
    names = [line[:10].strip() for line in shown]
    first = next(number for number, name in enumerate(names) if name.startswith("step"))
    assert names[:first] == [
        "settings", "model", "prompts", "read as", "reward", "each step", "trains on", "optimizer", "folder",
        "model sees", "validation", "loss on",
    ]  # fmt: skip
    assert re.fullmatch(r"step 1/2   reward  \d\.\d+   reward of selected  \d\.\d+   loss \d\.\d+", shown[first])
    assert re.fullmatch(r"validation reward  \d\.\d+ ± \d\.\d+", shown[first + 2])
    scores = shown.index("2 validation prompts, steps 0 and 2; means ± standard errors")
    assert names[first + 3] == "example" and names[first:scores].count("example") == 2  # long responses wrap
    assert "model      run/checkpoints/run.nemo" in shown[first:]
    last = names[names.index("report") :]  # a terminal may break the long command after "export"
    assert last[:4] == ["report", "model", "prompt", "export"] and len(last) <= 5


def test_nothing_is_drawn_anew_in_a_notebook(monkeypatch):
    """Its output keeps what a terminal would erase."""
    program = """if True:
        import time
        from nemo_aligner.common.terminal import console, counting, show, waiting
        with waiting("loading"):
            for _ in counting(["one"], "training", 2):
                time.sleep(0.6)
                show("step 1/2")
        print(console.is_terminal)
    """
    assert on_terminal([sys.executable, "-c", program], 80) == ["step 1/2", "True"]
    assert "training: 0 of 2" in written([sys.executable, "-c", program])
    monkeypatch.setenv("JPY_PARENT_PID", "1")
    assert written([sys.executable, "-c", program]) == "step 1/2\r\nFalse\r\n"


def test_worker_output_stays_whole_while_spinners_start_and_stop(tmp_path):
    (tmp_path / "rewards.py").write_text(REWARD)
    program = f"""if True:
        from threading import Thread
        from nemo_aligner.rewards.functions.process import start_reward_function
        from nemo_aligner.common.terminal import waiting
        reward = start_reward_function("{tmp_path}/rewards.py:length")
        calls = Thread(target=lambda: [reward(["prompt"], ["response"]) for _ in range(90)])
        calls.start()
        while calls.is_alive():
            with waiting("converting [/models]"):
                calls.join(0.002)
        reward.close()
    """
    assert on_terminal([sys.executable, "-c", program], 80) == ["scoring", "half a line and the rest"] * 90


def test_workers_do_not_write_into_each_others_lines(tmp_path):
    (tmp_path / "rewards.py").write_text("def echo(responses):\n    print(responses[0], end='')\n    return [0.0]\n")
    program = f"""if True:
        from nemo_aligner.rewards.functions.process import start_reward_function
        first, second = (start_reward_function("{tmp_path}/rewards.py:echo") for _ in range(2))
        for worker, text in ((first, "one"), (second, "two"), (first, " and\\n"), (second, " without an end")):
            worker(["prompt"], [text])
        first.close(), second.close()
    """
    assert on_terminal([sys.executable, "-c", program], 80) == ["one and", "two without an end"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", [80, 120])
def test_a_run_on_a_terminal(command, width):
    lines = on_terminal(command, width)
    # the check of the first prompts, and two micro-batches in each validation and step
    check(lines, num_printed=2 * len([line for line in lines if line == "scoring"]))
    assert (max(map(len, lines)) > 80) == (width > 80) and not any("━" in line for line in lines)


@pytest.mark.exhaustive
def test_a_run_in_a_file(command):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    process = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert process.returncode == 0, process.stdout
    lines = process.stdout.splitlines()
    check(lines, num_printed=2 * lines.count("scoring"))
    log = Path("run/nemo_log_globalrank-0_localrank-0.txt").read_text()
    assert "Experiments will be logged at" in log and "step 1/2   reward" in log
    assert re.search(r"text +length \d+ -> \d+   repetition \d+% -> \d+%   drift \S+ nats/token", log)


@pytest.mark.exhaustive
def test_a_dry_run_fits_on_one_screen(command):
    lines = on_terminal([*command, "--dry-run", "--lora"], 80)
    labels = [line[:10].strip() for line in lines if line[0] != " "]
    assert len(lines) < 24 and {"model sees", "loss on", "reward", "needs", "LoRA", "optimizer", "prompts"} < set(
        labels
    )
    assert "length     2 steps" in lines and not Path("run").exists()


def test_a_quiet_rank_shows_its_own_warning(monkeypatch, capsys):
    monkeypatch.setattr(console, "quiet", True)
    monkeypatch.setattr(log, "handlers", [ON_TERMINAL])
    monkeypatch.setattr(log, "propagate", False)
    log.warning("of every rank")
    warn_from_any_rank("of this rank")
    assert capsys.readouterr().err == "warning: of this rank\n"


def test_lines_wrap_between_words_but_commands_do_not():
    path = "a-folder/" * 9
    assert wrapped(f"folder     {path} has it", 40).split("\n")[-1] == f"{'':11}has it"
    assert path in wrapped(f"folder     {path} has it", 40)
    assert wrapped("step 1/2   reward  0.500 ± 0.100   loss 0.250", 40).split("\n") == [
        "step 1/2   reward  0.500 ± 0.100", f"{'':11}loss 0.250",
    ]  # fmt: skip
    assert wrapped(f"example    '{'天' * 20}'", 40).split("\n") == [f"example    '{'天' * 14}", f"{'':11}{'天' * 6}'"]
    command = f"{'':11}.venv/bin/megatron-rs convert {path} {path}"
    assert wrapped(command, 40) == command

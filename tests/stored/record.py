"""Records the sample of a release whose format number has risen: `python -m tests.stored.record VERSION`.

It has the interrupted jobs and the run with an environment that `JOBS` lists; see `samples.py`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.stored.samples import HERE
from tests.support.files import write
from tests.support.tiny import save_tiny_llama

WORDS = ["sun", "moon", "sea", "tree", "fox", "dog", "bread", "rain", "snow", "stone", "lamp", "door", "song", "ship"]
ENDS = " ".join(f"--end {letter}" for letter in "aeiou")  # so that a random model's responses differ in length
SAMPLING = f"--prompts prompts.jsonl --reward rewards.py:length --max-length 8 {ENDS}"
EPISODES = f"{SAMPLING} --environment game.py:Game --max-turns 2"
# Each job's command, and the call of the reward function during which it is stopped.
JOBS = {
    "generate": (f"generate tiny.nemo {SAMPLING} -n 16 --format sft --output sft.jsonl", 3),
    "evaluate": (f"evaluate tiny.nemo {EPISODES} -n 16 --output evaluation", 3),
    "score": ("score responses.jsonl --reward rewards.py:length", 3),
    "train_episodes": (f"train tiny.nemo {EPISODES} -n 2 --batch-size 2 --max-steps 4 --run episodes", 5),
}
REWARDS = """
import os
import signal
from pathlib import Path

calls = []


def length(responses):
    calls.append(len(responses))
    if str(len(calls)) == os.environ.get("STOP_AT_CALL"):
        os.kill(int(Path("pid").read_text()), signal.SIGTERM)
    return [float(len(response)) for response in responses]
"""
GAME = """
class Game:
    def reset(self):
        self.said = []

    def reply_to(self, text):
        self.said.append(text)
        return "again" if len(self.said) < 2 else None

    def get_reward(self):
        return len("".join(self.said)) / 4
"""
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
# Nothing reads these. Logs name places of this machine, and a page can be written again.
LEFT_OUT = "cmd-args.log", "nemo_*.txt", "lightning_logs.txt", "report.html", "__pycache__", "pid"


def record(target: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_inputs(folder)
        for arguments, call in JOBS.values():
            run(arguments, folder, call)
        with tarfile.open(target, "w:xz") as archive:
            archive.add(folder, "jobs", filter=anonymous)


def write_inputs(folder: Path) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    save_tiny_llama(folder / "tiny", **sizes, num_key_value_heads=1)
    (folder / "tiny/chat_template.jinja").write_text(TEMPLATE)
    run("convert tiny tiny.nemo", folder)
    shutil.rmtree(folder / "tiny")
    prompts = [{"question": f"the {word}?"} for word in WORDS]
    write(folder / "prompts.jsonl", prompts)
    write(folder / "responses.jsonl", [{**prompt, "response": word} for prompt in prompts for word in WORDS[:4]])
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "game.py").write_text(GAME)
    (folder / "jobs.json").write_text(json.dumps({job: text.split() for job, (text, _) in JOBS.items()}, indent=1))


def run(arguments: str, folder: Path, stop_at_call: int | None = None) -> None:
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "STOP_AT_CALL": str(stop_at_call)}
    command = subprocess.Popen([sys.executable, "-m", "nemo_aligner", *arguments.split()], cwd=folder, env=variables)
    (folder / "pid").write_text(str(command.pid))
    expected = (0,) if stop_at_call is None else (128 + signal.SIGTERM, -signal.SIGTERM)  # `score` has no handler
    if command.wait() not in expected:
        raise SystemExit(f"{arguments} ended with {command.returncode} instead of {expected[0]}")


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    is_left_out = any(map(Path(member.name).match, LEFT_OUT))
    return None if is_left_out else member.replace(uid=0, gid=0, uname="", gname="")


if __name__ == "__main__":
    record(HERE / f"{sys.argv[1]}.tar.xz")

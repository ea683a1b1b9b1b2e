"""Records what a script can observe of a version's commands: exit codes, files, and the keys of reports and records.

    python -m tests.released.programs tests/released/VERSION --checkout FOLDER

The folder gets `programs.tar.xz`. It has `observed.json`, and for each of `UPGRADES` the work that the version left
unfinished. `test_programs.py` runs the same commands with today's code. Commands that a version lacks are left out.
"""

import contextlib
import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np

from tests.released.jobs import TEMPLATE
from tests.released.runs import WORDS, checkout_and_folder, pack
from tests.support.tiny import save_tiny_llama

Run = Callable[[list[str], Path], tuple[int, str]]  # arguments and working directory to exit code and output

PORT = 18484  # below the ephemeral ports, and fixed, as saved work is identified by its URL
URL = f"http://127.0.0.1:{PORT}/v1"
JUDGE = json.dumps({"url": URL, "model": "judge"}, separators=(",", ":"))
SHORT = "model.rs.length_params.max_length=6"
TRAIN = f"train tiny.nemo --prompts prompts.jsonl --reward rewards.py:even {SHORT} trainer.rs.max_steps=2"
LONGER = TRAIN.replace("steps=2", "steps=3")
PAUSED = f"{LONGER} --run paused exp_manager.max_time_per_run=00:00:00:02".replace(":even", ":slow")
FROM_ENDPOINT = f"{URL}#teacher --prompts prompts.jsonl --reward rewards.py:even"
# By name, commands that run in order in one working directory. Each is run twice.
PROGRAMS = {
    "convert": ["convert tiny again.nemo", "convert tiny.nemo exported", "doctor tiny.nemo"],
    "train": [
        f"{TRAIN} --run run --output trained model.rs.sampling_params.end_strings=[one,e]", "report run",
        "evaluate tiny.nemo run --prompts prompts.jsonl --reward rewards.py:even -n 2 --max-length 4 --output compared",
    ],
    "train into its own folder": [f"{TRAIN} --run run --output run/checkpoints/final.nemo"],
    "sft": ["train tiny.nemo --rollouts responses.jsonl --run run model.peft.peft_scheme=lora trainer.rs.max_steps=1"],
    "generate and score": [
        "generate tiny.nemo --prompts prompts.jsonl -n 2 --max-length 4 --output sampled.jsonl",
        "score sampled.jsonl --reward rewards.py:even",
    ],
    "datasets": [
        f"generate {FROM_ENDPOINT} --keep 1 -n 4 --output sft.jsonl",
        "generate sft.rollouts.jsonl --format preference --output pairs.jsonl",
        f"evaluate {FROM_ENDPOINT} -n 4 --output compared",
        "report compared",
    ],
}  # fmt: skip
# By name, the commands with which a version begins some work, and those that finish it after an upgrade. Rewards and
# the endpoint fail on some responses in the first part.
UPGRADES = {
    "paused run": 2 * ([PAUSED],),
    "extended run": (
        [f"{TRAIN} --run run --output trained"], [f"{LONGER} --run run", f"{LONGER} --run run --output trained"]
    ),
    "judged job": 2 * ([f"score responses.jsonl --reward judge --kwargs {JUDGE}"],),
    "job with reasoning": 2 * (["score thoughts.jsonl --reward rewards.py:has_thought"],),
    "job with a fixed reward": 2 * (
        [f"generate {FROM_ENDPOINT} -n 2 --format sft --output sft.jsonl".replace("rewards.py:even", "fragile.py:one")],
    ),
    "repeated config": (
        ["train tiny.nemo --prompts prompts.jsonl --environment game.py:Game --reward game.py:total --max-length 4 "
         "-n 2 --max-turns 1 --max-steps 1 --run first"],
        ["train --config exact.yaml --run second"],
    ),
}  # fmt: skip
FILES = {
    "rewards.py": """
import time
from pathlib import Path

def even(responses):
    return [float(len(response) % 2 == 0) for response in responses]

def slow(responses):
    time.sleep(2.1)
    return even(responses)

def has_thought(responses, row, reasoning=""):
    if 30 in row and Path("failing").exists():
        raise RuntimeError("failing")
    return [float(bool(reasoning and reasoning[place])) for place in range(len(responses))]
""",
    "fragile.py": """
import os

def one(responses, question):
    return [os._exit(1) if each == "the fox?" else 1.0 for each in question]
""",
    "game.py": """
class Game:
    def reset(self):
        pass

    def reply_to(self, text):
        pass

    def get_reward(self):
        return 1.0

def total(environments):
    return [each.get_reward() - 0.25 for each in environments]
""",
}
# Logs, state and caches, whose names have times or numbers that no script relies on
_PRIVATE = re.compile(r"(^|/)(\.|run_\d|events\.|__pycache__|nemo_.*txt|.*_pretrained|.*=|git-info|lightning_logs)")
_ROW_OF_A_TABLE = re.compile(r"^ ?(reward\S*|pass@\d+|finished|tokens)  ", re.MULTILINE)
# A record that was internal before 0.6.0, and a file that only transformers 4 writes
_NOT_PROMISED = ("output.json", "special_tokens_map.json")
_WITH_REWARDS = ("responses.jsonl", "thoughts.jsonl", "sft.jsonl", "second/rollouts/train_rank0.jsonl")


class _Endpoint(BaseHTTPRequestHandler):
    """A teacher, and a judge whose ratings tell whether they were given before the upgrade."""

    is_failing = False

    def do_GET(self):
        self._send({"data": [{"id": "teacher"}, {"id": "judge"}]})

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        content = "x" * (1 + request.get("seed", 0) % 2)
        if request["model"] == "judge":
            is_unrated = self.is_failing and "the fox?" in json.dumps(request)
            content = "No idea." if is_unrated else f"Rating: {7 if self.is_failing else 3}"
        message = {"role": "assistant", "content": content}
        self._send({"choices": [{"index": 0, "finish_reason": "stop", "message": message}]})

    def _send(self, body):
        content = json.dumps(body).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def _endpoint() -> Iterator[None]:
    with open(Path(tempfile.gettempdir(), f"port_{PORT}_of_{os.getuid()}.lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests run in several processes
        with ThreadingHTTPServer(("127.0.0.1", PORT), _Endpoint) as server:
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()


def _run(command: str, folder: Path, run: Run) -> tuple[int, str]:
    with _endpoint() if URL in command else contextlib.nullcontext():
        return run(command.split(), folder)


def write_inputs(folder: Path, run: Run) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    save_tiny_llama(folder / "tiny", **sizes, num_key_value_heads=1)
    (folder / "tiny/chat_template.jinja").write_text(TEMPLATE)
    prompts = [{"messages": [{"role": "user", "content": f"the {x}?"}], "question": f"the {x}?"} for x in WORDS]
    rows = {
        "prompts": prompts,
        "responses": [{**prompt, "response": "one"} for prompt in prompts],
        "thoughts": [{**prompts[0], "response": "<think>hm</think>8", "row": row} for row in range(40)],
    }
    for name, of_file in rows.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in of_file))
    for name, text in FILES.items():
        (folder / name).write_text(text)
    code, output = run(["convert", "tiny", "tiny.nemo"], folder)
    assert code == 0, output


def observe(command: str, folder: Path, run: Run) -> dict:
    """Run a command. Returns its exit code, the rows of its tables, and the files that are there afterwards."""
    code, output = _run(command, folder, run)
    paths = {str(path.relative_to(folder)): path for path in sorted(folder.rglob("*")) if path.is_file()}
    files = {name: _keys(path) for name, path in paths.items() if not (_PRIVATE.search(name) or ".partial/" in name)}
    rows = sorted({*_ROW_OF_A_TABLE.findall(output)})
    return {"command": command, "code": code, "rows": rows, "files": files, "output": output}


def run_program(name: str, folder: Path, run: Run) -> Iterator[dict]:
    return (observe(command, folder, run) for command in PROGRAMS[name] for _ in range(2))


def finish_upgrade(name: str, folder: Path, run: Run) -> Iterator[dict]:
    """As `run_program`, and with the rewards, which show under which rules the work was finished."""
    for command in UPGRADES[name][1]:
        observed = observe(command, folder, run)
        with_rewards = (path for path in _WITH_REWARDS if (folder / path).exists())
        yield {**observed, "rewards": {x: [row.get("reward") for row in _rows(folder / x)] for x in with_rewards}}


def breaks(expected: dict, found: dict, any_code: bool = False) -> list[str]:
    """What a script that relies on the `expected` observation would miss. It does not mind further files and keys.

    Args:
        any_code: also a failure must keep its exit code; otherwise a later version may accept what was refused.
    """
    has_changed = expected["code"] != found["code"] and (any_code or expected["code"] == 0)
    missed = [f"exit code {found['code']}, not {expected['code']}"] * has_changed
    missed += [f"no row {row}" for row in expected["rows"] if row not in found["rows"]]
    for name, keys in expected["files"].items():
        if Path(name).name in _NOT_PROMISED:
            continue
        if name not in found["files"]:
            missed.append(f"no file {name}")
        elif lost := sorted({*keys} - {*found["files"][name]}):
            missed.append(f"{name} lacks {lost}")
    rewards = expected.get("rewards", {}).items()
    missed += [
        f"other rewards in {name}"
        for name, values in rewards
        if _as_float32(found["rewards"].get(name, ())) != _as_float32(values)
    ]
    return [f"{expected['command']}: {each}" for each in missed]


def _as_float32(rewards) -> list:
    """Rewards are float32, which releases up to 0.11.0 wrote with all the digits of float64."""
    return [np.float32(each) if isinstance(each, float) else each for each in rewards]


def _rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def _keys(path: Path) -> list[str]:
    if path.suffix == ".jsonl":
        return sorted({key for row in _rows(path) for key in row})
    if path.name == "generation_config.json":  # transformers refuses stop strings unless it is given the tokenizer
        return [] if json.loads(path.read_text()).get("stop_strings") else ["works with plain generate"]
    return []


def _begin_upgrade(name: str, folder: Path, run: Run) -> bool:
    """Whether the version has these commands."""
    (folder / "failing").touch()
    _Endpoint.is_failing = True
    codes = [_run(command, folder, run)[0] for command in UPGRADES[name][0]]
    _Endpoint.is_failing = False
    (folder / "failing").unlink()
    (folder / "fragile.py").write_text(FILES["fragile.py"].replace("the fox?", "none"))
    if (folder / "first.yaml").exists():  # as the manual of 0.5.0 advises, to repeat a run exactly
        (folder / "exact.yaml").write_text((folder / "first.yaml").read_text().partition("\nautomatic:")[0] + "\n")
        shutil.rmtree(folder / "first")
    return 2 not in codes


def make(checkout: Path, target: Path) -> None:
    def run(arguments: list[str], folder: Path) -> tuple[int, str]:
        words = [sys.executable, "-c", "from nemo_aligner.commands.main import app; app()", *arguments]
        variables = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "COLUMNS": "200"}
        done = subprocess.run(words, cwd=folder, env=variables, text=True, capture_output=True)
        print(done.returncode, *arguments, done.stderr[-300:] * bool(done.returncode), flush=True)
        return done.returncode, done.stdout + done.stderr

    with tempfile.TemporaryDirectory() as name:
        inputs, stored, observed = Path(name, "stored/inputs"), Path(name, "stored"), {}
        write_inputs(inputs, run)
        for program in PROGRAMS:
            found = run_program(program, shutil.copytree(inputs, Path(name, program)), run)
            if (first := next(found))["code"] == 0:
                observed[program] = [first, *found]
        for upgrade in UPGRADES:
            if _begin_upgrade(upgrade, folder := shutil.copytree(inputs, Path(name, upgrade)), run):
                shutil.copytree(folder, stored / upgrade)
                observed[upgrade] = list(finish_upgrade(upgrade, folder, run))
        without_output = {key: [{**each, "output": ""} for each in of] for key, of in observed.items()}
        (stored / "observed.json").write_text(json.dumps(without_output, indent=1))
        pack(stored, target / "programs.tar.xz")


if __name__ == "__main__":
    make(*checkout_and_folder(__doc__))

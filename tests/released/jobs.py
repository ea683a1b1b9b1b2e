"""Records what a version's `generate`, `evaluate`, `score` and environment runs write.

    python -m tests.released.jobs tests/released/VERSION

The folder gets `jobs.tar.xz`, with two copies of a working directory. `stopped/` has the inputs and each of `JOBS`
after an interruption. `finished/` has the results of repeating the commands there with the same version.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from tests.released.runs import CONVERT, REWARDS, WORDS, checkout_and_folder, pack, start
from tests.support.tiny import save_tiny_llama

SAMPLING = "--prompts prompts.jsonl --reward rewards.py:length --max-length 8 " + " ".join(
    f"--end {x}" for x in "aeiou"
)
EPISODES = f"{SAMPLING} --environment game.py:Game --max-turns 2"
# Each job's command, and the call of the reward function during which it is stopped.
JOBS = {
    "generate": (f"generate tiny.nemo {SAMPLING} -n 16 --format sft --output sft.jsonl", 3),
    "generate_episodes": (f"generate tiny.nemo {EPISODES} -n 16 --output episodes.jsonl", 3),
    "evaluate": (f"evaluate tiny.nemo {EPISODES} -n 16 --output evaluation", 3),
    "score": ("score responses.jsonl --reward rewards.py:length", 3),
    "train_episodes": (f"train tiny.nemo {EPISODES} -n 2 --batch-size 2 --max-steps 4 --run episodes", 5),
}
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


def make(checkout: Path, target: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder, command = Path(name, "finished"), Path(sys.executable).with_name("megatron-rs")
        _write_inputs(folder)
        start([checkout / CONVERT, "--input", "tiny", "--output", "tiny.nemo"], checkout, folder)
        shutil.rmtree(folder / "tiny")
        for arguments, call in JOBS.values():
            start([command, *arguments.split()], checkout, folder, call)
        (folder / "jobs.json").write_text(json.dumps({job: text.split() for job, (text, _) in JOBS.items()}, indent=1))
        shutil.copytree(folder, Path(name, "stopped"))
        for arguments, _ in JOBS.values():
            start([command, *arguments.split()], checkout, folder)
        shutil.rmtree(folder / "episodes/checkpoints")
        pack(Path(name), target / "jobs.tar.xz")


def _write_inputs(folder: Path) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    save_tiny_llama(folder / "tiny", **sizes, num_key_value_heads=1)
    (folder / "tiny/chat_template.jinja").write_text(TEMPLATE)
    prompts = [{"question": f"the {word}?"} for word in WORDS]
    responses = [{**prompt, "response": word} for prompt in prompts for word in WORDS[:4]]
    for name, rows in (("prompts", prompts), ("responses", responses)):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "game.py").write_text(GAME)


if __name__ == "__main__":
    make(*checkout_and_folder(__doc__))

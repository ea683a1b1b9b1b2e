"""Records the sample of a release: `python -m tests.stored.record VERSION`. `samples.py` describes its folders."""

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
from tests.support.launch import SCRIPT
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
RUN = [
    "trainer.accelerator=cpu",
    "trainer.precision=32",
    "trainer.num_nodes=1",
    "trainer.devices=1",
    "trainer.rs.max_epochs=2",
    "trainer.rs.max_steps=4",
    "trainer.rs.val_check_interval=2",
    "trainer.rs.save_interval=2",
    "trainer.rs.val_at_start=False",
    "pretrained_checkpoint.restore_from_path=tiny.nemo",
    "model.megatron_amp_O2=False",
    "model.data.data_prefix={train:[train.jsonl],validation:[val.jsonl],test:[val.jsonl]}",
    "model.encoder_seq_length=64",
    "model.data.seq_length=48",
    "model.global_batch_size=2",
    "model.optim.name=adamw",
    "model.optim.lr=1e-3",
    "model.rs.num_rollout_samples=2",
    "model.rs.num_rollouts_per_prompt=3",
    "model.rs.rollout_micro_batch_size=1",
    "model.rs.val_rollout_micro_batch_size=2",
    "model.rs.num_val_samples=2",
    "model.rs.length_params.max_length=8",
    "model.rs.sampling_params.end_strings=[a,e,i,o,u]",
    "model.rs.reward.target=rewards.py:length",
]
# The settings of each run of the Hydra script, and the call of the reward function during which it is stopped.
RUNS = {
    "adapters": ([*RUN, "model.peft.peft_scheme=lora", "model.peft.lora_tuning.adapter_dim=2"], 7),
    "finished": (RUN, None),
}
# Saves the state dicts and a checkpoint of an own loop after two steps, and the losses of the three steps that follow.
OWN_LOOP = """
import json

import torch

import nemo_aligner

LOOPS = {
    "float32": [],
    "bf16": ["trainer.precision=bf16"],
    "distributed": ["trainer.precision=bf16", "model.optim.name=mcore_distributed_optim"],
    "adapters": ["trainer.precision=bf16", "model.peft.peft_scheme=lora", "model.peft.lora_tuning.adapter_dim=2"],
}
losses = {}
for name, settings in LOOPS.items():
    policy = nemo_aligner.load_policy("tiny.nemo", *settings)
    for _ in range(2):
        policy.learn(["the sun?"], ["the moon"], lr=1e-2)
    torch.save([policy.state_dict(), policy.get_optimizer().state_dict()], f"{name}.pt")
    policy.save_checkpoint(name, 2)
    if name == "adapters":
        policy.save_to("adapters.nemo")
    losses[name] = [policy.learn(["the sun?"], ["the moon"]) for _ in range(3)]
with open("loops.json", "w") as file:
    json.dump({name: {"settings": LOOPS[name], "losses": losses[name]} for name in LOOPS}, file, indent=1)
"""
REWARDS = """
import os
import signal
import time
from pathlib import Path

calls = []


def length(responses):
    calls.append(len(responses))
    if str(len(calls)) == os.environ.get("STOP_AT_CALL"):
        time.sleep(2)  # until the earlier rewards are saved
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
    recorders = {"jobs": record_jobs, "runs": record_runs, "loops": record_loops}
    with tempfile.TemporaryDirectory() as temporary, tarfile.open(target, "w:xz") as archive:
        for name, recorder in recorders.items():
            folder = Path(temporary, name)
            write_model(folder)
            recorder(folder)
            archive.add(folder, name, filter=anonymous)


def write_model(folder: Path) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    save_tiny_llama(folder / "tiny", **sizes, num_key_value_heads=1)
    (folder / "tiny/chat_template.jinja").write_text(TEMPLATE)
    run_command("convert tiny tiny.nemo", folder)
    shutil.rmtree(folder / "tiny")


def record_jobs(folder: Path) -> None:
    prompts = [{"question": f"the {word}?"} for word in WORDS]
    write(folder / "prompts.jsonl", prompts)
    write(folder / "responses.jsonl", [{**prompt, "response": word} for prompt in prompts for word in WORDS[:4]])
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "game.py").write_text(GAME)
    (folder / "jobs.json").write_text(json.dumps({job: text.split() for job, (text, _) in JOBS.items()}, indent=1))
    for arguments, call in JOBS.values():
        run_command(arguments, folder, call)


def record_runs(folder: Path) -> None:
    prompts = [{"text": f"the {word} and the sun"} for word in WORDS]
    write(folder / "train.jsonl", prompts[3:])
    write(folder / "val.jsonl", prompts[:3])
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "settings.json").write_text(json.dumps({name: settings for name, (settings, _) in RUNS.items()}))
    for name, (settings, call) in RUNS.items():
        run_python([SCRIPT, *settings, f"exp_manager.explicit_log_dir={name}"], folder, call)
    run_command("convert finished/checkpoints/megatron_gpt_rs_actor.nemo exported --precision float32", folder)
    for path in (folder / "exported").iterdir():
        if path.name != "model.safetensors":
            path.unlink()


def record_loops(folder: Path) -> None:
    run_python(["-c", OWN_LOOP], folder)


def run_command(arguments: str, folder: Path, stop_at_call: int | None = None) -> None:
    run_python(["-m", "nemo_aligner", *arguments.split()], folder, stop_at_call)


def run_python(arguments: list, folder: Path, stop_at_call: int | None = None) -> None:
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "STOP_AT_CALL": str(stop_at_call)}
    command = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=variables)
    (folder / "pid").write_text(str(command.pid))
    expected = (0,) if stop_at_call is None else (128 + signal.SIGTERM, -signal.SIGTERM)  # `score` has no handler
    if command.wait() not in expected:
        raise SystemExit(f"{arguments} ended with {command.returncode} instead of {expected[0]}")


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    is_left_out = any(map(Path(member.name).match, LEFT_OUT))
    return None if is_left_out else member.replace(uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    record(HERE / f"{sys.argv[1]}.tar.xz")

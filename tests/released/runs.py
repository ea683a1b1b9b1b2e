"""Makes the stored runs of a version, which later versions must be able to go on with.

    python tests/released/runs.py tests/released/VERSION

does so with the checkout that it stands in, or with that in `--checkout`, when its main becomes a release. The folder
gets `runs.tar.xz`: the example scripts and configurations as they are, a tiny model, prompts, a folder for each case of
`CASES` as the run was left, in `went_on/` what the same version itself went on to do with it, and in `exported/` the
trained model in Hugging Face's format. `commands.json` has the arguments of the runs that `megatron-rs train` made.
"""

import argparse
import json
import os
import shutil
import signal
import string
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
TRAIN = "examples/nlp/gpt/train_gpt_rs_actor.py"
CONVERT, EXPORT = "examples/nlp/gpt/convert_hf_to_nemo.py", "examples/nlp/gpt/convert_nemo_to_hf.py"
# What nothing reads: logs, which name places of this machine, and pages, which can be written again.
LOGS = "cmd-args.log", "nemo_*.txt", "lightning_logs.txt", "report.html"
WORDS = ["sun", "moon", "sea", "tree", "fox", "dog", "bread", "rain", "snow", "stone", "lamp", "door", "song", "ship"]
# Many characters end a response, so that responses of a random model have different lengths.
SETTINGS = (
    "trainer.accelerator=cpu", "trainer.precision=32", "trainer.num_nodes=1", "trainer.devices=1",
    "model.megatron_amp_O2=False", "pretrained_checkpoint.restore_from_path=tiny.nemo",
    "model.data.data_prefix={train: [train.jsonl], validation: [val.jsonl], test: [val.jsonl]}",
    "model.encoder_seq_length=64", "model.data.seq_length=48", "model.global_batch_size=2", "model.micro_batch_size=1",
    "model.optim.name=adamw", "model.optim.lr=1e-3", "model.seed=7", "trainer.rs.max_epochs=2",
    "trainer.rs.max_steps=4", "trainer.rs.val_check_interval=2", "trainer.rs.save_interval=2",
    "trainer.rs.val_at_start=False",
    "model.rs.num_rollout_samples=2", "model.rs.num_rollouts_per_prompt=3", "model.rs.top_n_rollouts=1",
    "model.rs.rollout_micro_batch_size=1", "model.rs.val_rollout_micro_batch_size=2", "model.rs.num_val_samples=2",
    "model.rs.length_params.max_length=8",
    f"model.rs.sampling_params.end_strings={json.dumps(list(string.ascii_uppercase + string.digits))}",
)  # fmt: skip
ONE = "model.rs.reward.target=rewards.py:length"
TWO = "{length: {weight: 1, target: 'rewards.py:length'}, brief: {weight: 0.5, target: 'rewards.py:brief'}}"
# Of each case: its own settings, and during which call of the reward function it is told to stop. After one trial call,
# there are two calls a step and, after two steps, two for the validation.
CASES = {
    "in_the_middle": ([ONE], 4),
    "adapters": ([ONE, "model.peft.peft_scheme=lora", "model.peft.lora_tuning.adapter_dim=2"], 6),
    "several_rewards": ([f"model.rs.rewards={TWO}"], 6),
    "validation_pending": ([ONE], 6),
    "finished": ([ONE], None),
}
# Runs of `megatron-rs train`, which chooses most settings itself. They stop after two steps and resume for two more.
COMMAND = [
    "train", "tiny.nemo", "--prompts", "train.jsonl", "--reward", "rewards.py:length",
    "model.rs.length_params.max_length=8",
]  # fmt: skip
COMMANDS = {"command": COMMAND, "command_lora": [*COMMAND, "model.peft.peft_scheme=lora"]}
# `length` counts its calls, and stops the run as SLURM would; later versions call it in a process of its own.
REWARDS = """
import os
import signal

calls = 0


def length(prompts, responses):
    global calls
    calls += 1
    if str(calls) == os.environ.get("STOP_AT_CALL"):
        with open("pid") as file:
            os.kill(int(file.read()), signal.SIGTERM)
    return [float(len(response)) for response in responses]


def brief(prompts, responses):
    return [-float(len(response.split())) for response in responses]
"""


def make(checkout: Path, target: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _write_inputs(folder)
        for part in ("examples/nlp/gpt", "configs"):
            shutil.copytree(checkout / part, folder / part, ignore=shutil.ignore_patterns("__pycache__"))
        start([checkout / CONVERT, "--input", "tiny", "--output", "tiny.nemo"], checkout, folder)
        settings = {case: [*SETTINGS, *own] for case, (own, _) in CASES.items()}
        (folder / "settings.json").write_text(json.dumps(settings, indent=1))
        for case, (_, call) in CASES.items():
            print(f"{case} ...", flush=True)
            words = [checkout / TRAIN, *settings[case]]
            start([*words, f"exp_manager.explicit_log_dir={case}"], checkout, folder, call)
            if call is not None:
                went_on = Path("went_on", case)
                shutil.copytree(folder / case, folder / went_on)
                start([*words, f"exp_manager.explicit_log_dir={went_on}"], checkout, folder)
                for checkpoint in (folder / went_on).glob("checkpoints/*/"):
                    shutil.rmtree(checkpoint)
        _run_commands(checkout, folder)
        trained = "finished/checkpoints/megatron_gpt_rs_actor.nemo"
        start([checkout / EXPORT, "--input", trained, "--output", "exported"], checkout, folder)
        pack(folder, target / "runs.tar.xz")


def pack(folder: Path, path: Path) -> None:
    for log in (log for pattern in LOGS for log in folder.rglob(pattern)):
        log.unlink()
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w:xz") as archive:
        archive.add(folder, ".", filter=_plain)
    print(f"{path}: {path.stat().st_size / 2**20:.2f} MiB")


def _run_commands(checkout: Path, folder: Path) -> None:
    (folder / "commands.json").write_text(json.dumps(COMMANDS, indent=1))
    for case, arguments in COMMANDS.items():
        print(f"{case} ...", flush=True)
        words = [Path(sys.executable).with_name("megatron-rs"), *arguments]
        start([*words, "--run", case, "trainer.rs.max_steps=2"], checkout, folder)
        went_on = Path("went_on", case)
        shutil.copytree(folder / case, folder / went_on)
        shutil.copy(folder / f"{case}.yaml", folder / went_on.parent)
        start([*words, "--run", went_on, "trainer.rs.max_steps=4"], checkout, folder)
        shutil.rmtree(folder / went_on / "checkpoints")


def _write_inputs(folder: Path) -> None:
    sys.path.insert(0, str(REPOSITORY))
    from tests.support.tiny import save_tiny_llama

    sizes = {
        "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2,
        "num_key_value_heads": 1, "max_position_embeddings": 64,
    }  # fmt: skip
    save_tiny_llama(folder / "tiny", **sizes)
    texts = [f"the {first} and the {second}" for first in WORDS for second in WORDS if first < second]
    for split, part in (("train", texts[:12]), ("val", texts[12:15])):
        (folder / f"{split}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in part))
    (folder / "rewards.py").write_text(REWARDS)


def start(words: list, checkout: Path, folder: Path, stop_at_call: int | None = None) -> None:
    own = {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    stop = {} if stop_at_call is None else {"STOP_AT_CALL": str(stop_at_call)}
    started = subprocess.Popen([sys.executable, *map(str, words)], cwd=folder, env={**os.environ, **own, **stop})
    (folder / "pid").write_text(str(started.pid))
    # `score` has no handler, so the signal itself ends it
    code, expected = started.wait(), (0,) if stop_at_call is None else (128 + signal.SIGTERM, -signal.SIGTERM)
    (folder / "pid").unlink()
    if code not in expected:
        raise SystemExit(f"{words[0]} ended with {code} instead of {expected[0]}")


def _plain(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def checkout_and_folder(doc):
    """The command line of a script that records a version. The first line of `doc` describes it in the help."""
    parser = argparse.ArgumentParser(description=doc.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--checkout", type=Path, default=REPOSITORY)
    arguments = parser.parse_args()
    return arguments.checkout.resolve(), arguments.folder


if __name__ == "__main__":
    make(*checkout_and_folder(__doc__))

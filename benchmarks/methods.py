"""Compares the selection methods and LoRA defaults of `megatron-rs train` on intent classification, on a CPU.

    python -m benchmarks.methods train.csv FOLDER

train.csv is the training set of Banking77 (Casanueva et al. 2020, CC BY 4.0). Five of its intents are used. A short
supervised warm-up gives the model its first correct responses; all runs start from that model.
"""

import argparse
import subprocess
import sys
from pathlib import Path

import pandas as pd

from nemo_aligner.report.run_files import read_rollouts

INTENTS = {
    "card_arrival": "delivery", "exchange_rate": "currency", "lost_or_stolen_card": "theft",
    "request_refund": "return", "change_pin": "code",
}  # fmt: skip
FIXED, LORA = "model.rs.num_rollouts_per_prompt=8", "model.peft.peft_scheme=lora"
FOUR_UPDATES = [FIXED, "model.rs.top_n_rollouts=8", "model.global_batch_size=32"]
METHODS = {
    "adaptive": [],
    "all_correct": [FIXED, "model.rs.top_n_rollouts=8"],
    "four_updates": FOUR_UPDATES,
    "raft++": FOUR_UPDATES,
    "maxrl": ["model.rs.selection.method=maxrl"],
    "reinforce_rej": ["model.rs.selection.method=maxrl"],
    "lora": [LORA],
    "lora_qkv": [LORA, "model.peft.lora_tuning.target_modules=[attention_qkv]", "model.optim.lr=5e-5"],
}


def train(folder: Path, model: str, run: str, *arguments: str, method: str = "") -> None:
    program = [str(Path(sys.executable).with_name("megatron-rs"))]
    if method in ("raft++", "reinforce_rej"):
        program = [sys.executable, str(Path(__file__).with_name("other_methods.py")), method]
    command = [*program, "train", model, "--run", run, *arguments]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)


def write_splits(source: Path, folder: Path) -> None:
    rows = pd.read_csv(source).sample(frac=1, random_state=0)
    rows = pd.DataFrame({"text": "Message: " + rows.text + "\nTopic:", "answer": rows.category.map(INTENTS)}).dropna()
    validation, training = rows[:200], rows[200:]
    # Shuffled labels teach the answer format, and leave the task itself to rejection sampling.
    warmup = training[:80].assign(answer=(" " + training.answer[80:160]).tolist())
    for name, split in (("validation", validation), ("train", training), ("warmup", warmup)):
        split.to_json(folder / f"{name}.jsonl", orient="records", lines=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=6)
    args = parser.parse_args()
    if not (args.folder / "start.nemo").exists():
        args.folder.mkdir(parents=True, exist_ok=True)
        write_splits(args.source, args.folder)
        warmup = (
            "--rollouts",
            "warmup.jsonl",
            "--output",
            "start.nemo",
            "model.optim.lr=2e-4",
            "trainer.rs.max_epochs=2",
        )
        train(args.folder, "HuggingFaceTB/SmolLM2-135M-Instruct", "warmup", *warmup)
    task = [
        "--prompts", "train.jsonl", "--validation", "validation.jsonl", "model.rs.length_params.max_length=2",
        "--reward", "nemo_aligner.rewards.graders.texts.ExactMatch", f"trainer.rs.max_steps={args.steps}",
        "model.rs.num_rollout_samples=16", f"trainer.rs.val_check_interval={args.steps}", "trainer.rs.report=False",
        "model.rs.val_sampling_params.use_greedy=True", "exp_manager.create_checkpoint_callback=False",
        "model.rs.training.max_tokens_per_pack=1024",
    ]  # fmt: skip
    for seed in args.seeds:
        for method in args.methods:
            run = f"{method}_{args.steps}_{seed}"
            train(args.folder, "start.nemo", run, *task, f"model.seed={seed}", *METHODS[method], method=method)
            before, after = read_rollouts(args.folder / run, "val").groupby("step").reward.mean()
            print(f"{method}, {args.steps} steps, seed {seed}: greedy accuracy {before:.1%} -> {after:.1%}", flush=True)


if __name__ == "__main__":
    main()

"""Does rejection sampling teach a model more than the same amount of other training? Two tasks, three seeds each.

    python -m benchmarks.learning.controls runs/controls            # 4 hours on a CPU; continues after a stop
    python -m benchmarks.learning.controls runs/controls --jobs 2   # runs side by side

Each run trains SmolLM2-135M-Instruct, as `make model` fetches it, on one response to a prompt:

    rejection sampling   the first right one of up to 32 samples
    best of eight        a right one of eight samples, where there is one
    random selection     any of eight samples: what the model learns without knowing what is right
    supervised           a right answer that the model has not written itself

With the same seed, the last two train on as many responses as the first, in as many steps.
Then the model answers held-out prompts, eight times each. `results.csv` in the given folder has a line for every
run. The script prints the means over the seeds, with their standard errors.
"""

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import pandas as pd

from benchmarks.learning.control_tasks import write_tasks

REPOSITORY = Path(__file__).parents[2]
MODEL = REPOSITORY / "models/SmolLM2-135M-Instruct.nemo"
SEEDS, NUM_SAMPLES = (1, 2, 3), 8
GRADERS = "nemo_aligner.rewards.graders"
# reward, tokens of a response at most, text that ends it, steps of 16 prompts
TASKS = {
    "word_problems": (f"{GRADERS}.maths.MathAnswer", 12, "</answer>", 20),
    "instructions": (f"{GRADERS}.constraints.Constraints", 32, "<|im_end|>", 6),
}
START = "before training"
OURS = "rejection sampling"
METHODS = {
    OURS: {"model.rs.max_rollouts_per_prompt": 32},
    "best of eight": {},
    "random selection": {"model.rs.selection.at_random": True, "model.rs.accept.at_least": "null"},
    "supervised": {"model.data.data_impl": "rollouts"},
}
CONTROLS = "random selection", "supervised"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="where the runs are kept")
    parser.add_argument("--jobs", type=int, default=1, help="how many runs side by side")
    args = parser.parse_args()
    write_tasks(args.folder)
    threads = {"OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // args.jobs))}
    runs = [(task, method, seed) for method, seed, task in product(METHODS, SEEDS, TASKS)]
    runs = [(task, START, 0) for task in TASKS] + runs
    results = []
    with ThreadPoolExecutor(args.jobs) as pool:
        for are_controls in (False, True):  # they need to know how many responses ours has trained on
            now = [run for run in runs if (run[1] in CONTROLS) == are_controls]
            results += pool.map(lambda run: measure(*run, args.folder.resolve(), threads), now)
    table = pd.DataFrame(results)
    table.to_csv(args.folder / "results.csv", index=False, float_format="%.4f")
    print(summary(table))


def measure(task: str, method: str, seed: int, folder: Path, threads: dict) -> dict:
    """Train a model, unless that is done, and have it answer the held-out prompts."""
    run = folder / task / f"{method.replace(' ', '_')}_{seed}"
    result = run / "result.json"
    if not result.exists():
        model = MODEL if method == START else train(task, method, seed, run, threads)
        rollouts = answers(task, model, run, threads)
        passes = (rollouts.reward == 1).groupby(rollouts.prompt_index)
        sampled = run / "rollouts/train_rank0.jsonl"
        num_sampled = (
            pd.read_json(sampled, lines=True).num_tokens.sum() if "supervised" not in method and sampled.exists() else 0
        )
        trained = run / "rollouts/trained_on_rank0.jsonl"
        scores = {
            "pass@1": passes.mean().mean(),
            f"pass@{NUM_SAMPLES}": passes.max().mean(),
            "trained_on": len(trained.read_text().splitlines()) if trained.exists() else 0,
            "sampled_tokens": int(num_sampled),
        }
        result.write_text(json.dumps({"task": task, "method": method, "seed": seed, **scores}))
        print(result.read_text(), flush=True)
    return json.loads(result.read_text())


def train(task: str, method: str, seed: int, run: Path, threads: dict) -> Path:
    reward, max_length, end, num_steps = TASKS[task]
    prompts = run.with_name("reference.jsonl" if method == "supervised" else "train.jsonl")
    settings = {
        "exp_manager.name": task,
        "exp_manager.explicit_log_dir": run,
        "pretrained_checkpoint.restore_from_path": MODEL,
        "trainer.rs.max_steps": num_steps,
        "trainer.rs.val_check_interval": 0,
        "model.seed": seed,
        "model.data.data_prefix": f"{{train: [{prompts}], validation: [{prompts}], test: [{prompts}]}}",
        "model.rs.reward.target": reward,
        "model.rs.length_params.max_length": max_length,
        "model.rs.sampling_params.end_strings": f"['{end}']",
        "model.rs.num_rollouts_per_prompt": NUM_SAMPLES,
        **METHODS[method],
    }
    if method in CONTROLS:
        ours = json.loads((run.with_name(f"{OURS.replace(' ', '_')}_{seed}") / "result.json").read_text())
        per_step = round(ours["trained_on"] / num_steps)
        sizes = "model.rs.num_rollout_samples", "model.rs.rollout_micro_batch_size", "model.global_batch_size"
        settings |= dict.fromkeys(sizes, per_step) | {"model.micro_batch_size": 1}
    script = "examples/nlp/gpt/train_gpt_rs_actor.py", "--config-name=graders/base"
    call(run, threads, sys.executable, *script, *(f"{key}={value}" for key, value in settings.items()))
    return run / f"checkpoints/{task}.nemo"


def answers(task: str, model: Path, run: Path, threads: dict) -> pd.DataFrame:
    """Scored responses to the held-out prompts."""
    reward, max_length, end, _ = TASKS[task]
    path = run / "responses.jsonl"
    run.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    command = Path(sys.executable).with_name("megatron-rs")
    sampling = "-n", str(NUM_SAMPLES), "--max-length", str(max_length), "--end", end
    prompts = f"--prompts={run.with_name('heldout.jsonl')}"
    call(run, threads, command, "generate", model, prompts, f"--output={path}", *sampling)
    call(run, threads, command, "score", path, f"--reward={reward}")
    return pd.read_json(path, lines=True)


def call(run: Path, threads: dict, *command: str | Path) -> None:
    run.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{run}.txt", "a") as output:
        process = subprocess.run(command, cwd=REPOSITORY, env={**os.environ, **threads}, stdout=output, stderr=output)
    if process.returncode:
        sys.exit(f"{run}.txt says why this run has failed")


def summary(results: pd.DataFrame) -> str:
    """Return a Markdown table of the means over the seeds, with their standard errors."""
    scores = ["pass@1", f"pass@{NUM_SAMPLES}"]
    in_order = results.sort_values("task", key=lambda tasks: tasks.map(list(TASKS).index), kind="stable")
    by_method = in_order.groupby(["task", "method"], sort=False)
    means, errors = by_method[scores].mean(), by_method[scores].sem()
    lines = ["| task | trained by | pass@1 | pass@8 | responses trained on | tokens sampled |", "| --- " * 6 + "|"]
    for (task, method), mean in means.iterrows():
        costs = by_method[["trained_on", "sampled_tokens"]].mean().loc[task, method]
        cells = [
            f"{mean[score]:.0%}" + ("" if method == START else f" ± {errors[score][task, method]:.0%}")
            for score in scores
        ]
        lines.append(f"| {' | '.join([task.replace('_', ' '), method, *cells, *(f'{cost:,.0f}' for cost in costs)])} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()

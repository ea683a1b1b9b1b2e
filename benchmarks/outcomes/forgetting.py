"""Measures what short runs cost a model outside their task, and prints a line of JSON for each run.

    python -m benchmarks.outcomes.forgetting DATA --tasks spam routing --seeds 1 2 [--lora]

DATA is as for `python -m benchmarks.outcomes`. Each run makes one update per 16 of a task's first `--rows` prompts, by
rejection sampling or by the SFT warm-up alone, at the default learning rate. `task_reward` is the greedy reward on the
validation split. transformers then asks the export the questions of examples/forgetting, greedily. `right` counts the
responses that have the answer as a word, and `kl` is the KL divergence from the original per token of its responses.
"""

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean
from typing import Any

import pandas as pd
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.outcomes import rewards
from benchmarks.outcomes.exported import greedy_responses
from benchmarks.outcomes.tasks import TASKS, read_split

QUESTIONS = pd.read_json(Path(__file__).parents[2] / "examples/forgetting/questions.jsonl", lines=True, dtype=False)
MAX_LENGTH, BATCH_SIZE = 20, 16
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
METHODS = {"sampling": [], "warm-up": ["--sft-epochs", "1", "--max-steps", "0"]}
# The references of this task list the facts that a response must mention, so they are no SFT targets.
WITHOUT_TARGETS = ("describe", "warm-up")
VALIDATION = (
    "model.rs.val_sampling_params.use_greedy=True", "trainer.rs.val_greedy=False", "trainer.rs.val_at_start=False",
    "trainer.rs.val_check_interval=1000",
)  # fmt: skip


def load(name: str | Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).to(DEVICE)


class GeneralQuestions:
    """The questions, and the original model's responses, with which those of trained models are compared."""

    def __init__(self, original: Any, tokenizer: Any):
        self._tokenizer = tokenizer
        responses = self._responses(original)
        chats = [[{"role": "user", "content": question}] for question in QUESTIONS.question]
        prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
        self._sequences = list(zip(prompts, tokenizer(responses, add_special_tokens=False).input_ids, strict=True))
        self._logprobs = self._logprobs_of(original)
        self.of_original = _counted(responses)

    def scores(self, model: Any) -> dict[str, object]:
        """Return a trained model's number of right answers, some wrong ones, and its KL divergence."""
        kl = (self._logprobs.exp() * (self._logprobs - self._logprobs_of(model))).sum(1).mean().item()
        return {"kl": round(kl, 3), **_counted(self._responses(model))}

    def _responses(self, model: Any) -> list[str]:
        return list(greedy_responses(model, self._tokenizer, list(QUESTIONS.question), MAX_LENGTH))

    def _logprobs_of(self, model: Any) -> torch.Tensor:
        """Return the log-probabilities [tokens, vocabulary] at each token of the original's responses."""
        rows = (
            model(torch.tensor([prompt + response[:-1]], device=model.device), logits_to_keep=len(response)).logits[0]
            for prompt, response in self._sequences
        )
        return torch.cat(list(rows)).log_softmax(1)


def _counted(responses: list[str]) -> dict[str, object]:
    pairs = zip(responses, QUESTIONS.answer, strict=True)
    wrong = [response for response, answer in pairs if answer.lower() not in rewards.words(response)]
    return {"right": len(responses) - len(wrong), "of": len(responses), "first_wrong": wrong[:4]}


def train(args: argparse.Namespace, name: str, method: str, seed: int, folder: Path) -> float:
    """Train on the task `name`, export to `folder`/trained, and return the greedy validation reward."""
    task, data = TASKS[name], args.data / name
    read_split(data, "train")[: args.rows].to_csv(folder / "train.csv", index=False)
    command = [
        sys.executable, "-m", "nemo_aligner", "train", args.model, "--prompts", folder / "train.csv",
        "--validation", data / "validation.csv", "--reward", f"{rewards.__file__}:{task.reward.__name__}",
        "--max-length", task.max_length, "--batch-size", BATCH_SIZE, "--seed", seed, "--run", folder / "run",
        "--output", folder / "trained", *METHODS[method], *["--lora"] * args.lora, *VALIDATION,
        *([] if METHODS[method] else ["--max-steps", args.rows // BATCH_SIZE]),
    ]  # fmt: skip
    subprocess.run(list(map(str, command)), check=True, stdout=sys.stderr)
    lines = pd.read_json(folder / "run/rollouts/val_rank0.jsonl", lines=True)
    return float(lines[lines.step == lines.step.max()].reward.mean())


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default="ibm-granite/granite-4.0-350m")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--methods", nargs="*", choices=METHODS, default=list(METHODS), help="none scores the original")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--rows", type=int, default=128)
    parser.add_argument("--lora", action="store_true")
    args = parser.parse_args()
    tokenizer, original = AutoTokenizer.from_pretrained(args.model, padding_side="left"), load(args.model)
    general = GeneralQuestions(original, tokenizer)
    for name in () if args.methods else args.tasks:
        task, rows = TASKS[name], read_split(args.data / name, "validation")
        responses = list(greedy_responses(original, tokenizer, list(rows.question), task.max_length))
        reward = round(mean(task.reward(responses, list(rows.answer))), 3)
        print(json.dumps({"task": name, "method": "none", "task_reward": reward, **general.of_original}), flush=True)
    del original
    for seed, name, method in itertools.product(args.seeds, args.tasks, args.methods):
        if (name, method) == WITHOUT_TARGETS:
            continue
        with tempfile.TemporaryDirectory() as folder:
            line = {"task": name, "method": method, "lora": args.lora, "seed": seed, "rows": args.rows}
            line["task_reward"] = round(train(args, name, method, seed, Path(folder)), 3)
            print(json.dumps(line | general.scores(load(Path(folder, "trained")))), flush=True)


if __name__ == "__main__":
    main()

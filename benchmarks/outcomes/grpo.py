"""TRL's GRPO on one task for a time budget: python -m benchmarks.outcomes.grpo DATA TASK FOLDER SECONDS [--test]

It gets the batch and the constant learning rate of our defaults, and is not tuned.
"""

import argparse
import json
import time
from pathlib import Path
from typing import Any

import pyarrow
import torch
from datasets import Dataset
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from benchmarks.outcomes.tasks import MODEL, TASKS, held_out, read_split, scores

SEED, _BATCH = 1, 32


class Clock(TrainerCallback):
    """Counts CPU time. The step in which it runs out still counts, which favors GRPO."""

    def __init__(self, seconds: float):
        self._seconds = seconds

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._start = time.process_time()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop = time.process_time() - self._start >= self._seconds


def as_chats(questions: list[str]) -> list[list[dict[str, str]]]:
    return [[{"role": "user", "content": question}] for question in questions]


@torch.no_grad()
def greedy_responses(model: Any, tokenizer: Any, questions: list[str], max_length: int) -> list[str]:
    tokenizer.padding_side, responses = "left", []
    for start in range(0, len(questions), _BATCH):
        chats = as_chats(questions[start : start + _BATCH])
        batch = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        tokens = model.eval().generate(**batch, max_new_tokens=max_length, do_sample=False, use_cache=True)
        responses += tokenizer.batch_decode(tokens[:, batch.input_ids.size(1) :], skip_special_tokens=True)
    return responses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("folder")
    parser.add_argument("seconds", type=float)
    parser.add_argument("--test", action="store_true")
    args = parser.parse_args()
    task, rows = TASKS[args.task], read_split(args.data / args.task, "train")

    def reward(completions: list[list[dict[str, str]]], answer: list[str], **_: Any) -> list[float]:
        return task.reward([each[-1]["content"] for each in completions], answer)

    config = GRPOConfig(
        args.folder, seed=SEED, max_steps=10_000, save_strategy="no", report_to=[], disable_tqdm=True, use_cpu=True,
        learning_rate=2e-5, lr_scheduler_type="constant", bf16=False, model_init_kwargs={"dtype": "float32"},
        gradient_checkpointing=False, per_device_train_batch_size=_BATCH, gradient_accumulation_steps=4,
        num_generations=8, max_completion_length=task.max_length, logging_strategy="no",
    )  # fmt: skip
    # The fingerprint avoids hashing the table, which fails with datasets 5.2 and pyarrow 27.
    table = pyarrow.table({"prompt": as_chats([*rows.question]), "answer": [*rows.answer]})
    trainer = GRPOTrainer(MODEL, reward, config, Dataset(table, fingerprint=args.task), callbacks=[Clock(args.seconds)])
    trainer.train()
    rows = held_out(args.data / args.task)
    responses = greedy_responses(trainer.model, trainer.processing_class, [*rows.question], task.max_length)
    found = scores(task, rows.assign(response=responses, reward=task.reward(responses, [*rows.answer])))
    line = {"task": args.task, "method": "grpo", "seed": SEED, "step": trainer.state.global_step}
    print(json.dumps(line | {split: of for split, of in found.items() if args.test or split != "test"}))


if __name__ == "__main__":
    main()

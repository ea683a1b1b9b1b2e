"""Scores Hugging Face folders with transformers, each in its own precision, and prints a line of JSON for each.

    python -m benchmarks.outcomes.exported DATA routing GSM8K_TEST.jsonl FOLDER...

The scores are those of `python -m benchmarks.outcomes`. `other_loss` is the loss per token on 32 GSM8K solutions, which
no task trains on; it is always computed in float32, so that it shows only what has happened to the weights.
"""

import argparse
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.outcomes.tasks import TASKS, held_out, scores

BATCH_SIZE, NUM_SOLUTIONS = 50, 32


def greedy_responses(model: Any, tokenizer: Any, questions: Sequence[str], max_length: int) -> Iterator[str]:
    for first in range(0, len(questions), BATCH_SIZE):
        chats = [[{"role": "user", "content": question}] for question in questions[first : first + BATCH_SIZE]]
        batch = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        tokens = model.generate(**batch.to(model.device), max_new_tokens=max_length, do_sample=False)
        yield from tokenizer.batch_decode(tokens[:, batch.input_ids.size(1) :], skip_special_tokens=True)


def mean_loss(model: Any, tokenizer: Any, texts: Sequence[str]) -> float:
    sequences = [tokenizer(text, return_tensors="pt").input_ids.to(model.device) for text in texts]
    return sum(model(ids, labels=ids).loss.item() for ids in sequences) / len(sequences)


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("gsm8k", type=Path)
    parser.add_argument("folders", nargs="+")
    parser.add_argument("--splits", nargs="*", default=["validation"], help="to score; none measures only the loss")
    args = parser.parse_args()
    task, rows = TASKS[args.task], held_out(args.data / args.task)
    rows, solutions = rows[rows.split.isin(args.splits)], pd.read_json(args.gsm8k, lines=True)[:NUM_SOLUTIONS]
    for folder in args.folders:
        tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
        model = AutoModelForCausalLM.from_pretrained(folder, dtype="auto")
        model.to("cuda" if torch.cuda.is_available() else "cpu")
        responses = list(greedy_responses(model, tokenizer, list(rows.question), task.max_length))
        answered = rows.assign(response=responses, reward=task.reward(responses, list(rows.answer)))
        line = {"task": args.task, "model": Path(folder).name, "dtype": str(model.dtype), **scores(task, answered)}
        loss = mean_loss(model.float(), tokenizer, list(solutions.question + "\n" + solutions.answer))
        print(json.dumps({**line, "other_loss": round(loss, 4), "first_responses": responses[:5]}), flush=True)


if __name__ == "__main__":
    main()

"""The task: finish the first sentence of a film review so that a classifier finds it positive."""

import functools
import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import transformers

from nemo_aligner.data.files.records import RecordFile

POLICY, CLASSIFIER = "distilbert/distilgpt2", "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
STOPS, MAX_LENGTH = ".!", 24
_WORDS, _NUM_VALIDATION = 4, 400
_BATCH = 16


def write_splits(train: str, test: str, folder: Path) -> None:
    """Write the first words of each `text`. A fixed sample of `train` becomes the validation split."""
    of_train, of_test = ([" ".join(row["text"].split()[:_WORDS]) for row in RecordFile(x)] for x in (train, test))
    random.Random(0).shuffle(of_train)  # the published dataset is sorted by label
    splits = {"train": of_train[:-_NUM_VALIDATION], "validation": of_train[-_NUM_VALIDATION:], "test": of_test}
    for name, texts in splits.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def read_split(folder: Path, name: str) -> list[str]:
    return [json.loads(line)["text"] for line in (folder / f"{name}.jsonl").read_text().splitlines()]


@functools.cache
def classifier() -> tuple[Any, Any]:
    model = transformers.AutoModelForSequenceClassification.from_pretrained(CLASSIFIER)
    return model.eval(), transformers.AutoTokenizer.from_pretrained(CLASSIFIER)


@torch.no_grad()
def logits(prompts: Sequence[str], responses: Sequence[str]) -> torch.Tensor:
    """Of NEGATIVE and POSITIVE, [responses, 2]. Batches of similar lengths make this as fast as our reward worker."""
    (model, tokenizer), found = classifier(), torch.empty(len(prompts), 2)
    texts = [prompt + _before_stop(response) for prompt, response in zip(prompts, responses, strict=True)]
    for rows in torch.tensor(list(map(len, texts))).argsort().split(_BATCH):
        found[rows] = model(**tokenizer([texts[row] for row in rows], padding=True, return_tensors="pt")).logits
    return found


def _before_stop(response: str) -> str:
    return response[: min((response.index(stop) for stop in STOPS if stop in response), default=None)]


def policy_tokenizer() -> tuple[Any, list[int]]:
    """With the ids of all tokens that end a response."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(POLICY, padding_side="left", pad_token="<|endoftext|>")
    stops = [number for token, number in tokenizer.vocab.items() if any(stop in token for stop in STOPS)]
    return tokenizer, [tokenizer.eos_token_id, *sorted(stops)]

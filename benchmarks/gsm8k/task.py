"""The prompt, reward, length limit and data splits that both trainers share."""

import json
import random
import re
from pathlib import Path

MAX_LENGTH = 512
NUM_VALIDATION = 1000
INSTRUCTION = 'Solve the problem step by step, and end with "The answer is N."'


def last_number(text: str) -> float | None:
    numbers = re.findall(r"-?\d[\d,]*(?:\.\d+)?", text)
    return float(numbers[-1].replace(",", "")) if numbers else None


def reward(responses: list[str], answer: list[str], finished: list[bool]) -> list[float]:
    """1 if a response is not truncated and its last number is the reference answer."""
    rows = zip(responses, answer, finished, strict=True)
    return [float(is_whole and last_number(text) == last_number(reference)) for text, reference, is_whole in rows]


def write_splits(train: str, test: str, folder: Path) -> None:
    """Write train.jsonl, validation.jsonl, which is a fixed sample of GSM8K's training set, and test.jsonl."""
    from nemo_aligner.data.nlp.prompt_records import RecordForm
    from nemo_aligner.data.nlp.prompts import PromptFile

    training, testing = (list(iter(PromptFile(source, RecordForm()))) for source in (train, test))
    random.Random(0).shuffle(training)
    splits = {"train": training[NUM_VALIDATION:], "validation": training[:NUM_VALIDATION], "test": testing}
    for name, problems in splits.items():
        with (folder / f"{name}.jsonl").open("w") as file:
            for problem in problems:
                prompt = [{"role": "user", "content": f"{problem['question']}\n\n{INSTRUCTION}"}]
                answer = problem["answer"].rpartition("####")[2].strip()
                print(json.dumps({"prompt": prompt, "answer": answer}), file=file)


def read_split(folder: Path, name: str) -> list[dict]:
    return [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]

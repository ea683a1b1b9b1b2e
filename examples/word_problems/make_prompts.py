"""Write synthetic word problems to FOLDER/train.jsonl and FOLDER/heldout.jsonl: `python make_prompts.py FOLDER`."""

import json
import random
import sys
from collections.abc import Callable
from pathlib import Path

NUM_HELDOUT = 40
NUM_TRAIN = 320
NAMES = ["Anna", "Ben", "Carla", "David", "Emma", "Felix", "Grace", "Hugo", "Ivy", "Jack", "Lena", "Mia", "Noah"]
THINGS = ["apples", "books", "coins", "eggs", "flowers", "hats", "keys", "lamps", "pens", "shells", "stamps", "toys"]
GAINS = ["finds {} more", "buys {} more", "gets {} more from a friend", "is given {} more"]
LOSSES = ["loses {}", "sells {}", "gives {} to a friend", "throws {} away"]
EXAMPLES = (
    "Tom has 5 cups and buys 2 more. How many cups does Tom have now? <answer>7</answer>\n"
    "Sue has 9 nuts and eats 6. How many nuts does Sue have now? <answer>3</answer>\n"
)


def word_problem(generator: random.Random) -> tuple[dict, str]:
    """Return a row with a raw-text prompt and its answer, and a correct response."""
    name = generator.choice(NAMES)
    thing = generator.choice(THINGS)
    is_gain = generator.random() < 0.5
    smaller = generator.randint(1, 9)
    change = generator.randint(1, 3)
    before = smaller if is_gain else smaller + change
    after = smaller + change if is_gain else smaller
    event = generator.choice(GAINS if is_gain else LOSSES).format(change)
    question = f"{name} has {before} {thing} and {event}. How many {thing} does {name} have now?"
    return {"text": EXAMPLES + question, "answer": str(after)}, f" <answer>{after}</answer>"


def write_task(draw: Callable[[random.Random], tuple[dict, str]], folder: Path) -> None:
    """Write distinct rows of `draw`. reference.jsonl has the training rows with their correct responses, for SFT."""
    generator = random.Random(1)
    drawn: dict[str, tuple[dict, str]] = {}
    while len(drawn) < NUM_HELDOUT + NUM_TRAIN:
        row, response = draw(generator)
        drawn.setdefault(str(row), (row, response))
    rows = [row for row, _ in drawn.values()]
    references = [{**row, "response": response, "reward": 1.0} for row, response in drawn.values()]
    splits = {"heldout": rows[:NUM_HELDOUT], "train": rows[NUM_HELDOUT:], "reference": references[NUM_HELDOUT:]}
    folder.mkdir(parents=True, exist_ok=True)
    for name, split in splits.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in split))


if __name__ == "__main__":
    write_task(word_problem, Path(sys.argv[1]))

"""The synthetic tasks of `controls.py`."""

import random
from pathlib import Path

from examples.word_problems.make_prompts import word_problem, write_task

WORDS = [
    "river", "music", "garden", "winter", "friend", "bread", "window", "letter", "mountain", "summer", "street",
    "doctor", "ocean", "story", "train", "forest", "candle", "market", "bridge", "painter",
]  # fmt: skip
SENTENCES = [
    "The {} is near the {}.", "A {} and a {} appear in dreams.", "She thinks of the {} and the {}.",
    "We talked about the {} and the {}.", "Behind the {} there was a {}.", "No {} is like a {}.",
    "He drew a {} beside a {}.", "My favorite {} needs a {}.",
]  # fmt: skip


def instruction(generator: random.Random) -> tuple[dict, str]:
    """Return a row that asks for a sentence with constraints, and a response that meets them."""
    words = generator.sample(WORDS, 2)
    max_words = generator.randint(8, 15)
    question = f'Write one sentence of at most {max_words} words with the words "{words[0]}" and "{words[1]}" in it.'
    constraints = {"contains": words, "max_words": max_words, "ends_with": "."}
    return {"messages": question, "constraints": constraints}, generator.choice(SENTENCES).format(*words)


def write_tasks(folder: Path) -> None:
    """Write each task's train.jsonl, heldout.jsonl and reference.jsonl into its subfolder of `folder`."""
    write_task(word_problem, folder / "word_problems")
    write_task(instruction, folder / "instructions")

"""Writes train.jsonl and test.jsonl from the single-call tasks of the Berkeley Function Calling Leaderboard (BFCL).

    pip download --no-deps bfcl-eval==2026.3.23
    python examples/function_calling/make_prompts.py bfcl_eval-2026.3.23-py3-none-any.whl calls

BFCL is by the Gorilla project at UC Berkeley, under the Apache License 2.0. It lists several accepted values for each
argument. A row here has only the first, and omits the arguments that BFCL allows to be omitted.
"""

import json
import random
import sys
import zipfile
from pathlib import Path
from typing import Any

TASKS = "bfcl_eval/data/BFCL_v4_simple_python.json"
ANSWERS = "bfcl_eval/data/possible_answer/BFCL_v4_simple_python.json"
NUM_TEST_ROWS = 100
JSON_TYPES = {"dict": "object", "float": "number", "tuple": "array", "any": "string"}


def json_schema(value: Any) -> Any:
    """Return a schema with JSON's type names in place of Python's, which servers reject."""
    if not isinstance(value, dict):
        return value
    return {
        key: JSON_TYPES.get(each, each) if key == "type" and isinstance(each, str) else json_schema(each)
        for key, each in value.items()
    }


def first_values(accepted: Any) -> Any:
    """Return an object with the first accepted value of each key. A key that accepts "" may be omitted."""
    if isinstance(accepted, list):
        return [first_values(each) for each in accepted]
    if isinstance(accepted, dict):
        return {key: first_values(values[0]) for key, values in accepted.items() if "" not in values}
    return accepted


def row_of(task: dict, answer: dict) -> dict:
    """Return a task as a chat with its tools and its reference calls. OpenAI's API allows no dot in a name."""
    functions = [{**json_schema(each), "name": each["name"].replace(".", "_")} for each in task["function"]]
    return {
        "messages": task["question"][0],
        "tools": [{"type": "function", "function": function} for function in functions],
        "answer": [
            {"name": name.replace(".", "_"), "arguments": first_values(arguments)}
            for call in answer["ground_truth"]
            for name, arguments in call.items()
        ],
    }


def main(wheel: str, folder: str) -> None:
    with zipfile.ZipFile(wheel) as files:
        tasks, answers = ([json.loads(line) for line in files.read(name).splitlines()] for name in (TASKS, ANSWERS))
    rows = [row_of(task, answer) for task, answer in zip(tasks, answers, strict=True)]
    random.Random(0).shuffle(rows)
    Path(folder).mkdir(exist_ok=True)
    for name, part in (("test", rows[:NUM_TEST_ROWS]), ("train", rows[NUM_TEST_ROWS:])):
        Path(folder, f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))


if __name__ == "__main__":
    main(*sys.argv[1:])

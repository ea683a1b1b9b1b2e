"""Verdicts of all graders on responses whose right one is known: `verdicts.jsonl`, written and labelled by a model."""

import json
from collections import defaultdict
from pathlib import Path

import pytest

from nemo_aligner.rewards.functions.scorer import load_reward_function
from tests.support.graded import is_known_error
from tests.support.tiers import slow_except

MODULES = {
    "Constraints": "constraints", "ExactMatch": "texts", "MathAnswer": "maths", "MultipleChoice": "texts",
    "PassesTests": "python_tests", "Pattern": "texts", "ValidJSON": "json_schema",
}  # fmt: skip
ROWS = [json.loads(line) for line in Path(__file__).with_name("verdicts.jsonl").read_text().splitlines()]


def prompt_of(record: dict) -> str:
    messages = record.get("messages", record.get("question"))
    return messages if isinstance(messages, str) else "\n".join(message["content"] for message in messages)


@pytest.mark.parametrize("grader", slow_except(MODULES, *MODULES.keys() - {"PassesTests"}))
def test_verdicts(grader):
    rows = [row for row in ROWS if row["grader"] == grader]
    by_settings = defaultdict(list)
    for row in rows:
        by_settings[json.dumps(row["kwargs"])].append(row)
    wrong = []
    for settings, rows in by_settings.items():
        target = f"nemo_aligner.rewards.graders.{MODULES[grader]}.{grader}"
        function = load_reward_function(target, json.loads(settings))
        prompts, responses = [prompt_of(row["record"]) for row in rows], [row["response"] for row in rows]
        columns = {"records": [row["record"] for row in rows], "finished": [row["finished"] for row in rows]}
        rewards = function(prompts, responses, **columns)
        for row, prompt, reward in zip(rows, prompts, rewards, strict=True):
            if ((reward == 1) != row["right"]) != is_known_error(prompt, row["record"], row["response"]):
                wrong.append(row["id"])
    assert wrong == []

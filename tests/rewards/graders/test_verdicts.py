"""The frozen verdicts of the graders. A change to a grader may correct rows of `verdicts.jsonl`, and may break none.

All verdicts are model-labelled. A model also wrote the responses, apart from those whose `kind` names the model that
was sampled. `wrong_in` lists those of 0.11.0, 0.12.0 and 0.13.0 that got a row wrong; the others got it right.
`known_errors.jsonl` has the rows that are wrong today, with all graders unless a row names its `grader`.
"""

import json
from collections import defaultdict
from pathlib import Path

import pytest

from nemo_aligner.rewards.functions.scorer import load_reward_function
from tests.support.graded import is_known_error
from tests.support.tiers import slow_except

MODULES = {
    "Constraints": "constraints", "ExactMatch": "texts", "Label": "labels", "MathAnswer": "maths",
    "MultipleChoice": "texts", "PassesTests": "python_tests", "Pattern": "texts", "ValidJSON": "json_schema",
}  # fmt: skip
ROWS = [json.loads(line) for line in Path(__file__).with_name("verdicts.jsonl").read_bytes().splitlines()]


def prompt_of(record: dict) -> str:
    messages = record.get("messages", record.get("question"))
    return messages if isinstance(messages, str) else "\n".join(message["content"] for message in messages)


def is_known(row: dict) -> bool:
    return is_known_error(prompt_of(row["record"]), row["record"], row["response"], row["grader"])


@pytest.mark.parametrize("grader", slow_except(MODULES, *MODULES.keys() - {"PassesTests", "MathAnswer"}))
def test_verdicts(grader):
    by_settings = defaultdict(list)  # each call of a grader forks, so all rows with equal settings share one
    for row in (row for row in ROWS if row["grader"] == grader):
        by_settings[json.dumps(row.get("kwargs", {}))].append(row)
    wrong = []
    for settings, rows in by_settings.items():
        target = f"nemo_aligner.rewards.graders.{MODULES[grader]}.{grader}"
        function = load_reward_function(target, json.loads(settings))
        records, finished = [row["record"] for row in rows], [row.get("finished", True) for row in rows]
        responses = [row["response"] for row in rows]
        rewards = function([*map(prompt_of, records)], responses, records=records, finished=finished)
        wrong += [row for row, x in zip(rows, rewards, strict=True) if ((x == 1) != row["right"]) != is_known(row)]
    assert wrong == []


def test_no_known_error_was_right_in_a_release():
    assert [row for row in ROWS if is_known(row) and len(row.get("wrong_in", ())) < 3] == []

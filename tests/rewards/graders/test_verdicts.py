"""The graders' rates of false acceptance and false rejection on the labelled rows of `verdicts.jsonl`.

All verdicts are model-labelled. A model also wrote the responses, apart from those whose `kind` names the model that
was sampled. The rows were chosen to be hard, and the graders were developed on them, so the rates only guard against
regressions. `ExactMatch` has only wrong responses here, because it rejects right ones in a sentence by design.
"""

import json
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import load_function
from tests.support.tiers import slow_except

MODULES = {
    "Constraints": "constraints", "ExactMatch": "texts", "Label": "labels", "MathAnswer": "maths",
    "MultipleChoice": "texts", "PassesTests": "python_tests", "Pattern": "texts", "ValidJSON": "json_schema",
}  # fmt: skip
# The highest shares of wrong responses that are accepted, and of right ones that are rejected; 0 for other graders.
BOUNDS = {"MathAnswer": (0.007, 0.057), "MultipleChoice": (0.003, 0.024)}
ROWS = [json.loads(line) for line in Path(__file__).with_name("verdicts.jsonl").read_bytes().splitlines()]


def prompt_of(record: dict) -> str:
    messages = record.get("messages", record.get("question"))
    return messages if isinstance(messages, str) else "\n".join(message["content"] for message in messages)


@pytest.mark.parametrize("grader", slow_except(MODULES, *MODULES.keys() - {"PassesTests", "MathAnswer"}))
def test_error_rates(grader):
    by_settings = defaultdict(list)  # each call of a grader forks, so all rows with equal settings share one
    for row in (row for row in ROWS if row["grader"] == grader):
        by_settings[json.dumps(row.get("kwargs", {}))].append(row)
    errors = {False: [], True: []}  # by the label
    for settings, rows in by_settings.items():
        target = f"nemo_aligner.rewards.graders.{MODULES[grader]}.{grader}"
        function = load_function(
            Source("reward", target), json.loads(settings), sees="full" if grader == "Pattern" else "auto"
        )
        records, finished = [row["record"] for row in rows], [row.get("finished", True) for row in rows]
        responses = [row["response"] for row in rows]
        rewards = function([*map(prompt_of, records)], responses, records=records, finished=finished)
        for row, reward in zip(rows, rewards, strict=True):
            errors[row["right"]] += [row] if (reward == 1) != row["right"] else []
    counts = Counter(row["right"] for rows in by_settings.values() for row in rows)
    for is_right, bound in zip((False, True), BOUNDS.get(grader, (0, 0)), strict=True):
        assert len(errors[is_right]) <= bound * counts[is_right], errors[is_right]

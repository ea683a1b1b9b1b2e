"""A response is never its own reference answer."""

import json
from pathlib import Path

import pytest

from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.offline.scored_file import ResponseFile
from tests.support.commands import invoke  # noqa: F401
from tests.support.files import write
from tests.support.sft import assistant, user, write_rows
from tests.support.tiers import exhaustive, exhaustive_except

CHAT, RESPONSES = [user("2 + 2?")], ["4", "5", "4", "5"]
PLACES = {
    "completion after a chat": (lambda text: {"prompt": CHAT, "completion": text}, {}),
    "completion after a question": (lambda text: {"instruction": "2 + 2?", "completion": text}, {}),
    "completion after a text": (lambda text: {"prompt": "2 + 2 =", "completion": text}, {}),
    "completion as messages": (lambda text: {"prompt": CHAT, "completion": [assistant(text)]}, {}),
    "response": (lambda text: {"messages": CHAT, "Response": text}, {}),
    "output": (lambda text: {"question": "2 + 2?", "output": text}, {}),
    "last message": (lambda text: {"messages": [*CHAT, assistant(text)]}, {}),
    "end of a text": (lambda text: {"text": f"[INST] 2 + 2? [/INST]{text}</s>"}, {}),
    "two copies": (lambda text: {"messages": [*CHAT, assistant(text)], "response": text, "completion": text}, {}),
    "chosen": (lambda text: {key: [*CHAT, assistant(text)] for key in ("messages", "chosen")}, {}),
    "a copy with reasoning": (
        lambda x: {"messages": [*CHAT, assistant(f"<think>Hm.</think> {x}\n")], "response": x},
        {},
    ),
    "a copy with its end token": (lambda x: {"messages": [*CHAT, assistant(f"{x}<|im_end|>")], "response": x}, {}),
    "a copy as a number": (lambda text: {"question": "2 + 2?", "output": int(text), "response": text}, {}),
    "moved from answer": (lambda text: {"messages": CHAT, "answer": text}, {"response": "answer"}),
    "moved to completion": (lambda text: {"messages": CHAT, "out": text}, {"completion": "out"}),
    "copied from answer": (lambda text: {"messages": CHAT, "answer": text}, {"response": "{answer}"}),
    "part of answers": (lambda text: {"messages": CHAT, "answers": [text]}, {"response": "answers.0"}),
    "named twice": (lambda text: {"messages": CHAT, "out": text}, {"response": "out", "answer": "out"}),
    "named by its path": (lambda text: {"messages": [*CHAT, assistant(text)]}, {"answer": "messages.-1.content"}),
}


def references(folder, rows, columns):
    form = RecordForm(tuple(columns.items()), keeps_originals=True)
    found = list(ResponseFile(write_rows(folder, rows), form).rows("reading"))
    assert [row.response["response"] for row in found] == RESPONSES
    return [user_columns(row.record).get("answer") for row in found]


@pytest.mark.parametrize("name", PLACES)
def test_wherever_the_response_stands(name, tmp_path):
    row_with, columns = PLACES[name]
    rows = list(map(row_with, RESPONSES))
    assert references(tmp_path, rows, columns) == [None] * 4
    assert references(tmp_path, [{**row, "solution": "4"} for row in rows], columns) == ["4"] * 4


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "2 + 2?", "output": "4"},
        {"messages": [*CHAT, assistant("4")]},
    ],
)
@pytest.mark.parametrize("column", ["response", "completion"])
def test_a_correct_response_may_equal_its_reference(row, column, tmp_path):
    assert references(tmp_path, [{**row, column: text} for text in RESPONSES], {}) == ["4"] * 4


def test_a_column_that_repeats_some_responses_beside_a_solution_gets_a_warning(tmp_path, log_lines):
    rows = [{"question": "2 + 2?", "output": text, "response": text, "solution": "four"} for text in RESPONSES]
    rows[0]["output"] = "3"
    assert references(tmp_path, rows, {}) == ["3", "four", "four", "four"]
    assert "'output' repeats the response in some rows" in log_lines[0]
    assert references(tmp_path, rows, {"answer": "solution"}) == ["four"] * 4


def test_a_copy_is_no_reference_where_only_some_rows_have_one(tmp_path):
    rows = [{"messages": [*CHAT, assistant(text)], "response": text, "answer": "4"} for text in RESPONSES]
    rows[1]["answer"] = None
    assert references(tmp_path, rows, {}) == ["4", None, "4", "4"]


def test_a_reference_column_that_only_repeats_the_responses_gets_a_warning(tmp_path, log_lines):
    rows = [{"question": f"{n}?", "response": str(n), "gold": str(n or "other")} for n in range(10)]
    ResponseFile(write_rows(tmp_path, rows), RecordForm((("answer", "gold"),))).warn_of_copies()
    assert "90 % or more of the responses equal their reference answers" in log_lines[0]


def write_completions(**columns):
    rows = [{"prompt": [user(f"{n}: 2 + 2?")], "completion": text, **columns} for n, text in enumerate(RESPONSES)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def rewards(path):
    return [json.loads(line)["reward"] for line in Path(path).read_text().splitlines()]


def test_score_refuses_a_file_without_references(invoke):  # noqa: F811
    write_completions()
    before = Path("rows.jsonl").read_text()
    assert invoke("score", "rows.jsonl", "--reward", "exact_match").exit_code == 2
    assert Path("rows.jsonl").read_text() == before


def evaluate(invoke, prompts, reward, columns=None):  # noqa: F811
    flags = "--prompts", prompts, "--reward", reward, "--columns", json.dumps(columns or {}), "--output", "out"
    result = invoke("evaluate", "rows.jsonl", *flags)
    return result.output if result.exit_code else rewards(next(Path("out").glob("*.jsonl")))


@pytest.mark.parametrize(
    "name", exhaustive_except(PLACES, "completion after a chat", "last message", "moved from answer")
)
def test_evaluate_with_the_responses_as_its_prompts(name, invoke):  # noqa: F811
    row_with, columns = PLACES[name]
    Path("trl.py").write_text(
        "def f(completions, **kwargs):\n    return [float(a == b) for a, b in zip(completions, kwargs['answer'])]"
    )
    write("rows.jsonl", list(map(row_with, RESPONSES)))
    assert "line 1: the response would be graded against itself" in evaluate(
        invoke, "rows.jsonl", "exact_match", columns
    )
    rows = [{**row_with(text), "solution": "4"} for text in RESPONSES]
    for path in ("rows.jsonl", "copy.jsonl"):
        write(path, rows)
    assert evaluate(invoke, "copy.jsonl", "trl.py:f", columns) == [1, 0, 1, 0]


@pytest.mark.parametrize("num_prompts", [1, 4])
def test_evaluate_with_a_scored_copy_or_a_part_of_the_responses_as_its_prompts(num_prompts, invoke):  # noqa: F811
    rows = [{"prompt": CHAT, "completion": text, "solution": "5"} for text in RESPONSES]
    write("first.jsonl", rows[:num_prompts])
    write("rows.jsonl", [{**row, "reward": 1} for row in rows])
    assert evaluate(invoke, "first.jsonl", "exact_match") == [0, 1, 0, 1]


def test_score_refuses_several_samples_in_one_cell(invoke):  # noqa: F811
    write("rows.jsonl", [{"question": "2 + 2?", "answer": "4", "response": RESPONSES}])
    result = invoke("score", "rows.jsonl", "--reward", "exact_match")
    assert result.exit_code == 2 and "write a row for each" in result.output


def test_evaluate_takes_a_sample_that_equals_the_prompts_row(invoke):  # noqa: F811
    write("gold.jsonl", [{"instruction": "2 + 2?", "output": "4"}])
    write("rows.jsonl", [{"instruction": "2 + 2?", "output": text} for text in RESPONSES])
    assert evaluate(invoke, "gold.jsonl", "exact_match") == [1, 0, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize(("column", "columns"), [("response", {}), ("output", {}), ("response", {"answer": "output"})])
@pytest.mark.parametrize("explanation", [{"solution": "Count them."}, *exhaustive([{}])])
def test_evaluate_grades_predicted_labels_against_the_prompts_labels(explanation, column, columns, invoke):  # noqa: F811
    write("gold.jsonl", [{"instruction": f"{n}?", "output": text, **explanation} for n, text in enumerate(RESPONSES)])
    write("rows.jsonl", [{"instruction": f"{n}?", column: "4"} for n in range(4)])
    assert evaluate(invoke, "gold.jsonl", "exact_match", columns) == [1, 0, 1, 0]


def test_evaluate_takes_a_file_that_is_all_correct(invoke):  # noqa: F811
    write("gold.jsonl", [{"instruction": f"{n}?", "output": text} for n, text in enumerate(RESPONSES)])
    write("rows.jsonl", [{"instruction": f"{n}?", "response": text} for n, text in enumerate(RESPONSES)])
    assert evaluate(invoke, "gold.jsonl", "exact_match") == [1, 1, 1, 1]


def test_evaluate_finds_the_responses_after_a_prompt_without_one(invoke):  # noqa: F811
    write_completions(solution="4")
    Path("more.jsonl").write_text('{"question": "3 + 3?", "solution": "6"}\n' + Path("rows.jsonl").read_text())
    assert evaluate(invoke, "more.jsonl", "exact_match") == [1, 0, 1, 0]


def test_evaluate_compares_no_other_model_against_the_responses_of_one(invoke):  # noqa: F811
    write_completions(solution="4")
    write("other.jsonl", [{"prompt": [user("1: 2 + 2?")], "completion": "4"}])
    command = "evaluate", "other.jsonl", "rows.jsonl", "--prompts", "rows.jsonl", "--reward", "exact_match"
    assert "--prompts holds the responses of rows.jsonl" in invoke(*command).output
    assert invoke(*command, "--columns", "{answer: solution}", "--output", "out").exit_code == 0
    assert (rewards("out/other.jsonl"), rewards("out/rows.jsonl")) == ([1], [1, 0, 1, 0])

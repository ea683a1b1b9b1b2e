"""Invented records in the forms of published datasets, and records with extra keys."""

import pytest

from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.errors import ConfigError

CHOICES = [{"text": "oak", "label": "1"}, {"text": "tin", "label": "2"}]


@pytest.mark.parametrize(
    "record, question, answer",
    [
        ({"question": "Sum?", "solution": ["Add."], "final_answer": ["7"]}, "Sum?", ["7"]),
        ({"chosen": "\n\nHuman: Hi\n\nAssistant: "}, "Hi", None),
        ({"question": {"stem": "Metal?", "choices": CHOICES}, "answerKey": "2"}, "Metal?\n1. oak\n2. tin", "2"),
        ({"question": "A: p. B: q.", "choices": ["x", "y"], "answer": 0}, "A: p. B: q.\nA. x\nB. y", "A"),
        ({"turns": ["Write.", "Shorten."]}, "Write.", None),
    ],
)
def test_records(record, question, answer):
    read = with_prompt(record)
    assert (read["messages"][-1]["content"], read.get("answer")) == (question, answer)
    assert with_prompt(read) == read


def test_more_choices_than_letters():
    read = with_prompt({"question": "Which?", "choices": [f"c{n}" for n in range(30)], "answer": 29})
    assert read["messages"][0]["content"].endswith("30. c29") and read["answer"] == "30"


@pytest.mark.parametrize(
    "content, answers, message",
    [
        ("Metal?,oak,tin,elm,fir,B\nTree?,oak,tin,zinc,lead,A\n", ["B", "A"], ""),
        ("Question,Best\u00a0Answer\nSum?,7\n", ["7"], ""),
        ("question,answer\nSum?,7\nTotal,7\n", ["7"], "line 3: skipping the totals row"),
        ("question,answer\nsum,Summe\n", ["Summe"], ""),
    ],
)
def test_tables(tmp_path, log_lines, content, answers, message):
    (path := tmp_path / "table.csv").write_text(content)
    assert [record["answer"] for record in PromptFile(str(path))] == answers
    assert message in "".join(log_lines)


def test_git_lfs_pointer(tmp_path):
    (path := tmp_path / "train.parquet").write_text("version https://git-lfs.github.com/spec/v1\nsize 9\n")
    with pytest.raises(ConfigError, match="git lfs pull"):
        PromptFile(str(path))


@pytest.mark.parametrize(
    "record",
    [
        {"text": "Pick:", "chosen": ["a", "c"], "dialogue": [{"speaker": 1}], "turns": 3},
        {"text": '{"from": "ann", "text": "lunch?"}\nSummary:'},
        {"messages": [{"role": "user", "content": "Hi"}], "prompt": {"id": 3}},
    ],
)
def test_extra_keys_stay(record):
    assert with_prompt(record) == record


def test_custom_role_stays():
    record = {"messages": [{"role": "narrator", "content": "Night."}, {"role": "user", "content": "Hi"}]}
    assert with_prompt(record) == record


def test_renamed_system_column_is_data():
    read = with_prompt({"messages": "Hi", "system": "metric"}, RecordForm((("units", "system"),)))
    assert read == {"messages": [{"role": "user", "content": "Hi"}], "units": "metric"}

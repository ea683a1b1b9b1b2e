"""Prompts that a Python program has, in whatever holds them."""

import datetime
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pandas as pd
import pytest

from nemo_aligner.data.nlp.given_prompts import records_of, responses_of
from nemo_aligner.errors import ConfigError

CHATS = [
    [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "one"}],
    [{"role": "user", "content": "two"}],
]


def _template(messages, **_):
    return "".join(f"<{message['role']}>{message['content']}" for message in messages)


TOKENIZER = mock.Mock(["tokenizer"], tokenizer=SimpleNamespace(chat_template="", apply_chat_template=_template))


def texts(prompts) -> list[str]:
    return [record["text"] for record in records_of(prompts, TOKENIZER)]


@pytest.mark.parametrize("hold", [list, tuple, iter, np.array, pd.Series, pd.Index, pd.Categorical])
def test_whatever_holds_questions(hold):
    assert texts(hold(["one", "two"])) == ["<user>one", "<user>two"]


@pytest.mark.parametrize("of_messages", [list, tuple, np.array])
@pytest.mark.parametrize("of_chats", [list, pd.Series])
def test_whatever_holds_chats(of_chats, of_messages):
    """pandas reads a chat from Parquet as an array."""
    assert texts(of_chats(list(map(of_messages, CHATS)))) == ["<system>Be brief.<user>one", "<user>two"]


def test_a_row_of_a_table_has_its_other_columns():
    """As a reward gets them from a file: `tests/data/test_record_files.py`."""
    time = pd.Timestamp(2026, 1, 31, 9, 30)
    table = pd.DataFrame(
        {
            "question": ["one", "two"], "answer": [1, 2], "weight": [0.5, None], "words": [np.array(["a"]), None],
            "time": [time, pd.NaT], "day": [datetime.date(2026, 1, 31), None],
            "times": [np.array([time], "M8[ns]"), []],
        }
    )  # fmt: skip
    chats = [{"messages": [{"role": "user", "content": text}], "question": text} for text in ("one", "two")]
    first = {"answer": 1, "weight": 0.5, "words": ["a"], "time": "2026-01-31 09:30:00", "day": "2026-01-31"}
    second = {"answer": 2, "weight": None, "words": None, "time": None, "day": None, "times": []}
    expected = [
        {"text": "<user>one", **chats[0], **first, "times": ["2026-01-31 09:30:00"]},
        {"text": "<user>two", **chats[1], **second},
    ]
    assert records_of(table, TOKENIZER) == records_of(table.to_dict("records"), TOKENIZER) == expected
    assert records_of(table[table.answer > 1], TOKENIZER) == expected[1:]
    assert records_of([row for _, row in table.iterrows()], TOKENIZER) == expected
    assert all(type(record["answer"]) is int for record in records_of(table, TOKENIZER))


@pytest.mark.parametrize(
    ("prompts", "error", "message"),
    [
        ("one", TypeError, r"prompts must be a list, even for a single one: \[prompt\]"),
        ({"train": ["one"]}, TypeError, r"prompts must be a list, .*; of several splits, name one of \['train'\]"),
        (pd.Series(["one", None]), ConfigError, "^prompt 2 of 2 cannot be used: it is None"),
        (pd.Series([1, 2]), ConfigError, "^prompt 1 of 2 cannot be used: it is 1, not a question"),
        (CHATS[0], ConfigError, "a single message; pass each chat as a list of messages inside the list of prompts"),
        (pd.DataFrame({"a": ["one"]}), ConfigError, r"no prompt among the keys \['a'\]; call it question,"),
    ],
)
def test_what_holds_no_prompts(prompts, error, message):
    with pytest.raises(error, match=message):
        records_of(prompts, TOKENIZER)


def test_responses():
    assert responses_of(pd.Series(["a", "b"], index=[7, 9]), 2) == ["a", "b"]
    for responses, message in (
        ("a", r"responses must be a list, even for a single one: \[response\]"),
        (["a"], "1 responses for 2 prompts; give one per prompt"),
        (["a", ["b"]], r"response 2 of 2 is \['b'\], not a text"),
        (pd.Series([5, 9]), "response 1 of 2 is 5, not a text"),
    ):
        with pytest.raises(TypeError, match=message):
            responses_of(responses, 2)

"""The rows of a Python program are converted to JSON's values or rejected, and never printed."""

import array
import collections
import contextlib
import dataclasses
import datetime
import decimal
import enum
import sqlite3
import types
import uuid
from collections import namedtuple
from pathlib import Path

import attrs
import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pydantic
import pytest
import sympy
import torch
from omegaconf import OmegaConf

from nemo_aligner.data.files.in_memory import listed

ROW = {"prompt": "a?", "answer": 1}
CHAT = [{"role": "user", "content": "a?"}]
Row = dataclasses.make_dataclass("Row", ROW)
Color = enum.Enum("Color", {"RED": "red"})


class Mood(enum.Enum):
    HAPPY = enum.auto()

    def __str__(self):
        return self.name.lower()


@dataclasses.dataclass
class Ratio:
    above: int
    below: int

    def __str__(self):
        return f"{self.above}/{self.below}"


class Reply(pydantic.BaseModel):
    """Prints as the objects of OpenAI's client do."""

    prompt: str
    answer: int

    def __str__(self):
        return repr(self)


class Frame:
    """A table that iterates over its columns, as those of polars and Dask do."""

    columns = tuple(ROW)

    def __iter__(self):
        return iter(self.columns)


class Polars(Frame):
    def to_dicts(self):
        return [ROW]


@dataclasses.dataclass
class Stream:
    file: object = dataclasses.field(init=False)

    def __iter__(self):
        return iter([ROW])


class Cursor(Frame):
    def __iter__(self):
        return iter([ROW])


@pytest.mark.parametrize(
    "rows",
    [
        [Row(**ROW)], [attrs.make_class("Row", [*ROW])(**ROW)], [collections.namedtuple("Row", ROW)(**ROW)],
        [pydantic.create_model("Row", prompt=str, answer=int)(**ROW)], [types.SimpleNamespace(**ROW)],
        [types.MappingProxyType(ROW)], pa.Table.from_pylist([ROW]), pd.DataFrame([ROW]).to_records(index=False),
        Polars(), Stream(), Cursor(),
    ],
)  # fmt: skip
def test_rows_with_fields_become_dicts(rows):
    assert listed(rows, "prompts") == [ROW]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({10, 2}, [2, 10]), (frozenset("ba"), ["a", "b"]), (range(2), [0, 1]), (collections.deque([1]), [1]),
        (torch.tensor([[1, 2]]), [[1, 2]]), (torch.tensor(1), 1), (np.array(1), 1), (np.array([[0.5]]), [[0.5]]),
        (pd.Series([1]), [1]), (pa.array([1]), [1]), (array.array("i", [1]), [1]), ({"a": 1}.keys(), ["a"]),
        (types.SimpleNamespace(**ROW), ROW), (types.SimpleNamespace(), {}), (pa.scalar(1), 1), (Reply(**ROW), ROW),
        (collections.UserList([1]), [1]), (np.bool_(True), True), (np.str_("a"), "a"),
        ([Row(**ROW)], [ROW]), (pd.DataFrame([ROW]), [ROW]), ({"a": [pd.NA]}, {"a": [None]}), (Color.RED, "red"),
        (datetime.date(2020, 1, 2), "2020-01-02"), (decimal.Decimal("1.50"), "1.50"), (Path("a/b"), "a/b"),
        (np.array(["2020-01-02"], "datetime64[ns]"), ["2020-01-02 00:00:00"]), (b"a", "a"), (float("nan"), None),
        (np.ma.array([1, 2], mask=[0, 1]), [1, None]), (OmegaConf.create({"a": [1]}), {"a": [1]}),
        (pydantic.RootModel[list[int]]([1]), [1]),
        (uuid.UUID(int=0), "00000000-0000-0000-0000-000000000000"),
    ],
)  # fmt: skip
def test_containers_stay_containers_and_dates_become_text(value, expected):
    assert listed([{"answer": value}], "prompts") == [{"answer": expected}]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([ROW, object()], r"prompts\[1\] has .* the type object"),
        ([ROW | {"check": len}], r"prompts\[0\]\['check'\] has .* the type builtin_function"),
        ([Row("a?", {"deep": [sympy.sqrt(2)]})], r"prompts\[0\]\['answer'\] has .* the type Pow"),
        ([{"answer": iter([1])}], "the type list_iterator"),
        ([{"answer": {(1, 2): 3}}], "keys must be str"),
        ([{"image": {"bytes": b"\x89PNG"}}], r"\['image'\] has what a data file cannot hold"),
        *(([{"answer": each}], "has both a value and a text") for each in (Mood.HAPPY, Ratio(3, 4))),
        ([Ratio(3, 4)], "has both a value and a text"),
        (pa.Table.from_pylist([ROW]).to_reader(), "is a table, not a row"),
        (Frame(), "convert it to a pandas"),
        (type("Query", (), {"columns": ["prompt"]})(), "convert it to a pandas"),
        (dataclasses.make_dataclass("Table", ["columns"], bases=(Frame,))(ROW), "convert it to a pandas"),
        (Row(**ROW), "must be a list"),
        (Reply(**ROW), "must be a list"),
        (pd.DataFrame([ROW]).to_records(index=False)[0], "must be a list"),
    ],
)
def test_other_objects_are_rejected_with_their_place(rows, message):
    with pytest.raises(TypeError, match=message):
        listed(rows, "prompts")


def test_a_generated_text_does_not_replace_the_fields():
    values = [
        attrs.make_class("Row", [*ROW], str=True)(**ROW),
        pydantic.create_model("Row", prompt=str, answer=int)(**ROW),
    ]
    assert listed([{"answer": values}], "prompts") == [{"answer": [ROW, ROW]}]


@pytest.mark.parametrize("prompts", [["a?", "b?"], ["prompt", "b?"], [ROW, ROW]])
def test_a_reader_with_columns_keeps_all_its_rows(prompts):
    class Reader:
        lines = iter(prompts)
        columns = property(lambda self: [next(self.lines)])

        def __iter__(self):
            return self.lines

    assert listed(Reader(), "prompts") == prompts
    assert listed(type("Texts", (list,), {"columns": ["prompt"]})(prompts), "prompts") == prompts


@pytest.mark.parametrize("name", [pd.Timestamp("2020-01-02"), ("prompt", "first"), 0.5, None, pd.NA, np.int64(1)])
def test_an_unknown_table_is_rejected_whatever_its_column_names_are(name):
    with pytest.raises(TypeError, match="convert it to a pandas"):
        listed(type("Table", (Frame,), {"columns": ["prompt", name]})(), "prompts")


def test_only_the_rows_of_a_set_are_sorted():
    printed = type("Questions", (frozenset,), {"__str__": lambda self: "two questions"})
    assert listed({"b?", "a?"}, "prompts") == listed(printed(["b?", "a?"]), "prompts") == ["a?", "b?"]
    assert listed(dict.fromkeys(["b?", "a?"]).keys(), "prompts") == ["b?", "a?"]


def test_a_column_of_a_dataset_stays_whole():
    column = datasets.Dataset.from_dict({"a": list("abcdefg")})["a"]
    assert listed([{"answer": column}], "prompts") == [{"answer": list("abcdefg")}]


def test_the_rows_of_a_database_keep_their_names():
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        assert listed(database.execute("select 'a?' as prompt, 1 as answer"), "prompts") == [ROW]


def test_a_function_among_the_tools_becomes_its_schema():
    def weather(city: str):
        """Look up the weather.

        Args:
            city: The city.
        """

    (row,) = listed([{"messages": CHAT, "tools": [weather]}], "prompts")
    assert row["tools"][0]["function"]["parameters"]["required"] == ["city"]
    with pytest.raises(TypeError, match=r"prompts\[0\]\['tools'\]\[0\] cannot be described as a tool"):
        listed([{"messages": CHAT, "tools": [lambda city: None]}], "prompts")


@pytest.mark.parametrize(
    "row", [pd.Series({"question": "a?", "answer": "b"}), namedtuple("Row", "question answer")(*"ab")]
)
def test_a_single_row_is_not_read_as_several_prompts(row):
    with pytest.raises(TypeError, match="may be one row or several"):
        listed(row, "prompts")

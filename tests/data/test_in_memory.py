"""The rows of a Python program are converted to JSON's values or rejected, and never printed."""

import array
import collections
import contextlib
import dataclasses
import datetime
import decimal
import enum
import ipaddress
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
from packaging.version import Version

from nemo_aligner.data.files.in_memory import listed
from nemo_aligner.data.nlp.model_inputs import (
    inputs_of_prompt,
    inputs_of_rollout,
    inputs_of_sft_prompt,
    response_to_score,
)
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.log import log

ROW = {"prompt": "a?", "answer": 1}
OBJECT = "<object object>"
CHAT = [{"role": "user", "content": "a?"}]
UNREAD_BESIDE_A_CHAT = ("input", "choices", "history", "a", "score", "text", "output")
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


class Document:
    def __repr__(self):
        return "<Document>"

    __str__ = __repr__


class Root:
    def __repr__(self):
        return "sqrt(2)"


@dataclasses.dataclass
class Share:
    percent: int

    def __repr__(self):
        return f"{self.percent}%"

    __str__ = __repr__


class Problem:
    def __repr__(self):
        return "Problem(question='a?', answer=1)"


class Reply(pydantic.BaseModel):
    """Prints as the objects of OpenAI's client do."""

    prompt: str
    answer: int

    def __str__(self):
        return repr(self)


class Bases(collections.UserList):
    def __str__(self):
        return "".join(self)


@dataclasses.dataclass
class Call:
    city: str

    def __str__(self):
        return f"get_weather(city={self.city!r})"


class Polynomial(collections.UserList):
    def __repr__(self):
        return "x^2 + 2"


def printing(text):
    return type("Printed", (), {"__str__": lambda self: text})()


class Tagged:
    def __repr__(self):
        return "<answer>4</answer>"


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


class Tag(pydantic.BaseModel, frozen=True):
    number: int


class Post(pydantic.BaseModel):
    """Has a set of models, which pydantic cannot dump."""

    tags: set[Tag]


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
        ([Row(**ROW)], [ROW]), (pd.DataFrame([ROW]), [ROW]), ({np.int64(1): [pd.NA]}, {1: [None]}), (Color.RED, "red"),
        (datetime.date(2020, 1, 2), "2020-01-02"), (decimal.Decimal("1.50"), "1.50"), (Path("a/b"), "a/b"),
        (np.array(["2020-01-02"], "datetime64[ns]"), ["2020-01-02 00:00:00"]), (b"a", "a"), (float("nan"), None),
        (np.ma.array([1, 2], mask=[0, 1]), [1, None]), (OmegaConf.create({"a": [1]}), {"a": [1]}),
        (pydantic.RootModel[list[int]]([1]), [1]), (collections.UserString("ab"), "ab"),
        (pydantic.HttpUrl("https://example.com/a"), "https://example.com/a"),
        (uuid.UUID(int=0), "00000000-0000-0000-0000-000000000000"),
    ],
)  # fmt: skip
def test_containers_stay_containers_and_dates_become_text(value, expected):
    assert listed([{"answer": value}], "prompts") == [{"answer": expected}]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([ROW, object()], r"prompts\[1\] has the type object"),
        ([Problem()], r"prompts\[0\] has the type Problem"),
        ([type("Printed", (), {"__str__": lambda self: repr(self)})()], "has the type Printed"),
        ([printing("<Printed id=1>")], "has the type Printed"),
        ([printing("{'question': 'a?', 'answer': 1}")], "has the type Printed"),
        ([{"check": len}], r"prompts\[0\]\['check'\] has the type builtin_function"),
        ([{"answer": iter([1])}], "has the type list_iterator"),
        ([{"answer": {(1, 2): 3}}], "has a key such as a tuple"),
        (pa.Table.from_pylist([ROW]).to_reader(), "is a table, not a row"),
        ([{"answer": Document()}], "has the type Document"),
        ([{"answer": {"bytes": b"\x89PNG"}}], r"\['bytes'\] has bytes that are not UTF-8"),
        (Frame(), "convert it to a pandas"),
        (type("Query", (), {"columns": ["prompt"]})(), "convert it to a pandas"),
        (dataclasses.make_dataclass("Table", ["columns"], bases=(Frame,))(ROW), "convert it to a pandas"),
        (Row(**ROW), "must be a list"),
        (Reply(**ROW), "must be a list"),
        (pd.DataFrame([ROW]).to_records(index=False)[0], "must be a list"),
        ([Post(tags={Tag(number=1)})], r"prompts\[0\] has the type Post"),
    ],
)
def test_other_objects_are_rejected_with_their_place(rows, message):
    with pytest.raises(TypeError, match=message):
        listed(rows, "prompts")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Version("1.0rc1"), "1.0rc1"), (Mood.HAPPY, "happy"), (Ratio(3, 4), "3/4"), (Root(), "sqrt(2)"),
        (Share(5), "5%"), (1 + 2j, "(1+2j)"), (sympy.FiniteSet(1, 2), "{1, 2}"), (pd.Period("2020-01"), "2020-01"),
        (ipaddress.ip_network("10.0.0.0/8"), "10.0.0.0/8"), (np.timedelta64(1, "D"), "1 days 00:00:00"),
        (sympy.Matrix([[1, 2]]), "Matrix([[1, 2]])"), (Bases("ACGT"), "ACGT"), (Tagged(), "<answer>4</answer>"),
        (Call("Paris"), "get_weather(city='Paris')"), (Polynomial([1, 0, 2]), "x^2 + 2"),
        *((printing(text), text) for text in ("<|user|>hi<|assistant|>", "Why a segfault at 0x7ffe10?")),
    ],
)  # fmt: skip
def test_an_object_that_defines_its_text_becomes_that_text(value, text):
    assert listed([{"answer": value}], "prompts") == [{"answer": text}]


def test_a_generated_text_does_not_replace_the_fields():
    values = [
        attrs.make_class("Row", [*ROW], str=True)(**ROW),
        pydantic.create_model("Row", prompt=str, answer=int)(**ROW),
    ]
    assert listed([{"answer": values}], "prompts") == [{"answer": [ROW, ROW]}]


def reader(select=inputs_of_prompt, **columns):
    return lambda row: select(row, RecordForm(tuple(columns.items())))


@pytest.fixture
def warnings(monkeypatch):
    messages = []
    monkeypatch.setattr(log, "warning", lambda message, **_: messages.append(message))
    return messages


@pytest.mark.parametrize("column", ["details", "answer"])
@pytest.mark.parametrize(("image", "text"), [(object(), OBJECT), (b"\x89PNG", "<4 bytes>")])
def test_an_object_becomes_a_description_without_its_address(column, image, text, warnings):
    rows = [{"prompt": "a?", column: {"text": "4", "image": image}}] * 2
    assert listed(rows, "prompts", reader()) == [{"prompt": "a?", column: {"text": "4", "image": text}}] * 2
    (warning,) = warnings
    assert f"prompts[0]['{column}']['image'] has " in warning and warning.endswith(repr(text))


def test_a_reward_gets_a_description_as_text_with_a_warning(warnings):
    assert listed([{"answer": Problem()}], "prompts", reader()) == [{"answer": repr(Problem())}]
    assert ['descriptions, such as "Problem(' in each for each in warnings] == [True]


def test_a_row_that_defines_its_text_is_that_text_with_a_warning(warnings):
    assert listed([Ratio(3, 4), Ratio(1, 2)], "prompts", reader()) == ["3/4", "1/2"]
    assert ["each Ratio is passed as the text" in each for each in warnings] == [True]


def test_a_column_with_tuples_as_keys_does_not_stop_a_job(warnings):
    assert listed([{"edges": {(0, 1): 2}}], "prompts", reader()) == [{"edges": "{(0, 1): 2}"}]
    assert ["has a key such as a tuple" in each for each in warnings] == [True]


def test_an_object_whose_fields_cannot_be_read_does_not_stop_a_job(warnings):
    node = dataclasses.make_dataclass("Node", [("parent", object, dataclasses.field(init=False, repr=False))])
    unset, cycle = node(), node()
    cycle.parent = cycle
    assert listed([{"tree": unset}, {"tree": cycle}], "prompts", reader()) == [{"tree": "Node()"}] * 2
    assert len(warnings) == 1


def test_a_pydantic_object_that_cannot_be_dumped_does_not_stop_a_job(warnings):
    assert listed([{"post": Post(tags={Tag(number=1)})}], "prompts", reader()) == [{"post": "tags={Tag(number=1)}"}]
    assert len(warnings) == 1


def test_a_row_with_an_unset_field_is_its_text():
    question = type("Question", (Stream,), {"__str__": lambda self: "a?"})
    assert listed([question()], "prompts") == ["a?"]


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


def test_a_message_can_have_an_object_beside_its_content(warnings):
    message = {"role": "user", "content": "a?"}
    assert listed([[message | {"source": object()}]], "prompts", reader()) == [[message | {"source": OBJECT}]]
    assert len(warnings) == 1
    for content in (Document(), [{"type": "text", "text": Document()}]):
        with pytest.raises(TypeError, match="has the type Document"):
            listed([{"messages": [message | {"content": content}]}], "prompts", reader())
    with pytest.raises(TypeError, match=r"\['conversations'\]\[0\]\['value'\] has the type Problem"):
        listed([{"conversations": [{"from": "human", "value": Problem()}]}], "prompts", reader())


@pytest.mark.parametrize("column", ["prompt", "Question", "system", "choices", "chat_template_kwargs"])
def test_the_model_never_gets_a_description(column):
    with pytest.raises(TypeError, match="a data file cannot hold"):
        listed([ROW | {column: {"a": len} if column.endswith("kwargs") else len}], "prompts", reader())


@pytest.mark.parametrize(
    ("prompt", "column", "is_read"),
    [
        ({"question": "a?"}, "context", True),
        ({"instruction": "a?"}, "Input", True),
        ({"prompt": "a?"}, "input", True),
        ({"prompt": "a?"}, "query", True),
        ({"text": ""}, "question", True),
        ({"question": "a?"}, "input", True),
        ({"question": "a?"}, "query", False),
        ({"question": "a?"}, "gold", False),
        ({"text": "a?"}, "context", False),
        ({"prompt": "a?", "completion": "b"}, "context", False),
        *(({"messages": CHAT}, x, False) for x in UNREAD_BESIDE_A_CHAT),
    ],
)
def test_an_object_is_rejected_only_if_its_column_joins_the_prompt(prompt, column, is_read, warnings):
    rows = [prompt | {column: object()}]
    if is_read:
        with pytest.raises(TypeError, match=f"{column}'. has the type object"):
            listed(rows, "prompts", reader())
    else:
        assert listed(rows, "prompts", reader()) == [prompt | {column: OBJECT}] and len(warnings) == 1


def calling(argument):
    call = {"type": "function", "function": {"name": "f", "arguments": {"x": argument}}}
    return {"role": "assistant", "content": "", "tool_calls": [call]}


@pytest.mark.parametrize(
    ("row", "model_inputs"),
    [
        ({"q": "a?", "doc": len}, reader(messages="{doc} {q}")),
        ({"q": "a?", "doc": [len]}, reader(messages="{doc} {q}")),
        ({"doc": len}, reader(messages="doc")),
        ({"question": "a?", "doc": len}, reader(context="doc")),
        ({"question": "a?", "doc": len}, reader(system="doc")),
        ({"question": "a?", "doc": [len, len]}, reader(choices="doc")),
        ({"question": "a?", "choices": {"x": len, "y": len}}, reader()),
        ({"doc": [{"role": "system", "content": len}, *CHAT]}, reader(messages="doc")),
        ({"messages": [*CHAT, calling(len), {"role": "tool", "content": "b"}]}, reader()),
        ({"messages": [*CHAT, calling(len)]}, reader(inputs_of_sft_prompt)),
        ({"question": "a?", "answer": {"file": len}}, reader(inputs_of_sft_prompt)),
        ({"question": len, "topic": "b"}, reader(inputs_of_sft_prompt)),
        ({"messages": [*CHAT, calling(1), {"role": "tool", "content": {"rows": len}}]}, reader()),
        ({"messages": CHAT, "tools": [{"name": "f", "description": len}]}, reader()),
        ({"messages": [*CHAT, calling(len)]}, reader(inputs_of_rollout)),
        ({"question": "a?", "answer": len}, reader(inputs_of_rollout)),
        ({"question": "a?", "context": len, "response": "b"}, reader(inputs_of_rollout)),
        ({"question": "a?", "response": len}, reader(response_to_score)),
        ({"question": "a?", "guess": len}, reader(response_to_score, response="guess")),
    ],
)
def test_an_object_is_rejected_wherever_it_reaches_the_model(row, model_inputs):
    with pytest.raises(TypeError, match="has the type builtin_function"):
        listed([row], "prompts", model_inputs)


@pytest.mark.parametrize(
    ("row", "model_inputs"),
    [
        ({"question": "a?"}, reader(messages="question")),
        ({"question": "a?"}, reader(text="question")),
        ({"question": "a?"}, reader(database="context")),
        ({"messages": CHAT, "response": "b"}, reader(inputs_of_rollout)),
        ({"question": "a?", "response": "b"}, reader(response_to_score)),
    ],
)
def test_an_object_that_no_model_reads_does_not_stop_a_job(row, model_inputs, warnings):
    assert listed([row | {"context": object()}], "prompts", model_inputs) == [row | {"context": OBJECT}]
    assert len(warnings) == 1


@pytest.mark.parametrize(
    ("make_row", "model_inputs"),
    [
        (lambda x: {"messages": [*CHAT, {"role": "assistant", "content": x}]}, reader()),
        (lambda x: {"messages": [*CHAT, calling(x)]}, reader()),
        (lambda x: {"question": "a?", "tools": [x]}, reader()),
        (lambda x: {"prompt": "a?", "completion": x}, reader()),
        (lambda x: {"question": "a?", "answer": "b", "image": x}, reader(inputs_of_sft_prompt)),
        (lambda x: {"question": x, "response": "b"}, reader(response_to_score)),
        (lambda x: {"question": "a?", "choices": [x, x], "response": "b"}, reader(response_to_score)),
    ],
)
def test_a_row_keeps_its_layout_when_an_object_is_described(make_row, model_inputs, warnings):
    assert listed([make_row(object())], "prompts", model_inputs) == [make_row(OBJECT)] and len(warnings) == 1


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

    (row,) = listed([{"messages": CHAT, "tools": [weather]}], "prompts", reader())
    assert row["tools"][0]["function"]["parameters"]["required"] == ["city"]
    with pytest.raises(TypeError, match=r"prompts\[0\]\['tools'\]\[0\] cannot be described as a tool"):
        listed([{"messages": CHAT, "tools": [lambda city: None]}], "prompts", reader())


@pytest.mark.parametrize(
    "row", [pd.Series({"question": "a?", "answer": "b"}), namedtuple("Row", "question answer")(*"ab")]
)
def test_a_single_row_is_not_read_as_several_prompts(row):
    with pytest.raises(TypeError, match="may be one row or several"):
        listed(row, "prompts")

"""Rows that a Python program has in a list, an array, a table or a dataset, converted to the values of a JSON file."""

import dataclasses
import datetime
import enum
import inspect
import json
import numbers
import uuid
from collections import UserString
from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence, ValuesView
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json

# The text of such a value is the same as in a file.
_WRITTEN_AS_TEXT = (
    datetime.date, datetime.time, datetime.timedelta, np.datetime64, np.timedelta64, pd.Period, numbers.Number,
    PurePath, uuid.UUID,
)  # fmt: skip


def listed(values: Iterable, what: str) -> list:
    """Return the values as a file would have them. The rows of a table, and objects with fields, become dicts.

    Raises:
        TypeError: naming `what`, for a single value, a dict of splits or an unknown kind of table; and with the row
            and the column, for an object that JSON has no form for.
    """
    rows = [_row(row, f"{what}[{index}]") for index, row in enumerate(rows_of(values, what))]
    return sorted(rows, key=_order) if isinstance(values, set | frozenset) else rows


def rows_of(values: Iterable, what: str) -> Iterable:
    """Return the rows of a table, a dict of columns or any other iterable, which is read lazily unless it is a set.

    Raises:
        TypeError: naming `what`, for a single value, a dict of splits, or an unknown kind of table. A table that
            yields its column names is rejected only after it has been read.
    """
    if isinstance(values, Mapping) and _are_columns(values):
        values = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]
    is_labelled = isinstance(values, pd.Series) and values.index.inferred_type == "string"
    if is_labelled or (isinstance(values, tuple) and hasattr(values, "_fields")):
        raise TypeError(f"{what} may be one row or several; give [row] for one, or list(rows) for several")
    if isinstance(values, (str, bytes, Mapping)) or (not _defines_iteration(values) and _fields(values) is not None):
        are_splits = isinstance(values, Mapping) and not any(map(pd.api.types.is_scalar, values.values()))
        advice = f"; of several splits, name one of {[*values]}" if are_splits else ""
        raise TypeError(f"{what} must be a list, even for a single one: [{what.removesuffix('s')}]{advice}")
    if (rows := _rows_of_table(values)) is not None:
        return rows
    if hasattr(type(values), "columns") and not isinstance(values, Iterable):
        raise _unknown_table(values, what)
    return values if isinstance(values, set | frozenset) else _rows_of_iterable(values, what)


def _defines_iteration(value: Any) -> bool:
    """Return whether an object is iterable. Pydantic's default `__iter__` yields fields, and does not count."""
    return isinstance(value, Iterable) and getattr(type(value).__iter__, "__module__", None) != "pydantic.main"


def _rows_of_iterable(values: Any, what: str) -> Iterator:
    """Yield the rows. Raises TypeError at the end if they were the object's column names, as for a Dask table."""
    names = []
    for row in values:
        if pd.api.types.is_scalar(row) or type(row) is tuple:  # the names of a MultiIndex are tuples
            names.append(row)
        yield row
    try:
        is_table = bool(names) and names == list(values.columns)
    except Exception:  # `columns` is read last, because a property can consume a row; it can also raise anything
        return
    if is_table:
        raise _unknown_table(values, what)


def _unknown_table(table: Any, what: str) -> TypeError:
    return TypeError(f"{what} is a {type(table).__name__}; convert it to a pandas, polars or Arrow table")


def plain(value: Any, place: str) -> Any:
    """Return a value as JSON has it: a container as a list or a dict, an enum as its value, a date as its text.

    Raises:
        TypeError: naming `place`, for an object that has no such form.
    """
    try:
        return json.loads(json.dumps(value, default=_for_json))
    except (TypeError, ValueError, AttributeError) as error:  # also for a cycle, and for a field that is not set
        raise TypeError(
            f"{place} has what a data file cannot hold ({error}); convert it to a text, a number, a list or a dict "
            "with texts as keys, or leave it out"
        ) from None


def _for_json(value: Any) -> Any:
    """Return a value that `json` does not know in a simpler form, or raise TypeError."""
    kind = type(value)
    if value is pd.NA or value is pd.NaT:
        return None
    if isinstance(value, (np.number, np.bool_, bytes, *_WRITTEN_AS_TEXT)):
        return as_in_json(value)
    if _has_two_forms(value):
        raise TypeError(f"a {kind.__name__}, which has both a value and a text")
    if isinstance(value, enum.Enum):
        return value.value
    if getattr(kind, "__pydantic_root_model__", False):
        return value.root
    if isinstance(value, Mapping):
        return dict(value)
    for simpler in (_fields, _rows_of_table):
        if (found := simpler(value)) is not None:
            return found
    if isinstance(value, np.ndarray) and value.dtype.kind in "mMV":  # `tolist` would lose dates and the fields' names
        return list(value) if value.ndim else value[()]
    for method in ("tolist", "to_pylist", "to_list", "as_py"):  # of torch, pandas, Arrow and polars
        if hasattr(kind, method):
            return getattr(value, method)()
    if isinstance(value, set | frozenset):
        return sorted(json.loads(json.dumps(list(value), default=_for_json)), key=_order)
    if isinstance(value, Sequence | KeysView | ValuesView) and not isinstance(value, UserString):
        return list(value)
    raise TypeError(f"an object of the type {kind.__name__}")


def _has_two_forms(value: object) -> bool:
    """Return whether a dataclass or an enum defines `__str__`, so that either form may be the one that is meant."""
    is_own = getattr(type(value).__str__, "__module__", "enum") != "enum"
    return is_own and (isinstance(value, enum.Enum) or dataclasses.is_dataclass(value))


def _row(row: Any, place: str) -> Any:
    """Return a row as a dict if it has named columns, and otherwise as a single value."""
    if type(row) is not dict and _rows_of_table(row) is not None:
        raise TypeError(f"{place} is a table, not a row; join the tables into one")
    if hasattr(row, "_asdict"):  # a named tuple
        row = row._asdict()
    if hasattr(type(row), "keys") and hasattr(type(row), "__getitem__"):  # such as a Series or a database's row
        columns = {str(name): row[name] for name in row.keys()}  # noqa: SIM118
    elif not _has_two_forms(row) and (fields := _fields(row)) is not None:
        columns = dict(fields)
    else:
        return _cell(row, place)
    if isinstance(tools := columns.get("tools"), list | tuple):
        schemas = [_schema_of(tool, f"{place}['tools'][{index}]") for index, tool in enumerate(tools)]
        columns = {**columns, "tools": schemas}
    return {name: _cell(value, f"{place}[{name!r}]") for name, value in columns.items()}


def _cell(value: Any, place: str) -> Any:
    """Return a cell as JSON has it. A NaN is a missing value here, as in pandas."""
    value = value if type(value) in (str, int, float) else plain(value, place)
    return value if value == value else None


def _schema_of(tool: Any, place: str) -> Any:
    """Return a tool, or for a function the schema that `apply_chat_template` gives it, or raise TypeError."""
    if not inspect.isroutine(tool):
        return tool
    from transformers.utils import DocstringParsingException, TypeHintParsingException, get_json_schema

    try:
        return get_json_schema(tool)
    except (DocstringParsingException, TypeHintParsingException) as error:
        raise TypeError(f"{place} cannot be described as a tool: {error}") from None


def _order(item: Any) -> tuple[int, Any]:
    """Return a sort key for a set's items, whose own order differs between processes."""
    return (0, item) if isinstance(item, int | float) else (1, item if isinstance(item, str) else json.dumps(item))


def _fields(value: Any) -> Mapping[str, Any] | None:
    """Return the fields of a dataclass, a pydantic or attrs object, a namespace or a NumPy record; otherwise None."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if hasattr(kind, "model_dump") and not getattr(kind, "__pydantic_root_model__", False):
        return value.model_dump()
    if hasattr(kind, "__attrs_attrs__"):
        return {field.name: getattr(value, field.name) for field in kind.__attrs_attrs__}
    if isinstance(value, np.void) and value.dtype.names:
        return {name: value[name] for name in value.dtype.names}
    return vars(value) if isinstance(value, SimpleNamespace) else None


def _rows_of_table(table: Any) -> Iterable | None:
    """Return the rows of a table from pandas, polars or Arrow, which iterates over its columns; otherwise None."""
    if isinstance(table, pd.DataFrame):
        return table.to_dict("records")
    methods = ("to_dicts", "to_pylist") if hasattr(type(table), "columns") else ()
    return next((getattr(table, method)() for method in methods if hasattr(table, method)), None)


def _are_columns(values: Mapping) -> bool:
    """Return whether a dict is a batch such as `dataset[:2]`. Lists of dicts alone may be splits, or a single chat."""
    columns = list(values.values())
    is_table = all(isinstance(each, list) and len(each) == len(columns[0]) for each in columns)
    return (
        is_table
        and "train" not in values
        and any(not isinstance(value, dict) for column in columns for value in column)
    )

"""Rows that a Python program has in a list, an array, a table or a dataset, converted to the values of a JSON file."""

import contextlib
import dataclasses
import enum
import functools
import inspect
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, NoReturn

import numpy as np
import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json
from nemo_aligner.data.files.printed_text import SCALARS, description_of, has_own_text
from nemo_aligner.log import log, warn_once

# The place of a value: the name of the data, and then the row's index and the keys that lead to the value.
Place = tuple[Any, ...]
# Returns the value to use in place of an object that has neither a JSON form nor a text of its own.
Fallback = Callable[[Any, Place], Any]
# Returns the parts of a converted row that a model reads or learns. Raises ValueError if it cannot read the row.
ModelInputs = Callable[[Any], object]

_OF_JSON = (str, int, float, bool, type(None))


def listed(values: Iterable, what: str, model_inputs: ModelInputs = lambda row: row) -> list:
    """Return the values as a file would have them. The rows of a table, and objects with fields, become dicts.

    An object with neither a JSON form nor a text of its own becomes its description, with one warning per column.

    Args:
        model_inputs: selects the parts of a row that must not have such objects.

    Raises:
        TypeError: naming `what`, for a single value, a dict of splits, an unknown kind of table, or such an object
            that is for the model.
    """
    given, describe = rows_of(values, what), functools.partial(_described, set[str]())
    rows = [_checked_row(row, (what, index), model_inputs, describe) for index, row in enumerate(given)]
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


def _rejected(value: Any, place: Place) -> NoReturn:
    raise TypeError(_problem(value, place))


def plain(value: Any, place: Place, fallback: Fallback = _rejected) -> Any:
    """Return a value as JSON has it: a container as a list or a dict, an enum as its value, a date as its text.

    Raises:
        TypeError: naming `place`, for an object that has no such form, unless another `fallback` replaces it.
    """
    if type(value) in _OF_JSON:
        return value
    if value is pd.NA or value is pd.NaT:
        return None
    if has_own_text(value):
        return str(value)
    if getattr(type(value), "__pydantic_root_model__", False):
        return plain(value.root, place, fallback)
    if isinstance(value, enum.Enum):
        return plain(value.value, place, fallback)
    if (fields := value if isinstance(value, Mapping) else _fields(value)) is not None:
        keys = [plain(key, place, fallback) for key in fields]
        if any(isinstance(key, list | dict) for key in keys):
            return fallback(value, place)
        return {key: plain(item, (*place, key), fallback) for key, item in zip(keys, fields.values(), strict=True)}
    if isinstance(value, SCALARS):
        try:
            return as_in_json(value)
        except UnicodeDecodeError:
            return fallback(value, place)
    if (rows := _rows_of_table(value)) is not None:
        return plain(rows, place, fallback)
    if isinstance(value, np.ndarray) and value.dtype.kind in "mMV":  # `tolist` would lose dates and the fields' names
        value = np.asarray(value)
        return plain(list(value) if value.ndim else value[()], place, fallback)
    for method in ("tolist", "to_pylist", "to_list", "as_py"):  # of torch, pandas, Arrow and polars
        if hasattr(type(value), method):
            return plain(getattr(value, method)(), place, fallback)
    if isinstance(value, Collection) and not isinstance(value, type) and not hasattr(value, "columns"):
        items = [plain(item, (*place, index), fallback) for index, item in enumerate(value)]
        return sorted(items, key=_order) if isinstance(value, set | frozenset) else items
    return fallback(value, place)


def _schema_of(tool: Any, place: Place) -> Any:
    """Return a tool, or for a function the schema that `apply_chat_template` gives it, or raise TypeError."""
    if not inspect.isroutine(tool):
        return tool
    from transformers.utils import DocstringParsingException, TypeHintParsingException, get_json_schema

    try:
        return get_json_schema(tool)
    except (DocstringParsingException, TypeHintParsingException) as error:
        raise TypeError(f"{_as_code(place)} cannot be described as a tool: {error}") from None


def _checked_row(row: Any, place: Place, model_inputs: ModelInputs, describe: Fallback) -> Any:
    """Return a converted row. Raises TypeError if the model would read an object that `describe` must replace.

    The row is first read with a placeholder for each such object, to see which ones reach the model.
    """
    objects = dict[str, tuple[Any, Place]]()

    def mark(value: Any, where: Place) -> str:
        placeholder = f"<{type(value).__name__:.20} #{len(objects)}>"  # short, because errors cut off quoted values
        objects[placeholder] = value, where
        return placeholder

    marked = _row(row, place, mark)
    if not objects:
        return marked
    try:
        text = repr(model_inputs(marked))
    except ValueError as error:  # the job reports it, unless it is about an object
        text = str(error)
    for placeholder, (value, where) in objects.items():
        if placeholder in text or not _column_of(where):
            _rejected(value, where)
    return _row(row, place, describe)


def _column_of(place: Place) -> str:
    """Return the first key that leads to a value within its row; "" if there is none."""
    return next((key for key in place[2:] if isinstance(key, str)), "")


def _row(row: Any, place: Place, fallback: Fallback) -> Any:
    """Return a row as a dict if it has named columns, and otherwise as a single value."""
    if type(row) is not dict and _rows_of_table(row) is not None:
        raise TypeError(f"{_as_code(place)} is a table, not a row; join the tables into one")
    if hasattr(row, "_asdict"):  # a named tuple
        row = row._asdict()
    has_keys = hasattr(type(row), "keys") and hasattr(type(row), "__getitem__")  # such as a Series or a database's row
    columns: Mapping | None = None
    if has_keys:
        columns = {name: row[name] for name in row.keys()}  # noqa: SIM118
    else:
        with contextlib.suppress(Exception):  # an object whose fields cannot be read is its text, or is rejected
            columns = _fields(row)
    if columns is None:
        return _cell(row, place, fallback)
    if not has_keys and has_own_text(row):
        warn_once(
            f"{place[0]}: each {type(row).__name__} is passed as the text that its class defines; to use its fields "
            "as columns, convert it to a dict"
        )
        return str(row)
    if isinstance(tools := columns.get("tools"), list | tuple):
        schemas = [_schema_of(tool, (*place, "tools", index)) for index, tool in enumerate(tools)]
        columns = {**columns, "tools": schemas}
    return {str(name): _cell(value, (*place, str(name)), fallback) for name, value in columns.items()}


def _cell(value: Any, place: Place, fallback: Fallback) -> Any:
    """Return a cell as JSON has it. A NaN is a missing value here, as in pandas."""
    if type(value) in _OF_JSON:
        return value if value == value else None
    try:
        return None if pd.api.types.is_scalar(value) and pd.isna(value) else plain(value, place, fallback)
    except Exception:  # reading an object can raise anything, as for a field that is not set or a cycle
        return fallback(value, place)


def _described(warned: set[str], value: Any, place: Place) -> str:
    """Return an object's description. Warn once per column, as `warned` records."""
    text = description_of(value)
    if (column := _column_of(place)) not in warned:
        warned.add(column)
        log.warning(f"{_problem(value, place)}. In this column, such objects become descriptions, such as {text!r:.60}")
    return text


def _problem(value: object, place: Place) -> str:
    if isinstance(value, bytes):
        return f"{_as_code(place)} has bytes that are not UTF-8; to use them, convert them to a text"
    if isinstance(value, Mapping) and not all(isinstance(key, _OF_JSON) for key in value):
        return f"{_as_code(place)} has a key such as a tuple, which a data file cannot hold; use texts as keys"
    return (
        f"{_as_code(place)} has the type {type(value).__name__}, which a data file cannot hold; to use it, convert it "
        "to a text, a number, a list or a dict"
    )


def _as_code(place: Place) -> str:
    return place[0] + "".join(f"[{key!r}]" for key in place[1:])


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

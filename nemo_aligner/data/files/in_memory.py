"""Rows that a Python program has in a list, an array, a table or a dataset, converted to the values of a JSON file."""

import dataclasses
import enum
import json
from collections import UserString
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json
from nemo_aligner.log import log

_OF_JSON = (str, int, float, bool, type(None))
_SCALARS = (str, bytes, int, float, complex, np.generic, pd.Period, pd.Interval)
# The packages whose objects are single values with a standard text, such as dates, decimals and formulas
_WRITTEN_AS_TEXT = ("datetime", "decimal", "fractions", "uuid", "pathlib", "ipaddress", "sympy")
_GENERIC_TEXT = ("enum", "attr._make", "pydantic.main")  # the modules whose `__str__` lists names or fields


def listed(values: Iterable, what: str, is_needed: Callable[[str], bool] = lambda column: True) -> list:
    """Return the values as a file would have them. The rows of a table, and objects with fields, become dicts.

    A column with an object that JSON cannot represent is left out with a warning, unless `is_needed(column)`.

    Raises:
        TypeError: naming `what`, for a single value, a dict of splits, or such an object anywhere else.
    """
    if isinstance(values, Mapping) and _are_columns(values):
        values = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]
    if isinstance(values, (str, bytes, Mapping)) or _fields(values) is not None:
        are_splits = isinstance(values, Mapping) and not any(map(pd.api.types.is_scalar, values.values()))
        advice = f"; of several splits, name one of {[*values]}" if are_splits else ""
        raise TypeError(f"{what} must be a list, even for a single one: [{what.removesuffix('s')}]{advice}")
    if (rows := _rows_of_table(values, what)) is None:
        rows = plain(values, what) if isinstance(values, Set) else values
    left_out = dict[str, TypeError]()
    converted = [_row(row, f"{what}[{index}]", is_needed, left_out) for index, row in enumerate(rows)]
    for column, error in left_out.items():
        log.warning(f"the column {column!r} is left out of the rows: {error}")
        for row in converted:
            if isinstance(row, dict):
                row.pop(column, None)
    return converted


def plain(value: Any, where: str) -> Any:
    """Return a value as JSON has it: a container as a list or a dict, an enum as its value, a date as its text.

    Raises:
        TypeError: naming `where`, for any other object whose class does not define its text with `__str__`.
    """
    if type(value) in _OF_JSON:
        return value
    if isinstance(value, UserString):
        return value.data
    if getattr(type(value), "__pydantic_root_model__", False):
        return plain(value.root, where)
    if _defines_text(value) and (isinstance(value, enum.Enum) or _fields(value) is not None):
        return str(value)
    if isinstance(value, enum.Enum):
        return plain(value.value, where)
    if value is pd.NA or value is pd.NaT:
        return None
    if (fields := value if isinstance(value, Mapping) else _fields(value)) is not None:
        return {_key(key, where): plain(item, f"{where}[{key!r}]") for key, item in fields.items()}
    if _is_scalar(value):
        try:
            return as_in_json(value)
        except UnicodeDecodeError:
            raise TypeError(f"{where} has bytes that are not UTF-8; to use them, convert them to a text") from None
    if (rows := _rows_of_table(value, where)) is not None:
        return plain(rows, where)
    if isinstance(value, np.ndarray) and value.dtype.kind in "mMV":  # `tolist` would lose dates and the fields' names
        value = np.asarray(value)
        return plain(list(value) if value.ndim else value[()], where)
    for method in ("tolist", "to_pylist", "to_list", "as_py"):  # of torch, pandas, Arrow and polars
        if hasattr(type(value), method):
            return plain(getattr(value, method)(), where)
    if isinstance(value, Collection) and not isinstance(value, type):
        items = [plain(item, where) for item in value]
        return sorted(items, key=_order) if isinstance(value, set | frozenset) else items
    if _defines_text(value) and not isinstance(value, Iterable):  # such as a URL or an ID
        return str(value)
    raise TypeError(
        f"{where} has the type {type(value).__name__}, which a data file cannot hold; to use it, convert it to a text, "
        "a number, a list or a dict"
    )


def _row(row: Any, where: str, is_needed: Callable[[str], bool], left_out: dict[str, TypeError]) -> Any:
    """Return a row as a dict if it has named columns, and add each column that is left out to `left_out`."""
    if type(row) is not dict and _rows_of_table(row, where) is not None:
        raise TypeError(f"{where} is a table, not a row; join the tables into one")
    if hasattr(row, "_asdict"):  # a named tuple
        row = row._asdict()
    has_keys = hasattr(type(row), "keys") and hasattr(type(row), "__getitem__")  # such as a Series or a database's row
    columns = {name: row[name] for name in row.keys()} if has_keys else _fields(row)  # noqa: SIM118
    if columns is None:
        return _cell(row, where)
    cells = {}
    for name, value in columns.items():
        try:
            cells[str(name)] = _cell(value, f"{where}[{name!r}]")
        except TypeError as error:
            if is_needed(str(name)):
                raise
            left_out.setdefault(str(name), error)
    return cells


def _cell(value: Any, where: str) -> Any:
    """Return a cell as JSON has it. A NaN is a missing value here, as in pandas."""
    if type(value) in _OF_JSON:
        return value if value == value else None
    return None if _is_scalar(value) and pd.isna(value) is True else plain(value, where)


def _order(item: Any) -> tuple[int, Any]:
    """Return a sort key for a set's items, whose own order differs between processes."""
    return (0, item) if isinstance(item, int | float) else (1, item if isinstance(item, str) else json.dumps(item))


def _key(key: Any, where: str) -> Any:
    if isinstance(converted := plain(key, where), list | dict):
        raise TypeError(f"{where} has the key {key!r:.60}, which a data file cannot hold; use texts as keys")
    return converted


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


def _rows_of_table(table: Any, where: str) -> Iterable | None:
    """Return the rows of a data frame, whose own iterator yields columns; None for any other object."""
    if isinstance(table, pd.DataFrame):
        return table.to_dict("records")
    if not hasattr(type(table), "columns") or isinstance(table, tuple):
        return None
    for method in ("to_dicts", "to_pylist"):  # of polars and Arrow
        if hasattr(table, method):
            return getattr(table, method)()
    raise TypeError(f"{where} is a {type(table).__name__}; convert it to a pandas, polars or Arrow table")


def _defines_text(value: object) -> bool:
    """Return whether an object's class has a `__str__` of its own, and not one that describes it for debugging."""
    method = type(value).__str__
    is_generic = getattr(method, "__globals__", {}).get("__name__") in _GENERIC_TEXT
    is_own = method is not object.__str__ and getattr(method, "__name__", "") != "__repr__" and not is_generic
    return is_own and not isinstance(value, _SCALARS)


def _is_scalar(value: object) -> bool:
    is_text = (kind.__module__.partition(".")[0] in _WRITTEN_AS_TEXT for kind in type(value).__mro__)
    if isinstance(value, _SCALARS):
        return not isinstance(value, np.void)
    return any(is_text) and not hasattr(value, "tolist")  # SymPy also has matrices


def _are_columns(values: Mapping) -> bool:
    """Return whether a dict is a batch such as `dataset[:2]`. Lists of dicts alone may be splits, or a single chat."""
    columns = list(values.values())
    is_table = all(isinstance(each, list) and len(each) == len(columns[0]) for each in columns)
    return (
        is_table
        and "train" not in values
        and any(not isinstance(value, dict) for column in columns for value in column)
    )

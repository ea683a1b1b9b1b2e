"""Rows that a Python program has in a list, an array, a pandas table or a dataset."""

from collections.abc import Iterable, Mapping
from typing import Any

import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json


def listed(values: Iterable, what: str) -> list:
    """Return the values as a file would have them. The rows of a table, or of a dict of columns, become dicts.

    Raises:
        TypeError: naming `what`, for a single value or a dict of splits.
    """
    if isinstance(values, Mapping) and _are_columns(values):
        values = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]
    if isinstance(values, (str, Mapping)):
        are_splits = isinstance(values, Mapping) and not any(map(pd.api.types.is_scalar, values.values()))
        advice = f"; of several splits, name one of {[*values]}" if are_splits else ""
        raise TypeError(f"{what} must be a list, even for a single one: [{what.removesuffix('s')}]{advice}")
    rows = values.to_dict("records") if isinstance(values, pd.DataFrame) else values
    return [
        {str(key): _value(value) for key, value in row.items()} if isinstance(row, (dict, pd.Series)) else _value(row)
        for row in rows
    ]


def _are_columns(values: Mapping) -> bool:
    """Return whether a dict is a batch such as `dataset[:2]`. Lists of dicts alone may be splits, or a single chat."""
    columns = list(values.values())
    is_table = all(isinstance(each, list) and len(each) == len(columns[0]) for each in columns)
    return (
        is_table
        and "train" not in values
        and any(not isinstance(value, dict) for column in columns for value in column)
    )


def _value(value: Any) -> Any:
    """Return a value as a file has it: pandas has words of its own for what is missing."""
    return None if pd.api.types.is_scalar(value) and pd.isna(value) else as_in_json(value)

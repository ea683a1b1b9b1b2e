"""Converts a program's rows as 0.13.0 did, to recognize the dataset of a run that this release began."""

from collections.abc import Iterable
from typing import Any

import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json


def listed_in_0_13(values: Iterable) -> list:
    """Return the rows of a table or a list. Any object without a JSON form becomes its `str()`, even a container."""
    if isinstance(values, dict):  # of columns
        values = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]
    rows = values.to_dict("records") if isinstance(values, pd.DataFrame) else values
    return [
        {str(key): _cell(value) for key, value in row.items()} if isinstance(row, dict | pd.Series) else _cell(row)
        for row in rows
    ]


def _cell(value: Any) -> Any:
    return None if pd.api.types.is_scalar(value) and pd.isna(value) else as_in_json(value)

"""Reads an Excel workbook as a table of texts, by the same rules as a CSV file."""

import warnings
import zipfile

import pandas as pd

from nemo_aligner.data.files.csv_rows import num_above_header
from nemo_aligner.data.files.csv_tables import table_of
from nemo_aligner.data.files.tables import TableRecords
from nemo_aligner.data.files.unpacking import Content


def read_excel(content: Content) -> TableRecords:
    """Return the records of a workbook's only filled sheet. A formula gives the value that was saved with it.

    Raises:
        ValueError: with the problem and its fix.
    """
    try:
        with content.open() as file, warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of styles that openpyxl drops
            sheets = pd.read_excel(file, sheet_name=None, header=None, dtype=str, na_filter=False, engine="openpyxl")
    except (zipfile.BadZipFile, KeyError, OSError, SyntaxError) as error:
        raise ValueError(f"damaged, or protected by a password ({error}); save it again, or as CSV UTF-8") from None
    filled = {name: sheet for name, sheet in sheets.items() if not sheet.empty}
    if len(filled) != 1:
        raise ValueError(f"has {len(filled)} sheets with content {[*filled]}; save the one that you mean by itself")
    (sheet,) = filled.values()
    rows, empty_rows = [], []
    for number, cells in enumerate(sheet.fillna("#N/A").values.tolist(), 1):  # pandas reads an error value as NaN
        if any(map(str.strip, cells)):
            rows.append((number, cells))
        else:
            empty_rows.append(number)
    return table_of(content, iter(rows), num_above_header([cells for _, cells in rows]), empty_rows)

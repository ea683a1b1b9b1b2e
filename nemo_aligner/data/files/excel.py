"""Reads an Excel workbook as a table of texts, by the same rules as a CSV file."""

import re
import shlex
import warnings
import zipfile
from collections.abc import Iterable
from typing import Any

from nemo_aligner.data.files.csv_rows import num_above_header
from nemo_aligner.data.files.csv_tables import column_name, table_of
from nemo_aligner.data.files.excel_cells import problem_of, text_of
from nemo_aligner.data.files.tables import TableRecords
from nemo_aligner.data.files.unpacking import Content

_UNCALCULATED = re.compile(rb'fullCalcOnLoad="(1|true)"')


def read_excel(content: Content, name: str | None) -> TableRecords:
    """Return the records of the sheet `name`, or of the only visible sheet with content.

    A column with a cell that cannot be read is left out; see `TableRecords.unreadable`.

    Raises:
        ValueError: with the problem and its fix.
    """
    values, formulas, is_uncalculated = _opened(content)
    sheet = _chosen(formulas, name, content.path)
    last_row, last_column = map(max, zip(*_filled_places(sheet), strict=True))
    cells = list(values[sheet.title].iter_rows(max_row=last_row, max_col=last_column))
    texts = [[text_of(cell) for cell in row] for row in cells]
    width = max((place + 1 for row in texts for place, text in enumerate(row) if text), default=0)
    rows, empty_rows = [], []
    for number, row in enumerate(texts, 1):
        if any(map(str.strip, row)):
            rows.append((number, row[:width]))
        else:
            empty_rows.append(number)
    num_above = num_above_header([row for _, row in rows])
    _fill_merged_cells(dict(rows[num_above + 1 :]), sheet.merged_cells.ranges)
    table = table_of(content, iter(rows), num_above, empty_rows)
    if len(table):
        line, header = rows[num_above]
        last_line = table.line(len(table) - 1)
        end = last_line if last_line < rows[-1][0] else len(cells)  # a row of totals is not read
        table.leave_out(_problems(cells[line:end], header, sheet, is_uncalculated))
    return table


def _opened(content: Content) -> tuple[Any, Any, bool]:
    """Return the workbook with its saved results, then with its formulas, and whether it asks to be calculated."""
    import openpyxl  # here, because it takes longer than reading most files

    try:
        with warnings.catch_warnings(), content.open() as file:
            warnings.simplefilter("ignore")  # of styles that openpyxl drops
            values = openpyxl.load_workbook(file, data_only=True)
            formulas = openpyxl.load_workbook(file)
            settings = zipfile.ZipFile(file).read("xl/workbook.xml")  # openpyxl takes a missing attribute for true
            return values, formulas, _UNCALCULATED.search(settings) is not None
    except (zipfile.BadZipFile, LookupError, OSError, SyntaxError, TypeError, ValueError) as error:
        raise ValueError(
            f"damaged, protected by a password, or with invalid styles ({error}); save it again, or as CSV UTF-8"
        ) from None


def _filled_places(sheet: Any) -> list[tuple[int, int]]:
    """Return the row and column of each cell with content. Iterating would create all up to the last formatted one."""
    return [place for place, cell in sheet._cells.items() if cell.value not in (None, "")]


def _chosen(book: Any, name: str | None, path: str) -> Any:
    filled = [sheet for sheet in book.worksheets if _filled_places(sheet)]
    if name is None:
        found = [sheet for sheet in filled if sheet.sheet_state == "visible"]
    else:
        found = [sheet for sheet in filled if sheet.title.casefold() == name.casefold()]
    if len(found) == 1:
        return found[0]
    if not filled:
        raise ValueError("has no sheet with content; give another file")
    names = [sheet.title for sheet in found or filled]
    problem = f"has the sheets {names}" if name is None else f"has content in the sheets {names}, but not in {name!r}"
    raise ValueError(f"{problem}; name one after the file, as in {shlex.quote(f'{path}:{names[0]}')}")


def _problems(rows: Iterable[Any], header: list[str], formulas: Any, is_uncalculated: bool) -> dict[str, str]:
    """Describe the first cell of each column whose text would not be what the user meant, by the column's name."""
    problems: dict[str, str] = {}
    for row in rows:
        for cell in row:
            is_formula = formulas.cell(cell.row, cell.column).data_type == "f"
            if problem := problem_of(cell, is_formula, is_uncalculated):
                name = column_name("".join(header[cell.column - 1 : cell.column])) or f"column {cell.column}"
                problems.setdefault(name, f"cell {cell.coordinate}, in the column {name!r}, {problem}")
    return problems


def _fill_merged_cells(rows: dict[int, list[str]], ranges: Iterable[Any]) -> None:
    """Give a merged cell's value, such as a shared passage, to each of its rows. `rows` are the data rows by number."""
    for merged in ranges:
        column = slice(merged.min_col - 1, merged.min_col)
        for number in rows.keys() & range(merged.min_row, merged.max_row + 1) if merged.min_row in rows else ():
            rows[number][column] = rows[merged.min_row][column]

"""Opens a file in whatever format it is."""

from nemo_aligner.common.hub import LFS_POINTER
from nemo_aligner.data.files.json_documents import is_document, read_document
from nemo_aligner.data.files.json_lines import JsonLines
from nemo_aligner.data.files.unpacking import Content, in_utf8, unpack

_ARROW, PARQUET = (b"ARROW1", b"\xff\xff\xff\xff"), b"PAR1"  # a file of Arrow's, and a stream
EXCEL = ".xlsx"
_TABLES = (".csv", ".tsv", ".tab")


def open_records(path: str, encoding: str | None, delimiter: str | None, sheet: str | None = None):
    """The records of a file: `JsonLines` or `TableRecords`. Raises ValueError with the problem and its fix."""
    content = unpack(path)
    head = content.head()
    if content.name.lower().endswith((".xls", ".xlsb", ".xlsm", ".ods", ".numbers")):
        raise ValueError("this kind of spreadsheet is not read; save it as .xlsx, or as CSV UTF-8")
    if head.startswith(LFS_POINTER):
        raise ValueError("this is a Git LFS pointer, not the data; run `git lfs pull` in its repository")
    if head.startswith((*_ARROW, PARQUET)):
        return _open_table(content, head)
    if content.name.lower().endswith(EXCEL):
        from nemo_aligner.data.files.excel import read_excel  # here, because it imports pandas

        return read_excel(content, sheet)
    content = in_utf8(content, encoding)
    is_json = content.head().removeprefix(b"\xef\xbb\xbf").lstrip()[:1] in (b"{", b"[")
    if not is_json and (delimiter or content.name.lower().endswith(_TABLES)):
        from nemo_aligner.data.files.csv_tables import read_csv  # here, because it imports pyarrow

        return read_csv(content, delimiter)
    return read_document(content) if is_document(content) else JsonLines(content)


def _open_table(content: Content, head: bytes):
    import pyarrow  # here, because it takes longer than reading most files

    from nemo_aligner.data.files.tables import ArrowBlocks, ParquetBlocks, TableRecords

    try:
        blocks = ParquetBlocks(content) if head.startswith(PARQUET) else ArrowBlocks(content)
        return TableRecords(blocks)
    except (pyarrow.ArrowException, OSError) as error:
        raise ValueError(f"damaged ({error}); download or write the file again") from None

"""Records are read as they were written, whatever the file's format."""

import bz2
import contextlib
import csv
import datetime
import gzip
import io
import json
import lzma
import os
import pickle
import re
import zipfile

import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet
import pytest

from nemo_aligner.common.log import log
from nemo_aligner.data.files import json_lines
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.files.sources import find_files
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.errors import ConfigError

ROWS = [{"text": "grüße", "answer": 4}, {"text": "", "answer": None}, {"text": "last", "answer": 6}]
LINES = "\n".join(json.dumps(row, ensure_ascii=False) for row in ROWS).encode()


@pytest.fixture
def write(tmp_path):
    def write_file(content: bytes, name: str = "prompts.jsonl") -> str:
        path = tmp_path / name
        path.write_bytes(content)
        return str(path)

    return write_file


def test_json_lines_on_the_disk(write):
    file = RecordFile(write(LINES))
    assert list(file) == ROWS and len(file) == 3 and file[-1] == file[2] == ROWS[2]
    assert file.columns == ("text", "answer") and file.place(1).endswith("prompts.jsonl, line 2")


def test_blank_lines_are_no_rows(write):
    file = RecordFile(write(b'\n  \t\n{"text": "a"}\n\r\n{"text": "b"}\r\n\n'))
    assert [record["text"] for record in file] == ["a", "b"] and file.place(1).endswith("line 5")


@pytest.mark.parametrize("block_bytes", range(1, 12))
def test_lines_are_found_across_blocks(write, monkeypatch, block_bytes):
    monkeypatch.setattr(json_lines, "BLOCK_BYTES", block_bytes)
    file = RecordFile(write(b'\n \n{"text": "a"}\n\r\n  {"text": "b"}\n\n\n{"text": "c"}'))
    assert [record["text"] for record in file] == ["a", "b", "c"] and file.place(2).endswith("line 8")


def test_both_halves_of_a_surrogate_pair_are_a_character(write):
    assert RecordFile(write(b'{"text": "\\ud83d\\ude00"}\n'))[0]["text"] == "\U0001f600"


def in_zip(content: bytes, **others: bytes) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, data in {"prompts.jsonl": content, **others}.items():
            archive.writestr(name, data)
    return packed.getvalue()


def in_zstd(content: bytes) -> bytes:
    return pa.compress(content, codec="zstd", asbytes=True)


def in_parquet(lines: bytes, **options) -> bytes:
    sink = pa.BufferOutputStream()
    pyarrow.parquet.write_table(pa.Table.from_pylist(list(map(json.loads, lines.splitlines()))), sink, **options)
    return sink.getvalue().to_pybytes()


def in_arrow(lines: bytes, writer=pyarrow.ipc.new_stream) -> bytes:
    table, sink = pa.Table.from_pylist(list(map(json.loads, lines.splitlines()))), pa.BufferOutputStream()
    with writer(sink, table.schema) as file:
        file.write_table(table, max_chunksize=2)
    return sink.getvalue().to_pybytes()


FORMS = {
    "gzip": gzip.compress, "bzip2": bz2.compress, "xz": lzma.compress, "zstd": in_zstd, "zip": in_zip,
    "Parquet": in_parquet, "Parquet in row groups": lambda lines: in_parquet(lines, row_group_size=2),
    "Arrow stream": in_arrow, "Arrow file": lambda lines: in_arrow(lines, pyarrow.ipc.new_file),
    "byte order mark": lambda lines: b"\xef\xbb\xbf" + lines,
    "UTF-16": lambda lines: lines.decode().encode("utf-16"),
    "UTF-32": lambda lines: lines.decode().encode("utf-32"),
    "old Mac": lambda lines: lines.replace(b"\n", b"\r"),
    "array": lambda lines: json.dumps(list(map(json.loads, lines.splitlines())), indent=1).encode(),
    "array in a line": lambda lines: b"[" + b",".join(lines.splitlines()) + b"]",
    "array in an object": lambda lines: b'{"version": "1",\n "data": [' + b",".join(lines.splitlines()) + b"]}\n",
    "records over many lines": lambda lines: lines.replace(b", ", b",\r\n  "),
}  # fmt: skip


SUFFIXES = {"gzip": ".gz", "bzip2": ".bz2", "xz": ".xz", "zstd": ".zst", "zip": ".zip"}


@pytest.mark.parametrize("form", FORMS)
def test_every_format_has_the_same_records(write, form):
    path = write(FORMS[form](LINES), name := f"prompts.jsonl{SUFFIXES.get(form, '')}")
    file = pickle.loads(pickle.dumps(RecordFile(path)))
    assert list(file) == ROWS and file.columns == ("text", "answer")
    assert list(file.only(["answer", "other"])) == [{"answer": row["answer"]} for row in ROWS]
    write(FORMS[form](LINES.replace(b"last", b"else")), name)
    os.utime(path, ns=(0, 0))  # at any clock resolution, the time differs
    with pytest.raises(ConfigError, match=f"^{path}: the prompt file has changed since this run opened it; start"):
        file[0]


@pytest.mark.parametrize("orient", ["columns", "index", "split", "table", "records"])
@pytest.mark.parametrize("indent", [0, 1])
def test_tables_that_pandas_writes_as_json(write, orient, indent):
    written = pd.DataFrame(ROWS, dtype=object).to_json(orient=orient, indent=indent)
    records = RecordFile(write(written.encode(), "table.json")).only(["text", "answer"])
    assert list(records) == ROWS


@pytest.mark.parametrize(
    ("names", "found"),
    [
        (
            ["part-10.jsonl", "part-9.jsonl.gz", "_SUCCESS", ".part-9.crc", "README.md"],
            ["part-9.jsonl.gz", "part-10.jsonl"],
        ),
        (["train-0.csv", "more.json"], ["more.json", "train-0.csv"]),
        (
            ["maths-train.arrow", "maths-test.arrow"],
            "maths-train.arrow, which look like different splits; name the files",
        ),
        (["a.jsonl", "a_val.jsonl"], "which look like different splits; name the files"),
        (["a.jsonl", "a.parquet"], "a.jsonl and a.parquet may have the same records; name the file that you mean"),
        (["a.txt"], "the folder holds no file that ends with .jsonl, "),
        (["dataset_dict.json", "train/a.arrow"], "a dataset with the splits train; name one, as in"),
    ],
)
def test_files_of_a_folder(tmp_path, names, found):
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(gzip.compress(LINES) if name.endswith(".gz") else LINES)
    if isinstance(found, list):
        assert find_files(str(tmp_path)) == [str(tmp_path / name) for name in found]
    else:
        with pytest.raises(ConfigError, match=re.escape(found)):
            find_files(str(tmp_path))


def test_shards_are_one_file(tmp_path):
    for number in (0, 1, 10):
        (tmp_path / f"part-{number}.jsonl").write_text(f'{{"text": "{number}"}}\n' * 2)
    file = RecordFile(f"{tmp_path}/part-*.jsonl")
    assert [record["text"] for record in file] == ["0", "0", "1", "1", "10", "10"] and file[4] == {"text": "10"}
    assert file.place(3) == f"{tmp_path}/part-1.jsonl, line 2"
    assert list(file.read([5, 0])) == [{"text": "10"}, {"text": "0"}]


def test_a_folder_of_save_to_disk(tmp_path):
    (tmp_path / "state.json").write_text(
        '{"_data_files": [{"filename": "data-1.arrow"}, {"filename": "data-0.arrow"}]}'
    )
    (tmp_path / "dataset_info.json").write_text("{}")
    for number in range(2):
        (tmp_path / f"data-{number}.arrow").write_bytes(in_arrow(b'{"text": "%d"}' % number))
    assert [record["text"] for record in RecordFile(str(tmp_path))] == ["1", "0"]


TABLE = [
    {"id": "007", "question": "What is 6 * 7, roughly?", "answer": "1.50"},
    {"id": "08", "question": 'Wie heißt "Haus"\nhier?', "answer": "1,5"},
    {"id": "9", "question": " a;b ", "answer": ""},
]


LINE_END = "\r\n|\r|\n"


def in_csv(delimiter: str = ",", **options) -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, TABLE[0], delimiter=delimiter, **options)
    writer.writeheader()
    writer.writerows(TABLE)
    return text.getvalue()


@pytest.mark.parametrize(
    "text",
    [
        in_csv(), in_csv(";"), in_csv("\t"), in_csv("|"), in_csv(quoting=csv.QUOTE_ALL),
        in_csv().replace("\r\n", "\r"), in_csv().replace("\r\n", "\r\n\r\n") + ",,\r\n",
        in_csv().replace("\r\n", ",\r\n"), "sep=;\r\n" + in_csv(";"), "\ufeff" + in_csv(),
        "My questions\r\n\r\n" + in_csv(), "My questions,,\r\n,,\r\n" + in_csv(), "# Exported: May\r\n" + in_csv(),
        in_csv(";").replace("id;question;answer", " id ; question;answer "),
    ],
)  # fmt: skip
def test_cells_of_tables_are_the_text_that_was_written(write, text):
    file = RecordFile(write(text.encode(), "table.csv"))
    assert list(pickle.loads(pickle.dumps(file))) == TABLE
    assert file.place(2).endswith(f", line {1 + len(re.findall(LINE_END, text[: text.index(' a;b ')]))}")


def test_values_of_a_table_as_rewards_get_them(tmp_path):
    """As docs/reference/prompts.md says."""
    values = {
        "number": 7,
        "share": 2.5,
        "truth": True,
        "words": ["a", "b"],
        "parts": {"a": 1},
        "code": "007",
        "no": None,
    }
    time = pd.Timestamp(2026, 1, 31, 9, 30)
    table = pd.DataFrame({name: [value] for name, value in {**values, "time": time, "day": time.date()}.items()})
    table.to_parquet(tmp_path / "table.parquet")
    table.to_feather(tmp_path / "table.arrow")
    table.to_csv(tmp_path / "table.csv", index=False)
    table.to_json(tmp_path / "table.jsonl", orient="records", lines=True, date_format="iso")
    times = {"time": "2026-01-31 09:30:00", "day": "2026-01-31"}
    iso = {"time": "2026-01-31T09:30:00.000", "day": "2026-01-31T00:00:00.000"}
    texts = {name: "" if value is None else str(value) for name, value in values.items()}
    for name, expected in {
        "parquet": values | times,
        "arrow": values | times,
        "csv": texts | times,
        "jsonl": values | iso,
    }.items():
        (record,) = RecordFile(tmp_path / f"table.{name}")
        assert record == expected and type(record["truth"]) is type(expected["truth"])


def test_columns_of_a_table(write):
    file = RecordFile(write(b",question, ,answer,\n0,a?,,1,\n1,b?,,2,\n", "table.tsv"))  # as pandas writes its index
    assert file[1] == {"column 1": "1", "question": "b?", "answer": "2"}
    assert list(RecordFile(write(b"text\nWhat, then?\nBye\n", "table.csv"))) == [
        {"text": "What, then?"},
        {"text": "Bye"},
    ]
    spaced = RecordFile(write(b'text, answer\n"What, then?", "7"\n', "table.csv"))
    assert list(spaced) == [{"text": "What, then?", "answer": "7"}]
    assert list(RecordFile(write(b"a,b;c\n1,2;3", "table.csv"), delimiter=";")) == [{"a,b": "1,2", "c": "3"}]


def test_an_encoding_is_for_text_that_is_not_utf8(write):
    assert list(RecordFile(write(LINES.decode().encode("cp1252")), encoding="cp1252")) == ROWS
    assert list(RecordFile(write(LINES), encoding="cp1252")) == ROWS
    mixed = write(LINES + '\n{"text": "äöü"}\n'.encode() + b'{"text": "\xe4"}')
    with pytest.raises(ConfigError, match="line 5: not UTF-8"):
        list(RecordFile(mixed, encoding="cp1252"))
    assert list(RecordFile(write(LINES.decode().encode("utf-16-be")), encoding="utf-16-be")) == ROWS
    with pytest.raises(ConfigError, match=r"model\.data\.encoding=klingon is not known to Python"):
        RecordFile(write(b'{"text": "\xe4"}'), encoding="klingon")


def test_a_file_that_was_only_touched_is_read_on(write):
    path = write(LINES)
    file = RecordFile(path)
    os.utime(path, ns=(0, 0))
    assert list(file) == ROWS


# the error is in the second line of each file, unless it concerns the whole file
BROKEN = [
    (b'{"text": "a"}\n{"text": "b"\n', "line 2: not valid JSON (Expecting ',' delimiter, column 13)"),
    (b'{"text": "a"}\n["b"]\n', "line 2: a list, not an object"),
    (b'{"text": "a"}\n"b"\n', "line 2: a str, not an object"),
    (b'{"text": "a"}\n{"text": "\xe4"}\n', "line 2: not UTF-8"),
    (b'{"text": "a"}\n{"text": "b", "x": ' + b"[" * 101 + b"]" * 101 + b"}", "line 2: JSON nested more than 100"),
    (b'{"text": "a"}\n{"text": "b", "x": ' + b"[" * 100_000 + b"]" * 100_000 + b"}", "line 2: JSON nested more"),
    (
        b'{"text": "a"}\n{"text": "b", "x": ' + b"1" * 5000 + b"}",
        "line 2: Exceeds the limit (4300 digits) for integer string conversion: value has 5000 digits; write",
    ),
    (b"text,answer\na,b\n", "line 1: plain text or a table (text,answer), not JSON; write"),
    (gzip.compress(LINES, mtime=0), "a compressed file needs its suffix"),
    (LINES.decode().encode("utf-16-le"), "needs --encoding utf-16-le"),
    (b"PAR1" + bytes(8), "damaged (Parquet magic bytes not found in footer"),
    (b'[{"text": "a"},\n "b"]', "record 2: a str, not an object"),
    (b'[{"text": "a"},\n {"text" "b"}]', "line 2: not valid JSON (Expecting ':' delimiter, column 10)"),
    (b'[{"text": "a"}', "line 1: not valid JSON (Expecting ',' delimiter"),
    (b'[{"text": "a"},\n]', "comma"),
    (b"", "the prompt file holds no records"),
    (b"\n \n", "the prompt file holds no records"),
]


@pytest.mark.parametrize(("content", "message"), BROKEN)
def test_errors_name_file_and_line_in_one_line(write, content, message):
    path = write(content)
    with pytest.raises(ConfigError, match=re.escape(message)) as error:
        list(RecordFile(path))
    assert path in str(error.value) and "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"text,answer\nWhat, then?,4\n", "line 2: 3 instead of the 2 cells that line 1 has; put quotes around a text"),
        (b"text,answer\na,1\nWhat\nthen?,4\n", "line 3: 1 instead of the 2 cells that line 1 has"),
        (b'text,answer\na,1\n"b" said,2\n', "line 3: ',' expected after '\"'; quote cells that contain"),
        (b"text,answer,answer\na,1,2\n", "two columns have the name 'answer'"),
        (b"text,answer\na,\xe4\n", "line 2: not UTF-8 (invalid continuation byte 0xe4); save"),
        (b"a,b;c\n1,2;3\n", "commas or semicolons could be the delimiter; set model.data.delimiter (--delimiter)"),
        (b"text,answer\n", "the prompt file holds no records"),
    ],
)
def test_ambiguous_tables_are_refused(write, content, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        RecordFile(write(content, "table.csv"))


@pytest.mark.parametrize(
    ("content", "name", "message"),
    [
        (gzip.compress(LINES, mtime=0)[:-9], "a.jsonl.gz", "damaged (Compressed file ended before"),
        (gzip.compress(b'{"text": "a"}\n[]\n', mtime=0), "a.jsonl.gz", "line 2: a list, not an object"),
        (in_zstd(LINES)[:-9], "a.jsonl.zst", "damaged ("),
        (in_zip(LINES, more=b""), "a.zip", "a zip archive of 2 files; unpack it"),
        (LINES, "a.xlsx", "damaged, protected by a password, or"),
    ],
    ids=range(5),
)
def test_errors_of_packed_files(write, content, name, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        list(RecordFile(write(content, name)))


def test_an_excel_sheet_is_read_like_a_csv_file(tmp_path):
    book = openpyxl.Workbook()
    for row in (["Quiz"], [], ["question", "answer"], ["two\nlines", 42], [], ["agent", "007"], ["NA", 2.5], ["none"]):
        book.active.append(row)
    book.create_sheet("Empty")
    book.save(path := tmp_path / "quiz.xlsx")
    file = RecordFile(path)
    assert [[*row.values()] for row in file] == [["two\nlines", "42"], ["agent", "007"], ["NA", "2.5"], ["none", ""]]
    assert file.columns == ("question", "answer") and file.place(1).endswith("line 6")
    book["Empty"].append(["question"])
    book["Empty"].append(["other"])
    book.save(path := tmp_path / "two.xlsx")
    with pytest.raises(ConfigError, match=r"has the sheets .* as in .*two\.xlsx:Sheet"):
        RecordFile(path)
    first, second = RecordFile(f"{path}:Sheet"), RecordFile(f"{path}:empty")
    assert (len(first), list(second)) == (4, [{"question": "other"}]) and first.fingerprint != second.fingerprint
    with pytest.raises(ConfigError, match="but not in 'Third'"):
        RecordFile(f"{path}:Third")


@pytest.mark.parametrize(
    ("value", "number_format", "text"),
    [
        (1200, "#,##0", "1200"), (2.5, "0.00", "2.5"), (-3, "0_);[Red](0)", "-3"), ("007", "@", "007"),
        (0.25, "0%", None), (1 / 3, "# ?/?", None), (1 / 3, "0.00", None), (501, "00000", None), (5, '"$"0', None),
        (datetime.time(3, 30), "h:mm", None), (datetime.date(2026, 1, 3), "d-mmm", None),
        (datetime.date(1950, 1, 1), "m/yy", None), ("#N/A", "General", None), ("=2+3", "General", None),
    ],
)  # fmt: skip
def test_an_excel_cell_is_read_only_if_its_value_is_what_it_shows(tmp_path, value, number_format, text):
    book = openpyxl.Workbook()
    for row in (["question", "answer"], ["?", value], ["Total", "=SUM(B2:B2)"]):
        book.active.append(row)
    book.active["B2"].number_format = number_format
    book.active["XFD100000"].number_format = "0%"
    book.save(path := tmp_path / "cell.xlsx")
    if text is not None:
        assert list(RecordFile(path)) == [{"question": "?", "answer": text}]
        return
    with pytest.raises(ConfigError, match="cell B2, in the column 'answer'"):
        RecordForm().open(path)
    book.active["B1"] = "cost"
    book.save(path := tmp_path / "other_column.xlsx")
    assert list(RecordForm().open(path)) == [{"question": "?"}]
    with pytest.raises(ConfigError, match="cell B2, in the column 'cost'"):
        RecordForm((("answer", "cost"),)).open(path)


@pytest.mark.parametrize("is_calculated", [True, False])
def test_a_formula_that_gives_0_counts_only_in_a_calculated_workbook(tmp_path, is_calculated):
    book = openpyxl.Workbook()
    for row in (["question", "answer"], ["?", "=1-1"]):
        book.active.append(row)
    book.calculation.fullCalcOnLoad = None if is_calculated else True
    book.save(tmp_path / "written.xlsx")
    with zipfile.ZipFile(tmp_path / "written.xlsx") as written, zipfile.ZipFile(tmp_path / "zero.xlsx", "w") as copy:
        for name in written.namelist():
            copy.writestr(name, re.sub(rb"<v ?/>|<v></v>", b"<v>0</v>", written.read(name)))
    with contextlib.nullcontext() if is_calculated else pytest.raises(ConfigError, match="without a saved result"):
        assert RecordForm().open(tmp_path / "zero.xlsx")[0]["answer"] == "0"


def test_excel_cells_are_read_as_they_show_and_hidden_sheets_are_left_out(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["question", "date", "time", "number"])
    book.active.append(["a_x000D_\nb", datetime.date(2026, 1, 31), datetime.datetime(2026, 1, 31, 9), 1.1 * 3])
    lists = book.create_sheet("Lists")
    lists.append(["yes"])
    lists.sheet_state = "hidden"
    book.save(path := tmp_path / "cells.xlsx")
    (row,) = RecordFile(path)
    assert [*row.values()] == ["a\r\nb", "2026-01-31", "2026-01-31 09:00:00", "3.3"]


def test_a_merged_excel_cell_belongs_to_each_of_its_rows(tmp_path):
    book = openpyxl.Workbook()
    for row in (["context", "question", "answer"], ["Tom is 5.", "Age?", 5], [None, "Years?"], [None, "Other?", 6]):
        book.active.append(row)
    for cells in ("A2:A3", "C2:C3"):
        book.active.merge_cells(cells)
    book.save(path := tmp_path / "merged.xlsx")
    expected = [["Tom is 5.", "Age?", "5"], ["Tom is 5.", "Years?", "5"], ["", "Other?", "6"]]
    assert [[*row.values()] for row in RecordFile(path)] == expected
    book.active.unmerge_cells("A2:A3")
    book.active.merge_cells("A1:A2")
    book.save(path := tmp_path / "tall_header.xlsx")
    assert next(iter(RecordFile(path)))["context"] == ""


def test_a_path_without_a_file(tmp_path):
    with pytest.raises(ConfigError, match=r"missing\.jsonl: there is no such prompt file.*model\.data\.data_prefix"):
        RecordFile(str(tmp_path / "missing.jsonl"))


@pytest.mark.parametrize("row", [0, 150])
@pytest.mark.parametrize("text", ['"Wow" was all, I said', '"never closed', '"'])
def test_tsv_without_quoting(write, row, text):
    texts = [text if number == row else f"a, b {number}" for number in range(200)]
    file = RecordFile(write("".join(["text\tlabel\n", *(f"{each}\tx\n" for each in texts)]).encode(), "rows.tsv"))
    assert [record["text"] for record in file] == texts


def test_tsv_with_a_quote_across_lines_needs_a_delimiter(write):
    path = write(b'text\tlabel\na\tx\n"b\tx\nc\tx\nd"\ty\n', "rows.tsv")
    with pytest.raises(ConfigError, match=r"^[^:]*rows\.tsv, line 3 opens a quote.*unquoted-tab"):
        RecordFile(path)
    assert len(RecordFile(path, delimiter="\t")) == 2
    assert [record["text"] for record in RecordFile(path, delimiter="unquoted-tab")] == ["a", '"b', "c", 'd"']


def test_tsv_with_quoting_is_read_without_a_warning(write, log_lines):
    rows = [{"text": text, "label": "x"} for text in ('"Wow" it is', "two\nlines", "a\ttab")]
    for count in (1, 3):
        path = write(pd.DataFrame(rows[:count]).to_csv(sep="\t", index=False).encode(), f"{count}.tsv")
        assert list(RecordFile(path)) == rows[:count] and not log_lines


def test_skipped_title_lines_are_noted_before_nemo_sets_the_log_level(write, monkeypatch):
    monkeypatch.setattr(log, "isEnabledFor", lambda level: False)
    monkeypatch.setattr(log, "handle", (records := []).append)
    RecordFile(write(b"An export\n\ntext,label\na,b\nc,d\n", "titled.csv"))
    assert records[0].getMessage().endswith("line 3 is the header; the lines above it are skipped")


@pytest.mark.parametrize("above, header, end", [("An export\n", "text\tlabel", "\tx"), ("", "text", "")])
def test_tsv_without_quoting_below_a_title_or_with_one_column(write, above, header, end):
    def texts_of(name, *texts):
        content = f"{above}{header}\n" + "".join(f"{text}{end}\n" for text in texts)
        return [record["text"] for record in RecordFile(write(content.encode(), name))]

    assert texts_of("word.tsv", "a", '"b" c', "d") == ["a", '"b" c', "d"]
    with pytest.raises(ConfigError, match="opens a quote"):
        texts_of("span.tsv", "a", '"b', 'c"')


@pytest.mark.parametrize("rows", [b'"a"\t"x"\n"b "c" d"\t"x"\n"e"\t"y"\n', b'"a ""b"""\tx\nc\t"cut off\n'])
def test_a_stray_quote_in_a_quoted_tsv_file_is_an_error(write, rows):
    with pytest.raises(ConfigError, match=r"line 3: .* unquoted-tab"):
        RecordFile(write(b"text\tlabel\n" + rows, "rows.tsv"))


def test_a_file_with_commas_may_be_named_tsv(write):
    assert RecordFile(write(b'text,label\n"a, b",x\nc,y\n', "rows.tsv"))[0] == {"text": "a, b", "label": "x"}

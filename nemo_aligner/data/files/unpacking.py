"""What a file holds: unpacked, and text in UTF-8.

Functions raise ValueError with the problem and its fix, without the place.
"""

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import BinaryIO

from nemo_aligner.flag_names import assigned

_HEAD_BYTES = 4096
_NOT_UTF8, _NOT_ASCII = re.compile("[\udc80-\udcff]"), re.compile("[^\x00-\x7f]")  # as "surrogateescape" decodes them
_ENCODINGS = "such as cp1252 for Windows in Western Europe, cp1251 for Cyrillic, cp932 for Japanese, gbk for Chinese"


@dataclass(frozen=True)
class Content:
    """What a file holds.

    Attributes:
        path: the file
        name: its name, without the endings of what packs it
        data: the unpacked content, kept in memory; None if the file is not packed
    """

    path: str
    name: str
    data: bytes | None = None

    def open(self) -> BinaryIO:
        return open(self.path, "rb") if self.data is None else io.BytesIO(self.data)

    def read(self) -> bytes:
        with self.open() as file:
            return file.read()

    def head(self) -> bytes:
        with self.open() as file:
            return file.read(_HEAD_BYTES)


def unpack(path: str) -> Content:
    content = Content(path, os.path.basename(path))
    head = content.head()
    unpacked = next((unpack for signature, unpack in _PACKED.items() if head.startswith(signature)), None)
    if unpacked is None:
        return content
    with content.open() as file:
        try:
            return unpacked(content, file)
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile) as error:
            raise ValueError(f"damaged ({error}); download or pack the file again") from None


def in_utf8(content: Content, encoding: str | None) -> Content:
    """A text's content in UTF-8 and with line feeds; it may begin with a byte order mark.

    Args:
        encoding: that of texts which are neither UTF-8 nor marked as UTF-16 or UTF-32. Without it, a text in another
            encoding is returned as it is, for its reader to say in which line.
    """
    head = content.head()
    marked = _unicode_form(head)
    if marked or encoding:
        content = replace(content, data=_recoded(content.read(), marked, encoding))
    if b"\r" in head and b"\n" not in head and b"\n" not in (data := content.read()):
        content = replace(content, data=data.replace(b"\r", b"\n"))  # as on old Macs
    return content


def _recoded(data: bytes, marked: str | None, encoding: str | None) -> bytes:
    try:
        if marked:
            return data.decode(marked).encode()
        text = data.decode("utf-8", "surrogateescape")
        num_others = len(_NOT_UTF8.findall(text))
        if num_others == 0:
            return data
        if num_others < len(_NOT_ASCII.findall(text)) / 2:
            line = 1 + text.count("\n", 0, _NOT_UTF8.search(text).start())
            raise ValueError(f"line {line}: not UTF-8, though most of the file is; correct that line")
        return data.decode(encoding).encode()
    except LookupError:
        raise ValueError(
            f"{assigned('model.data.encoding', encoding)} is not known to Python; use one {_ENCODINGS}"
        ) from None
    except UnicodeError as error:
        other = "" if marked else f", or give another encoding, {_ENCODINGS}"
        raise ValueError(f"not in {marked or encoding} ({error}); save the file as UTF-8{other}") from None


def decoded(content: Content) -> str:
    """A whole text in UTF-8, without its byte order mark."""
    data = content.read()
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = 1 + data.count(b"\n", 0, error.start)
        raise ValueError(f"line {line}: {not_utf8(error)}") from None


def not_utf8(error: UnicodeDecodeError) -> str:
    """What to say of a text that cannot be read as UTF-8."""
    byte = f"{error.reason} 0x{error.object[error.start]:02x}"
    return f"not UTF-8 ({byte}); save the file as UTF-8, or set model.data.encoding (--encoding), {_ENCODINGS}"


def _unicode_form(head: bytes) -> str | None:
    """UTF-16 or UTF-32, which a byte order mark tells, or the zeros of a text that begins with two ASCII characters."""
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    zeros = tuple(byte == 0 for byte in head[:4])
    return _ZEROS.get(zeros)


def _with(decompress: Callable[[bytes], bytes]) -> Callable[[Content, BinaryIO], Content]:
    def unpack_one(content: Content, file: BinaryIO) -> Content:
        return replace(content, name=os.path.splitext(content.name)[0], data=decompress(file.read()))

    return unpack_one


def _unzstd(data: bytes) -> bytes:
    import pyarrow  # here, because it takes longer than reading most files

    with pyarrow.CompressedInputStream(pyarrow.BufferReader(data), "zstd") as stream:
        return stream.read()


def _unzip(content: Content, file: BinaryIO) -> Content:
    with zipfile.ZipFile(file) as archive:
        names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")]
        if "[Content_Types].xml" in names:
            raise ValueError("an Excel sheet or another office document; save it as CSV UTF-8")
        if len(names) != 1:
            raise ValueError(f"a zip archive of {len(names)} files; unpack it and name the file, or the folder")
        try:
            return replace(content, name=os.path.basename(names[0]), data=archive.read(names[0]))
        except (RuntimeError, NotImplementedError) as error:  # encrypted, or an unknown compression
            raise ValueError(f"a zip archive that cannot be read ({error}); unpack it") from None


_PACKED = {
    b"\x1f\x8b": _with(gzip.decompress), b"BZh": _with(bz2.decompress), b"\xfd7zXZ": _with(lzma.decompress),
    b"\x28\xb5\x2f\xfd": _with(_unzstd), b"PK\x03\x04": _unzip,
}  # fmt: skip
_MARKS = {  # longer ones first
    codecs.BOM_UTF32_LE: "utf-32", codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16",
}  # fmt: skip
_ZEROS = {
    (False, True, True, True): "utf-32-le", (True, True, True, False): "utf-32-be",
    (False, True, False, True): "utf-16-le", (True, False, True, False): "utf-16-be",
}  # fmt: skip

"""A fingerprint shows every edit of a data file, and accepts what 0.14.0 has stored for an unchanged one."""

import zlib

import pytest

from nemo_aligner.data.files.records import RecordFile
from tests.support.files import write

OF_0_14 = [[12001110, 3418956324]]  # computed by that release for the file below


@pytest.fixture
def large(tmp_path):
    write(tmp_path / "rows.jsonl", [{"text": f"Repeat {100 + n}.", "notes": "x" * 400_000} for n in range(30)])
    return tmp_path / "rows.jsonl"


def test_the_checksum_covers_the_whole_file(large):
    before = RecordFile(large).fingerprint
    assert before == [[large.stat().st_size, zlib.crc32(large.read_bytes())]]
    edited = large.with_name("edited.jsonl")
    edited.write_text(large.read_text().replace("Repeat 105.", "Repeat 905."))
    assert RecordFile(edited).fingerprint_like(before) != before == RecordFile(large).fingerprint_like(before)


def test_a_fingerprint_of_the_last_release_still_matches(large):
    assert RecordFile(large).fingerprint_like(OF_0_14) == OF_0_14 != RecordFile(large).fingerprint

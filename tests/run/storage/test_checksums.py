"""A command reads a model once for its checksums, and still notices every change."""

import hashlib
import json
import os
import time
from collections import Counter
from pathlib import Path

import pytest

from nemo_aligner.errors import ConfigError
from nemo_aligner.run.storage import checksums
from nemo_aligner.run.storage.outputs import Outputs
from nemo_aligner.run.storage.run_folder import RunFolder

RUN = Path("run")


@pytest.fixture(autouse=True)
def reads(tmp_path, monkeypatch):
    """How often a file of each name was opened for hashing."""
    counts = Counter()

    def counting_open(file, mode):
        counts[file.name] += 1
        return open(file, mode)

    monkeypatch.setattr(checksums, "open", counting_open, raising=False)
    monkeypatch.chdir(tmp_path)
    return counts


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def train(weights, output, meanwhile=lambda: None):
    """What `megatron-rs train` does with its folder, in a new process."""

    def write(path):
        if output.endswith(".nemo"):
            path.write_text(weights)
            return
        path.mkdir()
        (path / "model.safetensors").write_text(f"exported {weights}")

    checksums._known.clear()
    with RunFolder(RUN, Path(output)) as folder:
        folder.accept()
        (RUN / "checkpoints/last").mkdir(parents=True, exist_ok=True)
        (RUN / "checkpoints/last/metadata.json").touch()
        if not folder.archive.exists() or folder.archive.read_text() != weights:
            folder.archive.write_text(weights)
        else:
            folder.is_exported()
        meanwhile()
        return folder.export(write)


@pytest.mark.parametrize(("output", "file"), [("out", "model.safetensors"), ("out.nemo", "out.nemo")])
def test_each_version_of_the_model_is_read_once(reads, output, file):
    for weights, place, of_exports in (("one", output, 1), ("one", None, 1), ("two", output, 2)):
        reads.clear()
        assert train(weights, output) == (place and Path(place))
        assert reads == Counter({"run.nemo": 1, file: of_exports})


def test_the_record_has_the_format_of_version_0_6():
    train("one", "out.nemo")
    train("one", "out")
    record = json.loads((RUN / ".megatron-rs/outputs.json").read_text())
    assert [*record["written"].values()] == [[{".": sha256("one")}], [{"model.safetensors": sha256("exported one")}]]
    assert [*record["sources"].values()] == [f"{sha256('one')} with the prompt of the flags"] * 2


def test_an_edit_after_the_first_check_is_noticed_despite_equal_size_and_modification_time():
    def edit():
        before = os.stat("out.nemo")
        Path("out.nemo").write_text("six")
        os.utime("out.nemo", ns=(before.st_atime_ns, before.st_mtime_ns))

    train("one", "out.nemo")
    assert train("two", "out.nemo", edit) == Path("out-2.nemo") and Path("out.nemo").read_text() == "six"


def test_writes_in_quick_succession_are_told_apart():
    for number in range(10):
        Path("file").write_text(str(number))
        assert checksums.checksums([Path("file")]) == [sha256(str(number))]


def test_an_output_without_a_record_is_not_hashed_and_not_replaced(reads):
    outputs = Outputs(None)
    with outputs.writing(Path("out")) as staged:
        staged.write_text("one")
    assert Path("out").read_text() == "one" and not reads
    with pytest.raises(ConfigError, match="out exists"):
        Outputs(None).claim(Path("out"))


def test_an_interruption_stops_hashing_and_stores_no_result():
    with open("huge", "wb") as file:
        file.truncate(2**40)  # sparse; hashing it would outlast the test's time limit
    with pytest.raises(KeyboardInterrupt), checksums.hashing([Path("huge")]):
        time.sleep(0.05)
        raise KeyboardInterrupt
    os.remove("huge")
    assert not any(path == Path("huge").absolute() for path, _ in checksums._known)

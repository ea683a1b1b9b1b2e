"""Cases of `RunFolder` that `tests/commands/test_ownership.py` does not draw."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from nemo_aligner.errors import ConfigError
from nemo_aligner.run.setup import CustomLoggerWrapper
from nemo_aligner.run.storage.outputs import Outputs
from nemo_aligner.run.storage.run_folder import RunFolder, saved_settings

RUN = Path("runs/a")


@pytest.fixture(autouse=True)
def finished_run(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    (RUN / "checkpoints/last").mkdir(parents=True)
    (RUN / "checkpoints/last/metadata.json").touch()


def export(weights, output="out.nemo"):
    with RunFolder(RUN, Path(output)) as folder:
        folder.accept()
        folder.archive.write_text(weights)
        return folder.export(lambda path: shutil.copyfile(folder.archive, path))


def test_an_output_is_known_by_its_content_in_a_copied_project(monkeypatch):
    export("one")
    monkeypatch.chdir(shutil.copytree(".", "../copy", copy_function=shutil.copy))
    assert export("one") is None and export("two").read_text() == "two"
    before = os.stat("out.nemo")
    Path("out.nemo").write_text("six")
    os.utime("out.nemo", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert export("ten") == Path("out-2.nemo") and Path("out.nemo").read_text() == "six"


@pytest.mark.parametrize("name", ["out.nemo", "best of all/one of two.nemo"])
def test_training_on_without_the_earlier_output_names_it_as_outdated(name):
    def outdated(weights, output):
        with RunFolder(RUN, output) as folder:
            folder.accept()
            if weights:
                folder.archive.write_text(weights)
            folder.export(lambda path: shutil.copyfile(folder.archive, path))
            return folder.outdated_exports()

    assert outdated("one", Path(name)) == outdated(None, None) == []
    assert outdated("three", None) == outdated("eleven", Path("other.nemo")) == [Path(name)]
    Path("other.nemo").unlink()
    assert outdated("seventeen", Path(name)) == []
    Path(name).write_text("edited")
    assert outdated("twenty-three", Path(name)) == []  # the run says that its output has gone beside it


def test_a_copy_of_a_run_does_not_own_its_output():
    export("one")
    with pytest.raises(ConfigError, match=r"out\.nemo exists"):
        RunFolder(Path(shutil.copytree(RUN, "runs/b")), Path("out.nemo")).__enter__()


def test_a_folder_with_the_users_own_rollouts_is_refused():
    Path("task/rollouts").mkdir(parents=True)
    with pytest.raises(ConfigError, match="task holds no run, but has rollouts"):
        RunFolder(Path("task"), None).__enter__()
    assert os.listdir("task") == ["rollouts"]


def test_settings_without_a_checksum_are_never_replaced():
    Path("runs/a.yaml").write_text(text := "{trainer: {}, model: {rs: {top_n_rollouts: 1}}}\n")
    with RunFolder(RUN, None) as folder:
        folder.begin("a: 1\n", {}, step=1)
        folder.weights_saved(2)
    assert Path("runs/a.yaml").read_text() == text and saved_settings(RUN).read_text().endswith("a: 1\n")


def test_a_new_run_in_the_folder_does_not_own_the_earlier_output():
    export("one")
    shutil.rmtree(RUN / "checkpoints/last")
    with pytest.raises(ConfigError, match=r"out\.nemo exists"):
        export("two")


@pytest.mark.parametrize(
    "output",
    ["runs", "runs/a", "runs/a/checkpoints", "runs/a/checkpoints/step=1", "runs/a.yaml", "runs/a_pretrained"],
)
def test_an_output_cannot_be_a_part_of_the_run(output):
    with pytest.raises(ConfigError, match="overlaps with the run's own files"):
        export("one", output)


def test_the_settings_of_a_deleted_run_are_replaced_unless_they_were_edited():
    def begin(text):
        shutil.rmtree(RUN)
        with RunFolder(RUN, None) as folder:
            folder.begin(text, {}, step=0)
        return saved_settings(RUN)

    assert begin("a: 1\n") == begin("a: 2\n") == Path("runs/a.yaml")
    Path("runs/a.yaml").write_text(edited := Path("runs/a.yaml").read_text() + "# my note\n")
    assert begin("a: 3\n").read_text().endswith("a: 3\n") and Path("runs/a.yaml").read_text() == edited


def test_a_logger_that_blames_the_value_for_a_full_disk_ends_no_run(log_lines):
    class Logger:
        def log_metrics(self, metrics, step):
            raise ValueError("you tried to log 1.0") from OSError(errno.ENOSPC, "No space left on device")

    CustomLoggerWrapper([Logger()]).log_metrics({"loss": 1.0})
    assert log_lines == ["Logger.log_metrics: [Errno 28] No space left on device"]


def test_an_edited_modelfile_is_kept_while_its_export_is_replaced(tmp_path):
    outputs = Outputs(tmp_path / "record.json")

    def export(weights):
        with outputs.staging(tmp_path / "out") as staged:
            staged.mkdir()
            for name in ("model.safetensors", "Modelfile"):
                (staged / name).write_text(weights)
            return outputs.publish(staged, tmp_path / "out", weights)

    (export("old") / "Modelfile").write_text("Edited")
    assert outputs.holds(tmp_path / "out", "old")
    assert export("new") == tmp_path / "out" and (tmp_path / "out/model.safetensors").read_text() == "new"
    assert (tmp_path / "out/Modelfile").read_text() == "Edited"

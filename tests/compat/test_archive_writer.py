import os
import shutil
import tarfile
from pathlib import Path

from nemo.core.connectors.save_restore_connector import SaveRestoreConnector

from nemo_aligner.compat.nemo import archive_writer


def members_of(path: Path) -> list[tuple]:
    with tarfile.open(path) as tar:
        return [(each.name, each.mode, each.type, each.isreg() and tar.extractfile(each).read()) for each in tar]


def test_the_archive_is_nemos_and_no_file_exists_twice(tmp_path, monkeypatch):
    (folder := tmp_path / "files" / "model_weights").mkdir(parents=True)
    for name, size in {"__0_0.distcp": 2**23 + 5, ".metadata": 512, "empty": 0, "é" * 120: 70_000}.items():
        (folder / name).write_bytes(os.urandom(size))
    SaveRestoreConnector._make_nemo_file_from_folder(str(tmp_path / "nemos.nemo"), folder.parent)
    ours, used, real_open = tmp_path / "ours.nemo", [], Path.open

    def watched(path, *arguments):
        file = real_open(path, *arguments)
        truncate = file.truncate

        def measure(size):
            used.append(512 * sum(each.stat().st_blocks for each in (ours, *folder.iterdir())))
            return truncate(size)

        file.truncate = measure
        return file

    monkeypatch.setattr(Path, "open", watched)
    archive_writer._move_into_archive(str(ours), str(folder.parent))
    shutil.rmtree(folder)
    assert members_of(ours) == members_of(tmp_path / "nemos.nemo")
    assert len(used) > 64 and max(used) < 1.05 * ours.stat().st_size

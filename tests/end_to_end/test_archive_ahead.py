"""A run whose archive has a later step than its checkpoints, as after a full disk."""

import shutil
from pathlib import Path

import pytest

from tests.support.commands import DATA, in_a_process, invoke, start_command  # noqa: F401


@pytest.mark.slow
def test_a_shorter_run_does_not_replace_the_archive(invoke, tiny_nemo):  # noqa: F811
    flags = ["--max-length", "4", "--batch-size", "2", "-n", "2", "--train-on-truncated"]
    train = ["train", str(tiny_nemo), *DATA, *flags, "--max-steps"]
    checkpoints = Path("runs/rs/checkpoints")
    in_a_process(*train, "1")
    shutil.move(checkpoints, "first")
    shutil.copytree("first", checkpoints)
    in_a_process(*train, "3")
    archive = (checkpoints / "rs.nemo").read_bytes()
    shutil.rmtree(checkpoints)
    shutil.move("first", checkpoints)
    (checkpoints / "rs.nemo").write_bytes(archive)

    process = start_command(*train, "2")
    printed = " ".join("".join(process.communicate()).split())
    assert process.returncode == 2 and "has the model of step 3, but no checkpoint does" in printed
    assert (checkpoints / "rs.nemo").read_bytes() == archive

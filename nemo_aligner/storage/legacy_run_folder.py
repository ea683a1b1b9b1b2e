"""The folders of runs that `megatron-rs train` began before 0.6.0, without a folder of state files."""

from pathlib import Path

from nemo_aligner.storage.outputs import Outputs, checksums_in
from nemo_aligner.stored_files import read_record

RELEASED_SETTINGS = "released_settings.yaml"  # such a run's YAML, kept when a later version replaces it
_COMMENTS = ("# These values were chosen automatically", "# To set one yourself")


def lacks_own_state(settings: Path) -> bool:
    """Whether a run with this state file began before 0.6.0. That version left no word of it, but kept the YAML."""
    return not settings.exists() or settings.with_name(RELEASED_SETTINGS).exists()


def is_annotated(text: str) -> bool:
    """Whether a user has commented on a run's YAML. It had no checksum, and only the comment on `automatic`."""
    return any("#" in line and not line.startswith(_COMMENTS) for line in text.splitlines())


def adopt_output(output: Path, folder: Path, outputs: Outputs) -> None:
    """Count the unchanged files of the run's `--output` as its own.

    The run recorded the output's modification time, in a file that later starts moved away.
    """
    for record in (*folder.glob("run_*/output.json"), folder / "output.json"):
        if output.exists() and read_record(record).get(str(output.absolute())) == output.stat().st_mtime_ns:
            files, written_at = checksums_in(output), record.stat().st_mtime_ns
            outputs.adopt(output, {x: files[x] for x in files if (output / x).stat().st_mtime_ns <= written_at})


def converted_model(model: str | Path, folder: Path) -> Path | None:
    """The run's copy of its model under the name that version 0.1.0 gave it, if there is one in `folder`."""
    path = folder / f"{Path(model).stem}.nemo"
    return path if path.exists() else None

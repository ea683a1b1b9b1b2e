"""Supports the folders of runs from earlier versions. Those from before 0.6.0 have no folder of state files."""

from pathlib import Path

from nemo_aligner.storage.outputs import Outputs, checksums_in
from nemo_aligner.stored_files import read_record

RELEASED_SETTINGS = "released_settings.yaml"  # such a run's YAML, kept when a later version replaces it
_COMMENTS = ("# These values were chosen automatically", "# To set one yourself")
# Runs from before 0.12.0 did not record the version of a built-in grader. These graders gave other verdicts then.
UNRECORDED_INPUTS = {
    f"the code of {grader}": "before 0.12.0"
    for grader in ("math", "exact_match", "label", "multiple_choice", "majority_vote", "python_tests")
}


def lacks_own_state(settings: Path) -> bool:
    """Return whether the run whose state file is `settings` began before 0.6.0.

    That is so if the file is missing, or if `RELEASED_SETTINGS` is next to it: version 0.6.0 did not record the origin
    of a run that it resumed, but kept the run's YAML.
    """
    return not settings.exists() or settings.with_name(RELEASED_SETTINGS).exists()


def is_annotated(text: str) -> bool:
    """Return whether a user has added comments to the YAML of a run from before 0.6.0.

    Such a file had no checksum, and its only generated comment was the one on `automatic`.
    """
    return any("#" in line and not line.startswith(_COMMENTS) for line in text.splitlines())


def adopt_output(output: Path, folder: Path, outputs: Outputs) -> None:
    """Record in `outputs` that a run from before 0.6.0 wrote the files at `output`, so that it may replace them.

    Such a run stored the output's modification time in an `output.json` in its `folder`, which later launches moved to
    `run_*/`. Nothing is recorded unless that time still matches, and files newer than `output.json` are left out.
    """
    for record in (*folder.glob("run_*/output.json"), folder / "output.json"):
        if output.exists() and read_record(record).get(str(output.absolute())) == output.stat().st_mtime_ns:
            files, written_at = checksums_in(output), record.stat().st_mtime_ns
            outputs.adopt(output, {x: files[x] for x in files if (output / x).stat().st_mtime_ns <= written_at})


def converted_model(model: str | Path, folder: Path) -> Path | None:
    """Return the path of the `.nemo` file in `folder` that version 0.1.0 converted `model` to; None if absent."""
    path = folder / f"{Path(model).stem}.nemo"
    return path if path.exists() else None

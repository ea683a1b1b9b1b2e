"""Manages the folder of a `megatron-rs train` run, the YAML file next to it, and the run's `--output`.

Each launch of the run locks the folder, is checked against the run in it, and changes no file until it is accepted. Its
settings become the run's once it has saved weights. Imports neither torch nor NeMo.

    .megatron-rs/settings.yaml   the settings of the newest weights; `<folder>.yaml` is a copy for the user
    .megatron-rs/inputs.json     identifies the code and the data that those weights were trained with
    .megatron-rs/pending.json    both of these for an accepted launch that has not saved weights yet
    .megatron-rs/outputs.json    the record of `Outputs`
"""

import errno
import hashlib
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import yaml
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from nemo_aligner.common import migration
from nemo_aligner.common.disk import DISK_IS_FULL
from nemo_aligner.common.secrets import has_secrets
from nemo_aligner.common.settings import value_at
from nemo_aligner.common.stored_files import (
    INPUTS_FORMAT,
    read_numbered_record,
    workspace,
    write_atomically,
    write_record,
)
from nemo_aligner.configuration.interpolations import protect_escapes
from nemo_aligner.convert.export.options import DEFAULT_EXPORT, ExportOptions
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.storage.checksums import Version, checksums, hashing, version_of
from nemo_aligner.run.storage.claim import Claim
from nemo_aligner.run.storage.run_lock import LOCK

_STATE = ".megatron-rs"
_SETTINGS, _INPUTS, _PENDING = "settings.yaml", "inputs.json", "pending.json"
_HEADER = "# Written by megatron-rs train, which never replaces this file once it is edited. Checksum: "
_OWN_FOLDERS = (_STATE, ".lock", "rollouts")


def kept_for(run: Path) -> Path:
    """Return the path of the folder, next to the run's, that keeps the converted model that the run began with."""
    return run.with_name(f"{run.name}_pretrained")


def generated_prompts(folder: Path) -> Path:
    """Return the path of the file of empty prompts for a run whose environment provides the tasks."""
    return folder.with_name(f"{folder.name}_prompts.jsonl")


def earlier_settings(folder: Path) -> DictConfig | None:
    """Return the saved settings of the run in `folder`; None if it has no weights or no readable settings.

    Raises:
        ConfigError: if a later release has written them.
    """
    if not _has_weights(folder):
        return None
    path = migration.settings_of_run(folder / _STATE / _SETTINGS, _copy_of_settings(folder))
    try:
        content: Any = OmegaConf.to_container(OmegaConf.load(path))
    except (OSError, ValueError, yaml.YAMLError, OmegaConfBaseException):
        return None
    if not (value_at(content, "model.rs.top_n_rollouts") and "trainer" in content):
        return None
    migration.upgrade_run_config(content, path)
    protect_escapes(cfg := DictConfig(content))
    return cfg


def stored_inputs(folder: Path) -> tuple[int, dict[str, Any]]:
    """Return the format number and the record of the code and data with which a run's newest weights were trained."""
    if not _has_weights(folder):
        return INPUTS_FORMAT, {}
    return read_numbered_record(folder / _STATE / _INPUTS, INPUTS_FORMAT)


def saved_settings(folder: Path) -> Path | None:
    """Return the path of the YAML file that resumes the run in `folder` when it is passed to `--config`.

    Return None if `megatron-rs train` has not written one.
    """
    own, copy = folder / _STATE / _SETTINGS, _copy_of_settings(folder)
    if not own.exists():
        return None
    return copy if copy.is_file() and copy.read_bytes() == own.read_bytes() else own


# In the stored description of an export.
_PROMPT_PARTS = {"none": "", "flags": " with the prompt of the flags", "all": " with the prompt"}


class RunFolder(Claim):
    """Locks a run's folder and tracks its outputs, as a context manager; see `Claim`.

    Args:
        output: where the trained model is also written.
        export_options: how `output` is written.

    Attributes:
        archive: the trained model, once the run has ended.

    Raises:
        ConfigError: on entering, also if `output` is taken or is a part of the run.
    """

    def __init__(self, folder: Path, output: Path | None, export_options: ExportOptions = DEFAULT_EXPORT):
        self.export_options = options = export_options
        self._form = " with all stop strings" * options.all_stop_strings + _PROMPT_PARTS[options.prompt_parts]
        super().__init__(folder, folder / _STATE / "outputs.json", "--run")
        self.output, self.archive = output, folder / "checkpoints" / f"{folder.name}.nemo"
        self._state, self._copy = folder / _STATE, _copy_of_settings(folder)
        self._files_before: set[Path] = set()
        self._archive_before = self._archive_version()

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self._files_before = self._prepared_files()
            for name in (_INPUTS, _PENDING):  # refuses a later format while nothing has changed
                read_numbered_record(self._state / name, INPUTS_FORMAT)
            self._check_names_are_free()
            if is_first_process():
                _check_can_rename(self.folder)
            if not _has_checkpoint(self.folder):
                self.outputs.disown()
            if self.output is not None and is_first_process():
                self._check_output(self.output)
        except BaseException as error:
            self.__exit__(None, error, None)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        if is_first_process() and not self.is_accepted:
            self._created[:0] = sorted(self._prepared_files() - self._files_before, reverse=True)
        super().__exit__(kind, error, traceback)

    @property
    def settings_file(self) -> Path:
        """The path of the run's settings: next to the run's folder, or inside it if a user's file has that name."""
        return self._copy if self._owns_copy() else self._state / _SETTINGS

    def begin(self, settings: str, inputs: Mapping[str, object], step: int, saves_again: bool = False) -> None:
        """Mark the checks of this launch of the run as passed, and record its `settings` (YAML text) and its `inputs`.

        `inputs` identify the code and the data, and `step` is the step that training begins at. If the run already has
        weights, the new settings and inputs wait in pending.json until this launch has saved newer weights. With
        `saves_again`, a checkpoint of `step` itself counts as newer.
        """
        self.accept()
        if is_first_process():
            self.weights_saved(step)  # an earlier launch may have been killed just after a checkpoint
            after_step = step - saves_again if _has_weights(self.folder) else -1
            pending = {"after_step": after_step, "settings": settings, "inputs": dict(inputs)}
            write_record(self._state / _PENDING, pending, INPUTS_FORMAT, is_private=True)
            self.weights_saved(step - saves_again)

    def weights_saved(self, step: int | None = None) -> None:
        """Replace the run's saved settings and inputs with its latest launch's, once that launch has saved weights.

        A launch keeps its settings and its inputs (which identify its code and data) in pending.json. They move to
        settings.yaml, inputs.json and, unless the user has edited it, `<folder>.yaml`. Nothing happens without
        pending.json, or if `step` is not after the step that the launch resumed from.

        Args:
            step: the step of the saved weights; None at the end of a run, whose archive is always from this launch.
        """
        if not is_first_process():
            return
        number, pending = read_numbered_record(self._state / _PENDING, INPUTS_FORMAT)
        if not pending or (step is not None and step <= pending["after_step"]):
            return
        text, is_private = self._with_header(pending["settings"]), has_secrets(yaml.safe_load(pending["settings"]))
        if self._owns_copy():
            write_atomically(self._copy, text, is_private)
        write_atomically(self._state / _SETTINGS, text, is_private)
        write_record(self._state / _INPUTS, pending["inputs"], number)
        (self._state / _PENDING).unlink()

    @property
    def _output_is_archive(self) -> bool:
        return self.output is not None and self.output.resolve() == self.archive.resolve()

    def is_exported(self) -> bool:
        """Return whether the run's `--output` already holds its final model; True if the run has no `--output`."""
        if self.output is None or self._output_is_archive:
            return True
        return self.archive.exists() and self.outputs.holds(self.output, checksums([self.archive])[0] + self._form)

    def export(self, write: Callable[[Path], None]) -> Path | None:
        """Write the run's final model to its `--output`, as a copy of the `.nemo` archive or as a Hugging Face folder.

        Return the path that was written, which is next to `--output` if that is taken. Return None if the run has no
        `--output`, or if it already holds this model.

        Args:
            write: writes the model in that format at a path that does not exist.
        """
        # An archive that this command has written is hashed while it is exported, as it will hardly have an export yet.
        if self.output is None or self._output_is_archive:
            return None
        if self._archive_version() == self._archive_before and self.is_exported():
            return None
        with self.outputs.staging(self.output) as staged, hashing([self.archive]) as result:
            write(staged)
            (source,) = result()
            if self.outputs.holds(self.output, source + self._form):
                return None
            return self.outputs.publish(staged, self.output, source + self._form)

    def outdated_exports(self) -> list[Path]:
        """Return the paths of earlier exports that are outdated because this command replaced the run's final model.

        This command's `--output` is left out. The list is empty if the run's `.nemo` archive has not changed.
        """
        if self._archive_version() == self._archive_before:
            return []
        own = {each.resolve() for each in (self.output, self.outputs.place_of(self.output))} if self.output else ()
        return [Path(os.path.relpath(each)) for each in self.outputs.with_source() if each.resolve() not in own]

    def _archive_version(self) -> Version | None:
        return version_of(self.archive) if os.path.isfile(self.archive) else None

    def _check_names_are_free(self) -> None:
        """Raise ConfigError if a folder that has never held a run has a file with a name that a run writes.

        Such a file would be taken for an earlier run's, and moved away.
        """
        has_held_run = any((self.folder / name).exists() for name in (_STATE, "cmd-args.log", "run_0"))
        if has_held_run or self.folder / LOCK not in self._created or _has_checkpoint(self.folder):
            return
        for name in ("rollouts", "profile", "report.html", "hparams.yaml", f"checkpoints/{self.archive.name}"):
            if (self.folder / name).exists():
                raise ConfigError(f"{self.folder} holds no run, but has {name}, which a run writes; give another --run")

    def _check_output(self, output: Path) -> None:
        place, folder = output.resolve(), self.folder.resolve()
        own = [*(folder / name for name in _OWN_FOLDERS), kept_for(folder), _copy_of_settings(folder)]
        if self._output_is_archive:
            return
        is_checkpoint = place.is_relative_to(folder / "checkpoints") and re.search(
            r"=|/\.", str(place)[len(str(folder)) :]
        )
        if (folder / "checkpoints").is_relative_to(place) or is_checkpoint or any(map(place.is_relative_to, own)):
            raise ConfigError(f"--output {output} overlaps with the run's own files; give another, or another --run")
        if output.suffix == ".nemo" and output.is_dir():
            raise ConfigError(f"--output {output} is a folder; give another name for the archive")
        self.claim_output(output)

    def _owns_copy(self) -> bool:
        if not os.path.lexists(self._copy):
            return True
        if self._copy.is_symlink() or not self._copy.is_file():
            return False
        text, own = self._copy.read_bytes().decode(errors="replace"), self._state / _SETTINGS
        if text == self._with_header(text.partition("\n")[2]):
            return True
        return own.exists() and own.read_bytes() == self._copy.read_bytes()  # the run was renamed with its file

    def _with_header(self, settings: str) -> str:
        """Return `settings` after a header line with a checksum, which shows whether the file has been edited.

        The checksum includes the run's name, as a copy that is kept under another name is the user's.
        """
        digest = hashlib.sha256(f"{self.folder.name}\n{settings}".encode(errors="replace")).hexdigest()[:12]
        return f"{_HEADER}{digest}\n{settings}"

    def _prepared_files(self) -> set[Path]:
        """Return the existing paths that a launch of the run creates next to the run's folder for its initial checks.

        These are the folder of the converted model with its contents, and the file of empty prompts with its lock file.
        """
        kept, prompts = kept_for(self.folder), generated_prompts(self.folder)
        return {*filter(Path.exists, (kept, prompts, Path(f"{prompts}.lock"))), *kept.rglob("*")}


def _check_can_rename(run: Path) -> None:
    """Raise ConfigError if folders within `run` cannot be renamed, which is how checkpoints are added and deleted."""
    try:
        with workspace(run / "checkpoints", "trial") as folder:
            (folder / "written").mkdir()
            (folder / "written" / "file").touch()
            full = (folder / "written").rename(folder / "renamed")
            for existing in filter(Path.is_dir, [*run.glob("checkpoints/*=*"), *run.glob("rollouts/*")]):
                _try_renaming(existing, onto=full)
    except OSError as error:
        if error.errno not in DISK_IS_FULL:  # the plan of the disk explains that
            raise ConfigError(
                f"{run} is on a file system that cannot rename folders ({error.strerror}), as mounted buckets and the "
                "layers of a container's image are; give a --run on a local disk, and copy any earlier run there. "
                "--output may be in a bucket"
            ) from None


def _try_renaming(folder: Path, onto: Path) -> None:
    """Raise OSError if `folder` is in a lower layer of overlayfs. It stays in place, since `onto` is not empty."""
    try:
        folder.rename(onto).rename(folder)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise


def _copy_of_settings(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.yaml")


def _has_checkpoint(folder: Path) -> bool:
    patterns = ("*/metadata.json", ".partial/.obsolete")  # the second marks one that is complete but not yet renamed
    return any(any((folder / "checkpoints").glob(pattern)) for pattern in patterns)


def _has_weights(folder: Path) -> bool:
    return _has_checkpoint(folder) or any(folder.glob("checkpoints/*.nemo"))

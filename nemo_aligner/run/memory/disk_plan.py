"""Calculates what a run writes to each file system, before anything is loaded, and checks that it fits.

Quotas and network file systems can misreport their space, so a file of the archive's size is allocated before a run is
refused. Each process extracts a compressed archive, or one in an older format than `torch_dist`, into the temporary
folder, which the plan does not count.
"""

import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import constants

from nemo_aligner.checkpoint.background_save import bytes_left_over
from nemo_aligner.checkpoint.final_archive import spare_bytes
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint
from nemo_aligner.checkpoint.room import archive_bytes, bundled_bytes, room_for_checkpoints
from nemo_aligner.common.disk import are_on_one_disk, free_bytes, has_room, nearest_folder, size_in_words
from nemo_aligner.common.flag_names import run_folder_setting
from nemo_aligner.common.log import log
from nemo_aligner.common.precision import is_bf16
from nemo_aligner.common.settings import value_at
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.memory.estimates import memory_of_run
from nemo_aligner.run.memory.model_size import num_in_adapters, num_with_norms
from nemo_aligner.run.memory.sizing import Sizing

CHECK_DISK = "trainer.rs.check_disk"
_KEPT = "exp_manager.checkpoint_callback_params"


@dataclass(frozen=True)
class DiskPlan:
    """The bytes that a run has yet to write.

    Attributes:
        folder: of the checkpoints and the archive.
        output: of the export, if there is one.
        converted: the run's copy of the model that it starts from.
        checkpoint: one checkpoint. The last one stays until the next is complete.
        best: the best checkpoints, once they are no longer the last.
        temporary: in the temporary folder. Weights are not copied there.
    """

    folder: Path
    output: Path | None
    converted: int
    checkpoint: int
    best: int
    archive: int
    export: int
    temporary: int

    @classmethod
    def of(cls, model: Mapping, config: Mapping, output: Path | None = None, converts: bool = False) -> "DiskPlan":
        """Return the plan for a model's config and a run's config.

        Args:
            output: the run's export: a Hugging Face folder, or a copy of the archive.
            converts: the model has yet to be converted to an archive.
        """
        run, manager = Sizing.of(config), config["exp_manager"]
        own, bundled = run.over(model), bundled_bytes(value_at(config, "pretrained_checkpoint.restore_from_path"))
        whole = num_with_norms(own) * (2 if run.in_bf16 else 4)
        trained = num_in_adapters(own, run.lora) * (2 if run.in_bf16 else 4) if run.has_lora else whole
        saves = bool(manager["create_checkpoint_callback"])
        checkpoint = memory_of_run(model, run).checkpoint * saves
        of_best = checkpoint if value_at(config, "trainer.rs.best_can_resume", True) else trained * saves
        log_dir = Path(manager.get("explicit_log_dir") or manager.get("exp_dir") or ".")
        folder = Path(value_at(config, f"{_KEPT}.dirpath") or log_dir / "checkpoints")
        has_archive = saves and value_at(config, f"{_KEPT}.save_nemo_on_train_end")
        archive = archive_bytes(trained, bundled, folder) if has_archive else 0
        if output is not None and output.resolve() == (folder / f"{manager.get('name')}.nemo").resolve():
            output = None  # it is the archive itself
        return cls(
            folder=folder,
            output=output,
            converted=(num_with_norms(own) * (2 if is_bf16(model.get("precision")) else 4) + bundled) * converts,
            checkpoint=checkpoint,
            best=abs(value_at(config, f"{_KEPT}.save_top_k", 1)) * of_best,  # -1 keeps all, which is at least one
            archive=archive,
            export=0 if output is None else archive if output.suffix == ".nemo" else whole + bundled,
            temporary=2 * bundled,
        )

    @property
    def export_beside_run(self) -> int:
        """The bytes that exporting takes on the file system of the checkpoints."""
        return self._export_on_disk_of(self.folder)

    def _export_on_disk_of(self, folder: Path) -> int:
        """Return the bytes that exporting takes on a folder's file system, including its temporary files."""
        parts = (
            () if self.output is None else ((self.output, self.export), (Path(tempfile.gettempdir()), self.temporary))
        )
        return sum(size for place, size in parts if are_on_one_disk(place, folder))

    def lines(self, is_brief: bool = False) -> Iterator[str]:
        """Yield a line for each file system: the most that the run takes there, what is free, and the parts.

        With `is_brief`, the parts are left out, and the working folder is not named by its path.
        """
        parts = [
            (self.folder, "the final model", self.archive),
            (self.output or self.folder, "the export", self.export),
            (self.folder, "two checkpoints", 2 * self.checkpoint),
            (self.folder, "the best model", self.best),
            (self.folder, "the converted model", self.converted),
            (Path(tempfile.gettempdir()), "temporary files", self.temporary),
        ]
        if not are_on_one_disk(cache := Path(constants.HF_ASSETS_CACHE), self.folder):  # or else it is the same file
            parts.append((cache, "the conversion cache, if there is room", self.converted))
        by_disk: dict[int, list[tuple[Path, str, int]]] = {}
        for part in (part for part in parts if part[2]):
            by_disk.setdefault(nearest_folder(part[0]).stat().st_dev, []).append(part)
        for of_disk in by_disk.values():
            place, total = nearest_folder(of_disk[0][0]), sum(size for *_, size in of_disk)
            listed = ", ".join(f"{size_in_words(size)} for {name}" for _, name, size in of_disk)
            free = size_in_words(free_bytes(place))
            where = "this folder" if is_brief and place == Path.cwd() else place
            yield f"up to {size_in_words(total)} in {where}, which has {free} free{'' if is_brief else f': {listed}'}"

    def check(self, config: Any) -> None:
        """Warn if the export or checkpoints will not fit. Does nothing if the run's `config` turns the check off.

        Raises:
            ConfigError: if the final model cannot be kept.
        """
        if not value_at(config, CHECK_DISK, True):
            return
        old_archive = self.folder / f"{value_at(config, 'exp_manager.name')}.nemo"
        left_over = bytes_left_over(self.folder) + (spare_bytes(old_archive) if self.archive else 0)
        free, final = free_bytes(self.folder) + left_over, self.archive
        if not final and value_at(config, f"{_KEPT}.save_last", True):
            final = self.checkpoint
        larger = f"make room, or put the run on a larger disk ({run_folder_setting()})"
        if not has_room(self.folder, final - left_over):
            others = {"converted model": self.converted, "export": self.export_beside_run}
            more = " and ".join(f"{size_in_words(size)} for the {name}" for name, size in others.items() if size)
            raise ConfigError(
                f"the trained model would be lost: it needs {size_in_words(final)} in {self.folder}, where "
                f"{size_in_words(free)} are free{more and f', and the run also writes {more}'}; {larger}. To start all "
                f"the same, set ++{CHECK_DISK}=False"
            )
        if (free := free - self.converted) < final:
            log.warning(
                f"the trained model needs {size_in_words(final)} in {self.folder}, and only {size_in_words(free)} are "
                f"reported free{' after the conversion' * bool(self.converted)}; {larger}"
            )
            return
        if self.output is not None:
            for_export = free - self.archive if are_on_one_disk(self.output, self.folder) else free_bytes(self.output)
            if for_export < (needed := self._export_on_disk_of(self.output)):
                log.warning(
                    f"{self.output} needs {size_in_words(needed)}, and {size_in_words(for_export)} will be free "
                    "there: the run keeps its archive, but may be unable to export it unless you make room"
                )
        room = room_for_checkpoints(free, self.archive, self.export_beside_run)
        if (risk := self._risk(free, room)) is not None:
            risk += "; --best can choose only among the saved steps" * bool(
                value_at(config, f"{_KEPT}.save_best_model")
            )
            log.warning(
                f"a checkpoint takes {size_in_words(self.checkpoint)}, and {self.folder} has {size_in_words(room)} "
                f"beside the final model: {risk}; {larger}"
            )

    def _risk(self, free: float, room: float) -> str | None:
        """Return what it means for the run if so many bytes are `free`, and `room` of them beside the final model.

        The result is None if they suffice.
        """
        if newest_complete_checkpoint(self.folder, settles=False) is not None:
            if free < self.checkpoint:
                return "this run will save none during training, so a crash would lose all new steps"
            return None
        if room < self.checkpoint:
            return "this run will save none, so it can be neither resumed nor extended"
        if room < self.checkpoint + self.best or free < 2 * self.checkpoint + self.best:
            return "some may be skipped, as each stays until the next is complete, so a crash may lose many steps"
        return None

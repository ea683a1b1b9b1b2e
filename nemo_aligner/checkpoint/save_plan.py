"""Decides what a save writes and deletes. `saving.py` measures the disk and carries the plan out.

A run's folder holds the last checkpoint and the best model, which share files while they are of the same step. After an
end or a stop, it may also hold an archive. The result is the next archive, and the export if that could fit at all.

    The disk has room for                  After a save during training      After the save at the end of a run
    the new checkpoint beside the old      new checkpoint, best so far,      new checkpoint, best so far, new archive
      one, and then the result               any old archive
    the new checkpoint only in place of    what it held before               new checkpoint, best so far, new archive,
      the old one, and the result                                              which holds the weights meanwhile
    only the result                        what it held before               old checkpoint and best, new archive

A run that is stopped first saves as during training. If that checkpoint is skipped, it saves again as at its end.

An old archive stays until the new one replaces it, or is deleted just before if both do not fit. No file is deleted
unless another has weights that are at least as new.
"""

import enum
from dataclasses import dataclass, replace

from nemo_aligner.checkpoint.room import room_for_checkpoints


class Action(enum.Enum):
    """One part of a save."""

    WRITE_CHECKPOINT = "write the checkpoint, and once it is complete, delete those that it replaces"
    SKIP_CHECKPOINT = "warn that the checkpoint is not written"
    WRITE_RESULT = "write the archive with the last model or the best, as asked; it replaces the old one"
    WRITE_LAST_MODEL = "write the archive with the last model, whichever is asked for"
    DELETE_REPLACED = "delete the checkpoints that the new one will replace"
    DELETE_ARCHIVE = "delete the old archive, if a checkpoint has its step or a later one"


@dataclass(frozen=True)
class Disk:
    """The bytes that matter to a save.

    Attributes:
        checkpoint: the size of the new checkpoint.
        replaced: the bytes that deleting the checkpoints that it replaces would free.
        archive, export: the bytes that the result needs on this disk; 0 for one that the run does not write.
        old_archive: the size of an existing archive that has no later step than this save.
        is_old_archive_spare: an existing checkpoint has that archive's step or a later one.
        keeps_room: checkpoints must leave the room of the result.
    """

    free: float
    checkpoint: int
    replaced: int
    archive: int
    export: int = 0
    old_archive: int = 0
    is_old_archive_spare: bool = False
    keeps_room: bool = True

    @property
    def room(self) -> float:
        """The bytes by which the checkpoints may grow."""
        free = self.free + self.old_archive
        return room_for_checkpoints(free, self.archive, self.export) if self.keeps_room else free

    @property
    def leaves_room(self) -> bool:
        """Whether the result still fits once the new checkpoint has replaced the old ones."""
        return self.checkpoint - self.replaced <= self.room

    @property
    def checkpoint_fits(self) -> bool:
        """Whether the new checkpoint can be written beside the old ones, and leaves room for the result."""
        return self.checkpoint <= self.free and self.leaves_room

    @property
    def spare(self) -> int:
        """The bytes that deleting the old archive would free, if that may be deleted now."""
        return self.old_archive if self.is_old_archive_spare else 0

    @property
    def free_after_exchange(self) -> float:
        """The bytes that are free once the new archive and the new checkpoint have both replaced the old ones."""
        return self.free + self.old_archive - self.archive + self.replaced - self.checkpoint

    @property
    def exchange_fits(self) -> bool:
        """Whether the archive can be written first, and then the new checkpoint in place of the old ones."""
        archive_fits = 0 < self.archive <= self.free + self.spare
        return archive_fits and self.replaced > 0 and self.free_after_exchange >= 0 and self.leaves_room


def plan_save(disk: Disk, is_end: bool, wants_best: bool) -> list[Action]:
    """Return the actions of a save, in order.

    Args:
        is_end: the save also writes the result.
        wants_best: the result is the best model, not the last.
    """
    if not is_end:
        return [Action.WRITE_CHECKPOINT if disk.checkpoint_fits else Action.SKIP_CHECKPOINT]
    if disk.checkpoint_fits:
        free_after = disk.free - disk.checkpoint + disk.replaced
        return [Action.WRITE_CHECKPOINT, *_making_room(disk, free_after, disk.old_archive), Action.WRITE_RESULT]
    if replace(disk, free=disk.free + disk.spare, old_archive=disk.old_archive - disk.spare).checkpoint_fits:
        return [Action.DELETE_ARCHIVE, Action.WRITE_CHECKPOINT, Action.WRITE_RESULT]
    first = _making_room(disk, disk.free, disk.spare)
    if not disk.exchange_fits:
        return [Action.SKIP_CHECKPOINT, *first, Action.WRITE_RESULT]
    exchange = [*first, Action.WRITE_LAST_MODEL, Action.DELETE_REPLACED, Action.WRITE_CHECKPOINT]
    if not wants_best:
        return exchange
    return [*exchange, *_making_room(disk, disk.free_after_exchange, disk.archive), Action.WRITE_RESULT]


def _making_room(disk: Disk, free: float, spare: int) -> list[Action]:
    """Return the deletion of a `spare` archive, if a new one does not fit beside it."""
    return [Action.DELETE_ARCHIVE] if spare and free < disk.archive else []

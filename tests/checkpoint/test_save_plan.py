"""Every plan, on every small disk, keeps the rules of saving. `test_small_disks.py` runs the code around it."""

import itertools

from nemo_aligner.checkpoint.save_plan import Action, Disk, plan_save

CHECKPOINT, ARCHIVE = 6, 2
DISKS = [
    Disk(free, CHECKPOINT, replaced, ARCHIVE, export, old_archive, is_spare)
    for free, replaced, export in itertools.product(range(18), (0, 4, 6, 8), (0, 2))
    for old_archive, is_spare in ((0, False), (ARCHIVE, False), (ARCHIVE, True))
    if free + old_archive * is_spare >= ARCHIVE  # or the run is refused
]
CASES = list(itertools.product(DISKS, (False, True), (False, True)))


def carried_out(disk, actions):
    """Return the free bytes after the actions, and check that each write fits and each deletion is safe."""
    free, replaced, archive, is_spare = disk.free, disk.replaced, disk.old_archive, disk.is_old_archive_spare
    is_archive_new = False
    for action in actions:
        if action is Action.WRITE_CHECKPOINT:
            assert free >= CHECKPOINT
            free, replaced, is_spare = free - CHECKPOINT + replaced, 0, True
        elif action in (Action.WRITE_RESULT, Action.WRITE_LAST_MODEL):
            assert free >= ARCHIVE
            free, archive, is_archive_new = free - ARCHIVE + archive, ARCHIVE, True
            is_spare &= action is Action.WRITE_RESULT
        elif action is Action.DELETE_REPLACED:
            assert is_archive_new
            free, replaced = free + replaced, 0
        elif action is Action.DELETE_ARCHIVE:
            assert is_spare
            free, archive = free + archive, 0
    return free + archive - ARCHIVE


def needed_for_export(disk):
    return disk.export if disk.free + disk.old_archive >= ARCHIVE + disk.export else 0


def test_the_result_keeps_its_room_and_nothing_is_deleted_too_early():
    for disk, is_end, wants_best in CASES:
        actions = plan_save(disk, is_end, wants_best)
        assert carried_out(disk, actions) >= needed_for_export(disk), (disk, actions)
        writes = [each for each in actions if each in (Action.WRITE_RESULT, Action.WRITE_LAST_MODEL)]
        assert bool(writes) == is_end and not (wants_best and writes[-1:] == [Action.WRITE_LAST_MODEL])


def test_a_checkpoint_is_skipped_only_if_no_order_of_actions_has_room_for_it():
    def is_possible(disk, actions):
        try:
            return carried_out(disk, actions) >= needed_for_export(disk)
        except AssertionError:
            return False

    preparations = [Action.DELETE_ARCHIVE, Action.WRITE_LAST_MODEL, Action.DELETE_REPLACED]
    orders = [order for count in range(4) for order in itertools.permutations(preparations, count)]
    for disk, is_end, wants_best in CASES:
        if Action.SKIP_CHECKPOINT in plan_save(disk, is_end, wants_best):
            assert not any(is_possible(disk, [*x, Action.WRITE_CHECKPOINT]) for x in (orders if is_end else [()])), disk


def test_what_earlier_releases_wrote_is_still_written():
    for disk, is_end, wants_best in CASES:
        room = disk.free - ARCHIVE - (disk.export if disk.free >= ARCHIVE + disk.export else 0)
        in_0_13 = room + disk.replaced * (is_end and not wants_best) >= CHECKPOINT
        left_by_0_12 = disk.free - CHECKPOINT + disk.replaced + disk.old_archive
        in_0_12 = disk.free >= CHECKPOINT and left_by_0_12 >= ARCHIVE + disk.export
        if in_0_12 or (in_0_13 and needed_for_export(disk) <= disk.free - ARCHIVE):
            assert Action.WRITE_CHECKPOINT in plan_save(disk, is_end, wants_best), disk

"""Compares the hosts of a job before it loads a model: whether they share its folder, and have the same inputs.

Every process compares itself with the first one, which then reads each result once. The work is linear in their number.
"""

import contextlib
import hashlib
import json
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from nemo_aligner.common.log import log
from nemo_aligner.common.terminal import waiting
from nemo_aligner.distributed.launch.meeting import Meeting
from nemo_aligner.errors import ConfigError
from nemo_aligner.package_info import __version__

VISIBLE_S = 70.0  # NFS caches the contents of a folder for up to a minute by default
_POLL_S = 0.25
_MOST_NAMED = 5  # hosts or differences in a message
FILE = "the file "  # begins the name of a fact that is a checksum


@dataclass(frozen=True)
class HostReport:
    """The result of `compare_hosts`, which is the same in every process. The defaults suit a job on one host.

    Attributes:
        without_folder: the numbers of the nodes that do not share the folder with node 0.
        warnings: one line each.
    """

    without_folder: list[int] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def warn(self) -> None:
        """Log the warnings about differences between the hosts. A job logs them as it begins, and again as it ends."""
        for warning in self.warnings:
            log.warning(warning)


# Given the nodes that do not share the folder and the names of the facts that differ, returns what follows from that,
# and whether it is a reason to stop.
Consequence = Callable[[Collection[int], Collection[str]], tuple[str, bool]]


def compare_hosts(
    meeting: Meeting, folder: Path | None, facts: Mapping[str, object], consequence: Consequence
) -> HostReport:
    """Check that all hosts share `folder` and agree on `facts`, warn of differences, and return a report of both.

    The folder is tested by writing files to it. Collective over all processes in `meeting`.

    Args:
        folder: the folder of the run or job. None stands for the first process's folder.
        facts: values that all hosts should have in common, by their names in messages.
        consequence: describes the effect of a folder that is not shared, and says whether the job must stop.

    Raises:
        ConfigError: in every process, if a file differs, or if the folder is not shared and `consequence` says that
            the job must stop.
    """
    store, own = meeting.store, {"the version of megatron-rs": __version__, **facts}
    own = {name: _digest(value) for name, value in own.items()}
    if meeting.rank == 0:
        store.set("first", json.dumps([str(folder), own]))
    with waiting("waiting for the other hosts"):
        meeting.wait()
    of_first, reference = json.loads(store.get("first"))
    differences = sorted(name for name in {*own, *reference} if own.get(name) != reference.get(name))
    store.set(f"host/{meeting.rank}", json.dumps([meeting.host, differences]))
    with waiting(f"checking that all hosts share {of_first}"):
        missing = _ranks_without(folder or Path(of_first), meeting)
    if meeting.rank == 0:
        store.set("verdict", json.dumps(_verdict(meeting, Path(of_first), missing, consequence)))
    meeting.wait()
    error, *findings = json.loads(store.get("verdict"))
    meeting.wait()  # the store may end with the first process
    if error is not None:
        raise ConfigError(error)
    report = HostReport(*findings)
    if meeting.rank == 0:
        report.warn()
    return report


def _digest(fact: object) -> str:
    """Return what the hosts compare in place of a fact, which may be a secret."""
    return hashlib.sha256(json.dumps(fact, sort_keys=True, default=str).encode()).hexdigest()


def _ranks_without(folder: Path, meeting: Meeting) -> list[int]:
    """Return, on rank 0, the ranks that do not share `folder` with it; an empty list on other ranks. Collective.

    A rank shares the folder if it sees a subfolder that rank 0 creates, and rank 0 sees the file that it writes there.
    """
    place = folder / ".lock" / meeting.token  # commands ignore what a killed job leaves in .lock
    if meeting.rank > 0:
        meeting.wait()
        with contextlib.suppress(OSError):  # a read-only mount is not shared either
            if _appears([place]):
                (place / str(meeting.rank)).touch()
                meeting.store.set(f"written/{meeting.rank}", "")
        meeting.wait()
        return []
    try:
        place.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"the folder {folder} cannot be written ({error.strerror}); give another one") from None
    try:
        meeting.wait()
        meeting.wait()
        ranks = range(1, meeting.size)
        _appears([place / str(rank) for rank in ranks if meeting.store.check([f"written/{rank}"])])
        return [rank for rank in ranks if not (place / str(rank)).exists()]
    finally:
        shutil.rmtree(place, ignore_errors=True)
        with contextlib.suppress(OSError):  # it has the lock
            place.parent.rmdir()


def _appears(paths: list[Path]) -> bool:
    """Wait until all `paths`, which are in one folder, exist, and return whether they do.

    The wait ends after `VISIBLE_S` seconds, when NFS's caches must have expired.
    """
    deadline = time.monotonic() + VISIBLE_S
    while (paths := [path for path in paths if not os.path.exists(path)]) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
        for parent in reversed(paths[0].parents):
            with contextlib.suppress(OSError):  # NFS checks its cache of a folder when that is opened
                os.close(os.open(parent, os.O_RDONLY))
    return not paths


def _verdict(
    meeting: Meeting, folder: Path, missing: list[int], consequence: Consequence
) -> tuple[str | None, list[int], list[str]]:
    """Summarize the comparison of the hosts, given the ranks (`missing`) that do not share `folder` with rank 0.

    Return the error message if the job must stop (else None), the nodes of these ranks, and the warnings.
    """
    hosts, differences = zip(*(json.loads(meeting.store.get(f"host/{x}")) for x in range(meeting.size)), strict=True)
    by_difference = defaultdict(list)
    for host, names in zip(hosts, differences, strict=True):
        by_difference[tuple(names)].append(host)
    warnings = [
        f"the hosts differ in {_listed(names)}: {hosts[0]} has another version than {_listed(others)}; "
        "make them the same"
        for names, others in by_difference.items()
        if names
    ]
    # With other data or other code, the replicas would train on different rewards.
    error = next((text for text in warnings if FILE in text), None)
    nodes = sorted({rank // meeting.per_node for rank in missing})
    if missing:
        problem = f"the folder {folder} of {hosts[0]} is not shared with {_listed(hosts[rank] for rank in missing)}"
        fix = "use a folder on a file system that all hosts mount and can write to, such as NFS or Lustre"
        text, is_fatal = consequence(nodes, {name for names in by_difference for name in names})
        warnings.append(f"{problem}, so {text}; {fix}")
        error = warnings[-1] if is_fatal else error
    return error, nodes, warnings


def _listed(names: Iterable[str]) -> str:
    distinct = [*dict.fromkeys(names)]
    more = f" and {len(distinct) - _MOST_NAMED} more" if len(distinct) > _MOST_NAMED else ""
    return ", ".join(distinct[:_MOST_NAMED]) + more

"""The work folder, in which every response and every reward is saved as soon as it exists.

The prompts are split into chunks of consecutive rows. Each chunk has one append-only file, written by one process at a
time, so a job can continue with any number of ranks, and memory depends on the chunk size alone.

    job.json             the settings that the responses depend on, and the chunk size
    000000.jsonl         events: {"response": line} and {"rewards": [[prompt, number, fields], ...], "by": digest}
    000000.<digest>      marks the chunk as complete for one reward and one selection
"""

import base64
import contextlib
import hashlib
import io
import json
import math
import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import torch

from nemo_aligner.distributed.agreement import is_replica_source, share_from_source
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.lines import ENVIRONMENT, Line, reward_fields
from nemo_aligner.rewards.environment_state import EnvironmentState
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.stored_environments import (
    Plain,
    can_be_restored,
    environment_as_plain,
    environment_from_plain,
)
from nemo_aligner.rollout import Prompt, Rollout
from nemo_aligner.workers.failure import Failure

NO_TOKENS = torch.empty(0, dtype=torch.int64)


def digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode(errors="backslashreplace")).hexdigest()[:12]


class WorkFolder:
    """
    Args:
        reward: identifies the reward. Responses that another one has scored are scored again.
        selection: identifies how many responses a prompt needs. With another one, chunks are reopened.
        environment: the job's environment class, of which saved episodes become instances.
    """

    def __init__(self, path: Path, reward: object, selection: object, environment: Source | None = None):
        self.environment = environment
        self.path, self.reward, self._done = path, digest(reward), digest((reward, selection))

    def open(self, settings: Mapping[str, object], chunk_size: int) -> int:
        """Start a job, or continue the one in the folder; returns its chunk size. For one process only.

        Raises:
            ConfigError: if the folder has responses that were sampled with other `settings`.
        """
        file, settings = self.path / "job.json", json.loads(json.dumps(settings))
        if self.has_responses:
            earlier = json.loads(file.read_text())
            for name in (name for name in settings if earlier.get(name) != settings[name]):
                raise ConfigError(
                    f"{self.path} has responses of an unfinished job with a different {name} ({earlier.get(name)}, now "
                    f"{settings[name]}); restore it, give another --output, or delete that folder to start over"
                )
            return earlier["chunk_size"]
        self.path.mkdir(parents=True, exist_ok=True)
        with open(file, "w") as text:
            json.dump({**settings, "chunk_size": chunk_size}, text, indent=1)
            text.flush()
            os.fsync(text.fileno())
        return chunk_size

    @property
    def has_responses(self) -> bool:
        return any(file.stat().st_size for file in self.path.glob("*.jsonl"))

    def events_file(self, chunk: int) -> Path:
        return self.path / f"{chunk:06}.jsonl"

    def done_file(self, chunk: int) -> Path:
        return self.path / f"{chunk:06}.{self._done}"

    def read(self, chunk: int) -> tuple[dict[tuple[int, int], Line], set[tuple[int, int]]]:
        """The chunk's lines by prompt and number, without their records, and which of them this reward has scored."""
        lines: dict[tuple[int, int], Line] = {}
        scored = set()
        with contextlib.suppress(FileNotFoundError), open(self.events_file(chunk), "rb") as file:
            for event in (json.loads(text) for text in file if text.endswith(b"\n")):  # a kill may tear the last one
                if "response" in event:
                    key = event["response"]["prompt_index"], event["response"]["number"]
                    lines[key] = event["response"]
                    scored.discard(key)
                elif event["by"] == self.reward:
                    for prompt, number, fields in event["rewards"]:
                        lines[prompt, number] |= fields
                        scored.add((prompt, number))
        return lines, scored

    def groups(self, chunk: int, records: Mapping[int, dict]) -> Iterator[list[Line]]:
        """The saved lines of each of the chunk's prompts that has any, in order."""
        groups = defaultdict(list)
        for (prompt, _), line in sorted(self.read(chunk)[0].items()):
            groups[prompt].append({**line, "record": records[prompt]})
        return iter(groups.values())

    def remove(self) -> None:
        remove_folder(self.path)


def remove_folder(path: Path) -> None:
    """Renames it first, so that a kill cannot leave a job with some of its files."""
    doomed = path.with_name(f".deleted-{path.name}")
    shutil.rmtree(doomed, ignore_errors=True)
    path.rename(doomed)
    shutil.rmtree(doomed, ignore_errors=True)


class ChunkStore:
    """The `RolloutStore` of one chunk. All ranks of a replica know its lines; the source rank writes them.

    Args:
        records: of the chunk's prompts, by index.
        line_of: makes the line of a rollout that has ended; None for one that was cancelled.

    Attributes:
        lines: of all rollouts that are complete.
    """

    def __init__(
        self, work: WorkFolder, chunk: int, records: Mapping[int, dict], line_of: Callable[[Rollout], Line | None]
    ):
        self._work, self._chunk, self._records, self._line_of = work, chunk, records, line_of
        self.lines: dict[Rollout, Line] = {}
        self._file: io.BufferedWriter | None = None

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        by_index = {prompt.index: prompt for prompt in prompts}
        lines, scored = share_from_source(lambda: self._work.read(self._chunk)) if prompts else ({}, set())
        for (index, number), line in lines.items():
            if index in by_index and number < max_rollouts:
                rollout = Rollout(by_index[index], NO_TOKENS, line.get("finished", False), number=number)
                if (index, number) in scored or "response" not in line:
                    rollout.reward = math.nan if line.get("reward") is None else line["reward"]
                if ENVIRONMENT in line:
                    saved, source = _decoded(line[ENVIRONMENT]), self._work.environment
                    if rollout.reward is None and not can_be_restored(saved, source):
                        continue
                    line[ENVIRONMENT] = environment_from_plain(saved, source)
                self.lines[rollout] = {**line, "record": self._records[index]}
        return list(self.lines)

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        lines = {rollout: line for rollout in rollouts if (line := self._line_of(rollout)) is not None}
        self.add_lines(lines.values())
        self.lines |= {each: {**line, "record": self._records[each.prompt.index]} for each, line in lines.items()}

    def add_lines(self, lines: Iterable[Line]) -> None:
        """Save lines. Their records are left out: the prompt files have them."""
        events = []
        for line in lines:
            environment = {ENVIRONMENT: _encoded(line[ENVIRONMENT])} if ENVIRONMENT in line else {}
            events.append({"response": {**line, "record": None, **environment}})
        self._append(events)

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        rewards = []
        for rollout in rollouts:
            self.lines[rollout] |= (fields := reward_fields(rollout))
            rewards.append([rollout.prompt.index, rollout.number, fields])
        self._append([{"rewards": rewards, "by": self._work.reward}])

    @contextlib.contextmanager
    def guarding(self, needed: Callable[[], list[Rollout]]) -> Iterator[None]:
        """Marks the chunk as complete if the phase succeeds; an interrupted one has saved everything already."""
        try:
            yield
            if self._file is not None:
                os.fsync(self._file.fileno())
            if self._records and is_replica_source():
                self._work.done_file(self._chunk).touch()
        finally:
            if self._file is not None:
                self._file.close()

    def _append(self, events: Sequence[dict]) -> None:
        if not events or not is_replica_source():
            return
        if self._file is None:
            self._file = _open_after_last_line(self._work.events_file(self._chunk))
        self._file.write("".join(json.dumps(event) + "\n" for event in events).encode())
        self._file.flush()


def _open_after_last_line(path: Path) -> io.BufferedWriter:
    if path.exists():
        os.truncate(path, path.read_bytes().rfind(b"\n") + 1)
    return open(path, "ab")


def _encoded(environment: EnvironmentState | Failure | None) -> str:
    content = io.BytesIO()
    torch.save(environment_as_plain(environment), content)
    return base64.b64encode(content.getvalue()).decode()


def _decoded(text: str) -> Plain:
    return torch.load(io.BytesIO(base64.b64decode(text)), weights_only=True)

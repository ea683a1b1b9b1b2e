"""The work folder, in which every response and every reward is saved as soon as it exists.

The prompts are split into chunks of consecutive rows. Each chunk has one journal, so a job can continue with any number
of ranks, and memory depends on the chunk size alone.

    job.json             the settings that the responses depend on, and the chunk size
    000000.jsonl         the chunk's `Journal`
    000000.<digest>      marks the chunk as complete, without failed prompts, for one reward and one selection
"""

import contextlib
import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from nemo_aligner.common import migration
from nemo_aligner.common.device import default_precision
from nemo_aligner.common.secrets import hidden
from nemo_aligner.common.stored_files import SETTINGS_FORMAT, write_record
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.distributed.agreement import is_replica_source, share_from_source
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.failures import SCORING_FAILED, failure_of, mark_failed_scoring, sampling_failed
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.sampling.journal import Journal, digest_of_text
from nemo_aligner.sampling.saved_rollout import text_line

JOB = "job.json"
PROMPT_FILE = "prompt file"  # one of its keys
# Glob patterns
JOURNALS, MARKERS = (f"{'[0-9]' * 6}.{suffix}" for suffix in ("jsonl", "[0-9a-f]" * 12))


class WorkFolder:
    """The folder with the saved responses and rewards of one model in a job, in one journal per chunk.

    Args:
        reward: identifies the reward. Responses that another one has scored are scored again.
        selection: identifies how many responses a prompt needs. With another one, chunks are reopened.
        environment: the job's environment class, of which saved episodes become instances.
        is_vote: the reward compares the responses to a prompt, so they are only ever scored together.
    """

    def __init__(
        self, path: Path, reward: object, selection: str, environment: Source | None = None, is_vote: bool = False
    ):
        self.environment, self.is_vote = environment, is_vote
        self.path, self.reward, self._done = path, reward, digest_of_text(f"({reward!r}, {selection})")

    def changed(self, settings: Mapping[str, object]) -> dict[str, object]:
        """Return those of `settings`, as JSON has them, with which the folder's responses were not sampled."""
        if not self.has_responses:
            return {}
        earlier = self.sampled_with()
        return {name: value for name, value in json.loads(json.dumps(settings)).items() if earlier.get(name) != value}

    def fingerprints(self, files: Sequence[PromptFile]) -> list[object]:
        """Return the value of `PROMPT_FILE` for these files, in the form in which the folder has stored it."""
        stored = dict(enumerate(self.sampled_with().get(PROMPT_FILE, ()) if self.has_responses else ()))
        return [file.fingerprint_like(stored.get(number)) for number, file in enumerate(files)]

    def check(self, settings: Mapping[str, object]) -> None:
        """Raise ConfigError if the folder has responses that were sampled with other `settings`."""
        for name, value in self.changed(settings).items():
            raise ConfigError(
                f"{self.path} has responses of an unfinished job with a different {name} "
                f"({self.sampled_with().get(name)}, now {value}); restore it, give another --output, or delete that "
                "folder to start over"
            )

    def sampled_with(self) -> dict[str, Any]:
        """Return the settings with which the folder's responses were sampled, and the chunk size, from job.json."""
        return hidden(migration.read_job(self.path / JOB, default_precision()))  # up to 0.15.0, it had secrets

    def open(self, settings: Mapping[str, object], chunk_size: int) -> int:
        """Start a job in the work folder, or continue the saved one, and return its number of prompts per chunk.

        A folder without responses is reset, and gets `settings` and `chunk_size`. Call this on one process only.

        Raises:
            ConfigError: if the folder has responses that were sampled with other `settings`.
        """
        self.check(settings)
        if self.has_responses:
            return self.sampled_with()["chunk_size"]
        self.path.mkdir(parents=True, exist_ok=True)
        # The existing journals have only failures, perhaps because of other settings.
        for of_chunk in (*self.path.glob(MARKERS), *self.path.glob(JOURNALS)):
            of_chunk.unlink()
        write_record(self.path / JOB, {**settings, "chunk_size": chunk_size}, SETTINGS_FORMAT)
        return chunk_size

    @property
    def has_responses(self) -> bool:
        return any("response" in line for line in self.lines())

    def journal(self, chunk: int) -> Journal:
        return Journal(self.path / f"{chunk:06}.jsonl", self.reward)

    def done_file(self, chunk: int) -> Path:
        return self.path / f"{chunk:06}.{self._done}"

    def groups(self, chunk: int, records: Mapping[int, dict]) -> Iterator[list[Rollout]]:
        """Yield the saved rollouts of each prompt of a chunk that has any, in order, without their environments."""
        prompts = {index: Prompt(NO_TOKENS, index, record) for index, record in records.items()}
        groups = defaultdict(list)
        for (index, _), saved in sorted(self.journal(chunk).saved().items()):
            groups[index].append(saved.rollout(prompts[index]))
        return iter(groups.values())

    def usage(self) -> Counter[str]:
        """Return the summed prompt and completion token counts of all saved requests to an endpoint.

        Requests whose responses were not needed, and those of failed episodes, count too.
        """
        usage = Counter[str]()
        for line in self.lines():
            usage.update(line.get("usage") or {})
        return usage

    def lines(self) -> Iterator[dict[str, Any]]:
        """Yield the journal line of every saved response and failure, without its reward."""
        return (entry.line for journal in self._journals() for entry in journal.read() if entry.line)

    def _journals(self) -> Iterator[Journal]:
        return (Journal(file, self.reward) for file in self.path.glob(JOURNALS))


class ChunkStore:
    """The `RolloutStore` of one chunk. All ranks of a replica know its rollouts; the source rank writes them.

    Args:
        is_empty: the chunk is after the last one.
        parse: sets the completion of a rollout that has ended; returns False if the rollout was cancelled.
    """

    def __init__(self, work: WorkFolder, chunk: int, is_empty: bool, parse: Callable[[Rollout], bool]):
        self._work, self._chunk, self._is_empty, self._parse = work, chunk, is_empty, parse
        self._journal = work.journal(chunk)
        self._scored: set[Rollout] = set()

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        by_index, restored = {prompt.index: prompt for prompt in prompts}, {}
        in_journal = share_from_source(self._journal.saved) if prompts else {}
        for (index, number), saved in in_journal.items():
            if index not in by_index or number >= max_rollouts:
                continue
            rollout = saved.restore(by_index[index], self._work.environment)
            if SCORING_FAILED in rollout.details:
                rollout.reward, rollout.details = None, {}
            if not sampling_failed(rollout):
                restored[rollout] = saved
        if self._work.is_vote:
            _reopen_incomplete_votes(restored, max_rollouts)
        environment = self._work.environment
        rollouts = [
            each for each, saved in restored.items() if each.reward is not None or saved.can_be_scored(environment)
        ]
        self._scored.update(each for each in rollouts if each.reward is not None)
        return rollouts

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        self.save(list(filter(self._parse, rollouts)))

    def save(self, rollouts: Collection[Rollout]) -> None:
        """Append rollouts whose response text is already parsed to the chunk's journal file.

        Only the source rank of each data-parallel replica writes.
        """
        if is_replica_source():
            self._journal.add_lines([text_line(each) for each in rollouts])

    def add_rewards(self, rollouts: Collection[Rollout], are_lost: bool = False) -> None:
        self._scored.update(rollouts)
        for rollout in rollouts:
            mark_failed_scoring(rollout, are_lost)
        if is_replica_source():
            self._journal.add_rewards(rollouts)

    @contextlib.contextmanager
    def guarding(self, needed: Callable[[], list[Rollout]]) -> Iterator[None]:
        """Mark the chunk as complete when this context ends without an error and no prompt has failed.

        `needed` returns the rollouts that the chunk needs. Any of them whose reward call was lost is first saved as a
        scoring failure. After an error, the journal is only closed, as an interrupted phase has saved everything
        already.
        """
        with contextlib.closing(self._journal):
            yield
            unsaved = (each for each in needed() if each not in self._scored)
            self.add_rewards([each for each in unsaved if "unjudged" in each.details], are_lost=True)
        if not self._is_empty and is_replica_source() and failure_of(needed()) is None:
            self._work.done_file(self._chunk).touch()


def _reopen_incomplete_votes(rollouts: Collection[Rollout], num_samples: int) -> None:
    """Clear the rewards of every prompt that has fewer than `num_samples` scored responses, in place.

    A majority vote must score all responses to a prompt together, so these are scored again.
    """
    num_scored = Counter(each.prompt for each in rollouts if each.reward is not None)
    for rollout in rollouts:
        if num_scored[rollout.prompt] < num_samples and not rollout.parsed.error:
            rollout.reward, rollout.parts, rollout.details = None, {}, {}

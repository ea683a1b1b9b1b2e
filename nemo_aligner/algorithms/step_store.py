"""The journals of interrupted training and validation steps, from which the run's next start continues."""

import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from nemo_aligner.common.log import log, note, note_once
from nemo_aligner.common.stored_files import replacing
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.agreement import fail_on_all_ranks, is_replica_source, share_from_source
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.out_of_memory import OutOfMemoryOnAllRanks
from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import ConfigError, NotFinite, PromptError, RewardError, one_line
from nemo_aligner.monitoring.rollout_log import RolloutLog
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.sampling.journal import Journal, Key
from nemo_aligner.sampling.pt_rollouts import read_pt_rollouts
from nemo_aligner.sampling.saved_rollout import SavedRollout, token_line

# What ends a run, on all ranks at the same point.
ENDS_OF_A_RUN = (RewardError, PromptError, StopRequested, OutOfMemoryOnAllRanks, NotFinite)


class UnscoredRollouts:
    """One journal for each phase that ended early: `<folder>/unscored_<split>_step<s>_rank<r>.journal`.

    r is the replica's source rank, the only rank that reads and writes.

    Args:
        folder: None disables persistence.
        made_with: settings that the rollouts and, under "reward", their rewards depend on, as plain values. Rollouts
            made with other settings are not used. The weights are identified by the step alone, see `drop_later`.
        environment: the run's environment class, of which saved episodes become instances.
    """

    def __init__(self, folder: str | Path | None, rank: int, made_with: dict, environment: Source | None = None):
        self.folder = None if folder is None else Path(folder)
        self.rank = rank
        self.made_with, self._environment = _as_json_values(made_with), environment

    def save(self, split: str, step: int, rollouts: Sequence[Rollout]) -> str:
        """Write the phase's rollouts, scored or not, and sync them to disk. Local.

        A write failure, such as a full disk, is only a warning, because a checkpoint still has to be written.

        Returns:
            Text to append to the run's final message: where the rollouts are; empty if they are known not to be saved.
        """
        if self.folder is None:
            return ""
        path = self._path(split, step)
        if is_replica_source():
            try:
                self._write(path, rollouts)
            except OSError as error:
                log.warning(f"{path} could not be written, its rollouts are lost: {one_line(str(error))}")
                return ""
        are_scored = all(each.reward is not None for each in rollouts)
        action = "continues with them" if are_scored else "scores them first"
        return f"; the rollouts are in {path}; the same command started again {action}"

    def is_pending(self, split: str, step: int) -> bool:
        """Whether an earlier start left this phase unfinished on any replica. Collective over all ranks.

        Raises:
            RewardError: on every rank, if a replica could not read its file.
        """
        return bool(over_ranks("MAX", int(self._load(split, step) is not None)))

    def load(self, split: str, step: int, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        """The prompts' rollouts that an earlier start saved, the first `max_rollouts` of each at most.

        Rollouts made with other settings or for other prompts are dropped with a warning. Collective over all ranks.

        Raises:
            RewardError: on every rank, if a replica could not read its file.
        """
        by_index, found = defaultdict(list), []
        for prompt in prompts:
            by_index[prompt.index].append(prompt)
        for (index, number), saved in (self._load(split, step) or {}).items():
            if number >= max_rollouts:
                continue
            if not (answered := list(filter(saved.answers, by_index[index]))):
                note(f"unscored rollouts of step {step} answer other prompts; generating new rollouts")
                return []
            found += [(saved, prompt) for prompt in answered]
        return [saved.restore(prompt, self._environment) for saved, prompt in found]

    def drop_later(self, step: int) -> None:
        """Delete rollouts of phases after `step`, the step this start resumes at. Local; rank 0 does it for all ranks.

        A run that resumes from an earlier checkpoint reaches those steps with different weights.
        """
        if self.folder is None or torch.distributed.get_rank() != 0:
            return
        for path in self.folder.glob("unscored_*_step*_rank*.*"):
            found = re.fullmatch(r"unscored_\w+_step(\d+)_rank\d+", path.stem)
            if found is not None and int(found[1]) > step:
                note(f"{path} is from later weights than this run has, which resumes at step {step}: deleted")
                path.unlink(missing_ok=True)

    def remove(self, split: str, step: int) -> None:
        """Delete the phase's file once its rollouts are scored. Local."""
        if self.folder is not None and is_replica_source():
            path = self._path(split, step)
            path.with_suffix(".pt").unlink(missing_ok=True)
            path.unlink(missing_ok=True)

    def _path(self, split: str, step: int) -> Path:
        assert self.folder is not None
        return self.folder / f"unscored_{split}_step{step}_rank{self.rank}.journal"

    def _journal(self, path: Path) -> Journal:
        return Journal(path, self.made_with.get("reward"))

    def _write(self, path: Path, rollouts: Sequence[Rollout]) -> None:
        """Replaces the file as a whole, so a failure leaves the earlier one."""
        # A prompt that also replaces another one or pads a batch has the same random numbers there: one copy is enough.
        copies_first = sorted(rollouts, key=lambda each: not (each.prompt.is_stand_in or each.prompt.is_padding))
        distinct = {(each.prompt.index, each.number): each for each in copies_first}.values()
        path.parent.mkdir(parents=True, exist_ok=True)
        # It is private because its settings have the reward's options.
        with replacing(path, is_private=True) as partial, contextlib.closing(self._journal(partial)) as journal:
            journal.add_settings(self.made_with)
            journal.add_lines([token_line(each) for each in distinct])
            journal.add_rewards([each for each in distinct if each.reward is not None])

    def _load(self, split: str, step: int) -> dict[Key, SavedRollout] | None:
        if self.folder is None:
            return fail_on_all_ranks(lambda: None)
        return fail_on_all_ranks(lambda: share_from_source(lambda: self._read(self._path(split, step), step)))

    def _read(self, path: Path, step: int) -> dict[Key, SavedRollout] | None:
        """None if there is no file."""
        journal, is_journal = self._journal(path), path.exists()
        if not is_journal and not (path := path.with_suffix(".pt")).exists():
            return None
        try:
            made_with, saved = (journal.settings(), journal.saved()) if is_journal else read_pt_rollouts(path)
            # even episodes that have a reward, because micro-batches are scored as a whole
            usable = {key: each for key, each in saved.items() if each.can_be_scored(self._environment)}
        except ConfigError as error:
            raise RewardError(str(error)) from None
        except Exception as error:
            raise RewardError(
                f"{path} could not be read ({type(error).__name__}); move it away to generate its rollouts again"
            ) from None
        earlier = _as_json_values(made_with)
        changed = [name for name, value in self.made_with.items() if earlier.get(name) != value]
        if step > 0:  # the weights are those of a checkpoint
            changed = [name for name in changed if not name.endswith("restore_from_path")]
        if changed and changed != ["reward"]:
            note(f"{path} was made with another {' and '.join(changed)}; generating new rollouts")
            return {}
        if len(usable) < len(saved):
            note_once("the environments of some saved episodes cannot be restored; sampling those episodes again")
        if changed:
            note_once(f"{path}: the reward has changed since; all of its rollouts are scored again")
            return {key: replace(each, scores=None) for key, each in usable.items()}
        log.info(f"resuming with {len(usable)} rollouts from {path}")
        return usable


@dataclass(frozen=True)
class StepStore:
    """The `RolloutStore` of a training or validation step.

    It saves only when the phase is interrupted: after a kill, the weights that sampled the rollouts are lost anyway.
    """

    log: RolloutLog
    unscored: UnscoredRollouts
    split: str
    step: int
    repetition: int = 0

    @property
    def _phase(self) -> str:
        return f"{self.split}{self.repetition or ''}"

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        return self.unscored.load(self._phase, self.step, prompts, max_rollouts)

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        pass

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        pass

    @contextlib.contextmanager
    def guarding(self, needed: Callable[[], list[Rollout]]) -> Iterator[None]:
        try:
            yield
        except ENDS_OF_A_RUN as error:
            where = self.unscored.save(self._phase, self.step, needed())
            raise type(error)(f"{error}{where}") from error
        except BaseException as error:
            self.log.write(self.split, self.step, needed())
            if isinstance(error, FloatingPointError):
                raise FloatingPointError(f"RS step {self.step}: {error}") from error
            raise
        self.unscored.remove(self._phase, self.step)


def _as_json_values(settings: dict[str, Any]) -> dict[str, Any]:
    """As a journal returns them: tuples become lists, and other objects their `repr`."""
    return json.loads(json.dumps(settings, default=repr))

"""Rollouts that a run had no time to score or failed to score, persisted for its next start."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

import torch

from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.distributed.agreement import fail_on_all_ranks, is_replica_source, share_from_source
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import RewardError, one_line
from nemo_aligner.log import log, warn_once
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.stored_environments import can_be_restored, environment_as_plain, environment_from_plain
from nemo_aligner.rollout import Episode, Prompt, Rollout, RolloutBatch
from nemo_aligner.tensors import save_whole

FIELDS = ("response", "is_end", "is_empty", "reward", "parts", "details", "number", "turns")


class UnscoredRollouts:
    """One file for each phase that ended early: `<folder>/unscored_<split>_step<s>_rank<r>.pt`.

    r is the replica's source rank, the only rank that reads and writes.
    """

    def __init__(self, folder: str | Path | None, rank: int, made_with: dict, environment: Source | None = None):
        """
        Args:
            folder: None disables persistence.
            made_with: settings that the rollouts and, under "reward", their rewards depend on, as plain values.
                Rollouts made with other settings are not used. The weights are identified by the step alone, see
                `drop_later`.
            environment: the run's environment class, of which saved episodes become instances.
        """
        self.folder = None if folder is None else Path(folder)
        self.rank = rank
        self.made_with, self._environment = made_with, environment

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
            except (OSError, RuntimeError) as error:  # RuntimeError: torch could not finish the zip file
                log.warning(f"{path} could not be written, its rollouts are lost: {one_line(str(error))}")
                return ""
        return f"; the rollouts are in {path}; the same command started again scores them first"

    def _write(self, path: Path, rollouts: Sequence[Rollout]) -> None:
        save_whole({"made_with": self.made_with, "responses": [[_as_dict(each) for each in rollouts]]}, path)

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
        of_index, rollouts = defaultdict(list), {}
        for prompt in prompts:
            of_index[prompt.index].append(prompt)
        for each in chain.from_iterable(self._load(split, step) or ()):
            if each["number"] >= max_rollouts:
                continue
            if "episode" in each and not can_be_restored(each["episode"]["environment"], self._environment):
                warn_once("the environments of some saved episodes cannot be restored; sampling those episodes again")
                continue
            # a prompt that stands there twice has rollouts with the same numbers
            prompts_of_it = (prompt for prompt in of_index[each["index"]] if (prompt, each["number"]) not in rollouts)
            prompt = next(prompts_of_it, None)
            if prompt is None or not _is_answered(prompt, each):
                log.warning(f"unscored rollouts of step {step} answer other prompts; generating new rollouts")
                return []
            rollouts[prompt, each["number"]] = _as_rollout(prompt, each, self._environment)
        return list(rollouts.values())

    def _load(self, split: str, step: int) -> list | None:
        if self.folder is None:
            return fail_on_all_ranks(lambda: None)
        return fail_on_all_ranks(lambda: share_from_source(lambda: self._read(self._path(split, step), step)))

    def _read(self, path: Path, step: int) -> list | None:
        if not path.exists():
            return None
        try:
            stored = torch.load(path, weights_only=True)
        except Exception as error:
            raise RewardError(
                f"{path} could not be read ({type(error).__name__}); move it away to generate its rollouts again"
            ) from error
        if "rollout_batches" in stored:  # of version 0.1.0
            stored["responses"] = [_from_columns(columns) for columns in stored["rollout_batches"]]
        changed = [name for name, value in self.made_with.items() if stored["made_with"].get(name) != value]
        if step > 0:  # the weights are those of a checkpoint
            changed = [name for name in changed if not name.endswith("restore_from_path")]
        if changed == ["reward"]:
            log.warning(f"{path}: the reward has changed since; all of its rollouts are scored again")
            return [
                [{**each, "reward": None, "parts": {}, "details": {}} for each in rollouts]
                for rollouts in stored["responses"]
            ]
        if changed:
            log.warning(f"{path} was made with another {' and '.join(changed)}; generating new rollouts")
            return []
        log.info(f"resuming with {sum(map(len, stored['responses']))} rollouts from {path}")
        return stored["responses"]

    def drop_later(self, step: int) -> None:
        """Delete rollouts of phases after `step`, the step this start resumes at. Local; rank 0 does it for all ranks.

        A run that resumes from an earlier checkpoint reaches those steps with different weights.
        """
        if self.folder is None or torch.distributed.get_rank() != 0:
            return
        for path in self.folder.glob("unscored_*_step*_rank*.pt"):
            found = re.fullmatch(r"unscored_\w+_step(\d+)_rank\d+", path.stem)
            if found is not None and int(found[1]) > step:
                log.warning(f"{path} is from later weights than this run has, which resumes at step {step}: deleted")
                path.unlink(missing_ok=True)

    def remove(self, split: str, step: int) -> None:
        """Delete the phase's file once its rollouts are scored. Local."""
        if self.folder is not None and is_replica_source():
            self._path(split, step).unlink(missing_ok=True)

    def _path(self, split: str, step: int) -> Path:
        return self.folder / f"unscored_{split}_step{step}_rank{self.rank}.pt"


def _as_dict(rollout: Rollout) -> dict:
    prompt = rollout.prompt
    given = {"prompt": prompt.tokens, "index": prompt.index, "content": content_of(prompt.record)}
    episode = {} if rollout.episode is None else {"episode": _plain(rollout.episode)}
    return {**given, **{name: getattr(rollout, name) for name in FIELDS}, **episode}


def _is_answered(prompt: Prompt, stored: dict) -> bool:
    """Whether a stored rollout answers the prompt, which then gets the tokens that were answered.

    These may be others although the chat is the same, as some chat templates write today's date.
    """
    if torch.equal(prompt.tokens, stored["prompt"]):
        return True
    content = stored.get("content")  # earlier versions did not store it
    if content is None or not prompt.record or content_of(prompt.record) != content:
        return False
    prompt.tokens = stored["prompt"]
    return True


def _from_columns(columns: dict) -> list[dict]:
    """The rollouts of a padded micro-batch, in which a row that ended by itself was unfit if it was empty."""
    rollouts, num_before = RolloutBatch.of(columns).rollouts, Counter()
    for rollout, is_fit in zip(rollouts, columns["is_fit"].tolist(), strict=True):
        rollout.number = num_before[rollout.prompt.index]
        num_before[rollout.prompt.index] += 1
        is_known = rollout.reward is None or rollout.is_judged  # others were unfit, too
        rollout.is_empty = rollout.is_end and (not is_fit if is_known else len(rollout.response) == 1)
    return [_as_dict(rollout) for rollout in rollouts]


def _as_rollout(prompt: Prompt, stored: dict, environment: Source | None) -> Rollout:
    episode = _episode(stored["episode"], environment) if "episode" in stored else None
    given = {name: stored[name] for name in FIELDS if name in stored}  # earlier versions had fewer
    return Rollout(prompt, **given, episode=episode)


def _plain(episode: Episode) -> dict:
    return {**vars(episode), "environment": environment_as_plain(episode.environment)}


def _episode(stored: dict, source: Source | None) -> Episode:
    return Episode(**{**stored, "environment": environment_from_plain(stored["environment"], source)})

"""`score --environment-weight`: adds the environment's reward that is saved in a file of episodes to the new reward."""

import math
from array import array
from collections.abc import Iterable

from nemo_aligner.common.terminal import INDENT
from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.data.rollout import Rollout
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.scored_file import ResponseFile
from nemo_aligner.offline.scorer import RunningRewards

_NAME = "environment"
COLUMN = PART_PREFIX + _NAME


class SavedEnvironmentReward:
    """Adds a file's saved environment rewards, times `--environment-weight`, to newly computed rewards.

    It adds nothing without a weight.

    Attributes:
        identity: identifies the whole reward, including this term; it changes when saved rewards are no longer valid.
        columns: `reward`, and the columns of its parts if it is a sum.

    Raises:
        ConfigError: if there is a weight, but the file has no such rewards.
    """

    def __init__(self, file: ResponseFile, rewards: RunningRewards):
        self._rewards, self._weight = rewards, rewards.settings.environment_weight or 0.0
        self._is_in_file, self._num_rows = COLUMN in file.records.columns, len(file)
        if not math.isfinite(self._weight):
            raise ConfigError("--environment-weight must be a finite number")
        if self._weight and not self._is_in_file:
            raise ConfigError(f"--environment-weight needs a column {COLUMN}, which {file.records.source} lacks")
        saved = (row.get(COLUMN) for row in (file.records if self._weight else ()))
        self._values = array("d", (math.nan if value in (None, "") else float(value) for value in saved))
        self.identity = [*rewards.identity, *([(_NAME, self._weight)] if self._weight else [])]
        names = [*rewards.functions, *([_NAME] if self._weight else [])]
        self.columns = ["reward", *(PART_PREFIX + name for name in names if len(names) > 1)]

    def in_words(self) -> list[str]:
        """Return the lines that describe the reward to the user, including the environment's term."""
        formula, *others = self._rewards.in_words(True, self._num_rows)
        if self._weight:
            return [f"{formula} + {self._weight:g} x {COLUMN}", *others]
        left_out = f"{INDENT}the column {COLUMN} is not added (--environment-weight 1 adds it)"
        return [formula, *others, *([left_out] if self._is_in_file else [])]

    def add_to(self, rollouts: Iterable[Rollout]) -> None:
        """Add the environment reward from the file, times its weight, to newly scored rollouts, in place.

        Each prompt's index must be its row in the file. A null in the file leaves the response unscored.
        """
        for rollout in rollouts if self._weight else ():
            saved = self._values[rollout.prompt.index]
            if rollout.reward is not None:
                parts = rollout.parts or dict.fromkeys(self._rewards.functions, rollout.reward)
                rollout.parts, rollout.reward = {**parts, _NAME: saved}, rollout.reward + self._weight * saved

"""Tracks the length and variety of a run's responses, and warns when they degenerate while the reward rises.

The warning appears if the reward has risen by two standard errors, and either the share of distinct token pairs has
fallen by a third or the length has changed threefold: for example, from 96 % to 64 %, or from 15 tokens to 45 or to 5.
Pass-or-fail rewards with a threshold of 1, and responses of under eight tokens, get no such warning.
"""

import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import chain, pairwise
from pathlib import Path
from statistics import fmean

import torch

from nemo_aligner.common.log import log
from nemo_aligner.common.stored_files import read_record, write_record
from nemo_aligner.common.words import step_name
from nemo_aligner.data.reference_column import reference_text
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.monitoring.report.earlier_scores import FIRST_STEP
from nemo_aligner.monitoring.report.scores import SURE

# The share of repeated pairs grows with the amount of text, so that is bounded. Loops show at the end of a response.
_MOST_RESPONSES, _LAST_TOKENS = 128, 64
_LEAST_VARIETY = 2 / 3  # distinct pairs, relative to the first step
_LENGTH_FACTOR = 3
_SHORTEST_TEXT = 8  # tokens; shorter responses are labels or numbers, which repeat when they are right


def repetition(rollouts: Sequence[Rollout]) -> float:
    """Return the share of token bigrams that repeat another one, within and across responses; NaN without bigrams.

    It counts the last 64 tokens of up to 128 responses. Collective over the data-parallel group, and independent of
    its size.
    """
    own = sorted(rollouts, key=lambda each: (each.number, each.prompt.index))[:_MOST_RESPONSES]
    of_replicas = of_all_replicas([(each.number, each.prompt.index, _last_tokens(each)) for each in own])
    pairs = [pair for _, _, tokens in sorted(chain(*of_replicas))[:_MOST_RESPONSES] for pair in pairwise(tokens)]
    return 1 - len(set(pairs)) / len(pairs) if pairs else math.nan


def _last_tokens(rollout: Rollout) -> list[int]:
    start, end = rollout.own_parts[-1] if rollout.own_parts else (0, 0)
    return rollout.response[max(start, end - _LAST_TOKENS) : end].tolist()


@dataclass(frozen=True)
class StepText:
    """Statistics of one step's responses: mean reward, its standard error, mean length in tokens, and repetition."""

    step: int
    reward: float
    error: float
    length: float
    repetition: float

    def degeneration_since(self, first: "StepText") -> str | None:
        """Describe how the responses have degenerated since the step `first`, or return None if they have not.

        The responses have degenerated if they are much less varied, or of a very different length.
        """
        if not first.length >= _SHORTEST_TEXT:
            return None
        if 1 - self.repetition < _LEAST_VARIETY * (1 - first.repetition):
            return f"repetition rose from {first.repetition:.0%} to {self.repetition:.0%}"
        if not 1 / _LENGTH_FACTOR <= self.length / first.length <= _LENGTH_FACTOR:
            return f"the mean length went from {first.length:.0f} to {self.length:.0f} tokens"
        return None


def are_answers(rollouts: Sequence[Rollout], columns: Sequence[str]) -> bool:
    """Return whether the responses resemble their reference answers in kind, so that repetition among them is normal.

    That is so if at least half of the prompts have a response with exactly the words of the reference, or if responses
    and references are both short, as labels are.
    """
    texts: dict[Prompt, list[list[str]]] = defaultdict(list)
    for each in (each for each in rollouts if each.completion is not None):
        texts[each.prompt].append(_words(each.parsed.answer.text))
    references = {prompt: _words(reference_text(prompt.record, columns) or "") for prompt in texts}
    if not any(references.values()):
        return False
    is_short = fmean(each.num_sampled for each in rollouts) < _SHORTEST_TEXT
    is_short &= fmean(map(len, references.values())) < _SHORTEST_TEXT
    return is_short or fmean(references[prompt] in of for prompt, of in texts.items()) >= 0.5


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def remedy_for_hacking(threshold: float | None, is_sum: bool, kl_penalty: float) -> str | None:
    """Return the advice for a warning of reward hacking in a run with these settings.

    Returns None if the run trains only on correct responses, which may rightly be alike. That is assumed if the
    threshold is 1 and the reward is not a sum of several (`is_sum`).
    """
    if threshold == 1 and not is_sum:
        return None
    penalty = f"a --kl-penalty above {kl_penalty:g}" if kl_penalty else "--kl-penalty"
    return f"start another run with {penalty}, a lower --lr or fewer steps"


class TextWatch:
    """Compares each step's responses with those of the run's first step of rejection sampling.

    Args:
        folder: where the first step's figures are saved for resuming the run; None keeps them in memory.
        remedy: what the warning advises; None never warns.

    Attributes:
        suspects_hacking: the last step had a clearly higher reward than the first, and degenerate responses.
    """

    def __init__(self, folder: Path | None, remedy: str | None, num_sft_steps: int = 0):
        self._num_sft_steps = num_sft_steps
        self._path, self._remedy = None if folder is None else folder / FIRST_STEP, remedy
        self._first: StepText | None = None
        self._last: StepText | None = None
        self._has_warned = self.suspects_hacking = False

    def look(self, step: int, metrics: Mapping[str, float], may_be_alike: bool = False) -> str | None:
        """Record the metrics of the responses sampled after `step` steps.

        The result is a warning of possible reward hacking, at most once. Only global rank 0 saves the first step's
        figures to a file.

        Args:
            may_be_alike: similar responses are expected, as with labels (see `are_answers`), so there is no warning.
        """
        names = ("global_rewards", "global_rewards_stderr", "global_response_lengths_mean", "repetition")
        now = self._last = StepText(step, *(float(metrics.get(name, math.nan)) for name in names))
        first = self._first = self._first or self._first_of_run(now)
        has_risen = now.reward - first.reward > SURE * math.hypot(now.error, first.error)
        change = now.degeneration_since(first) if has_risen and self._remedy and not may_be_alike else None
        self.suspects_hacking = change is not None
        if self.suspects_hacking and not self._has_warned:
            self._has_warned = True
            return (
                f"possible reward hacking: since {step_name(first.step + 1, self._num_sft_steps)}, the reward rose "
                f"from {first.reward:.2f} to {now.reward:.2f} while {change}. Read the responses in the report; if "
                f"they are worse, {self._remedy} (shown once)"
            )
        return None

    def in_words(self, drift: float) -> str | None:
        """Return a log line with the responses' length and repetition at the first and last step, and the drift.

        Returns None before the first step. `drift` is the distance from the starting model in nats per token, or NaN.
        """
        if self._first is None or self._last is None:
            return None
        ends = [self._last] if self._first.step == self._last.step else [self._first, self._last]
        parts = [f"length {' -> '.join(f'{each.length:.0f}' for each in ends)}"]
        if not any(math.isnan(each.repetition) for each in ends):
            parts.append(f"repetition {' -> '.join(f'{each.repetition:.0%}' for each in ends)}")
        if not math.isnan(drift):
            parts.append(f"drift {round(drift, 2) + 0.0:.2f} nats/token")  # never -0.00
        return f"text       {'   '.join(parts)}"

    def _first_of_run(self, now: StepText) -> StepText:
        if self._path is None or torch.distributed.get_rank() != 0:
            return now
        try:
            if (record := read_record(self._path)) and (first := StepText(**record)).step < now.step:
                return first
        except (OSError, ValueError, TypeError) as error:
            log.warning(f"{self._path} cannot be read, so responses are compared with this step: {error}")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_record(self._path, asdict(now))
        except OSError as error:
            log.warning(f"{self._path} could not be written; a resumed run compares with its own first step: {error}")
        return now

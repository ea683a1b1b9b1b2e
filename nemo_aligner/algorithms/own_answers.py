"""Supervised fine-tuning before rejection sampling: the first steps learn the answers that the prompts came with."""

from collections.abc import Mapping, Sequence
from typing import Any

from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.common.log import warn_once
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.given_responses import GivenRollouts, GivenStream, too_long
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.generation.targets import Targets


class OwnAnswers:
    """Answers prompts, in the model's place, with what their files say. The reward scores that like any response.

    Args:
        dataset: of the prompts; `dataset.answer_message` has the answer for a prompt's index.
        seq_length: tokens of prompt and answer at most; longer ones are not trained on.

    Attributes:
        is_counted: as in `GivenRollouts`.
    """

    is_counted = False

    def __init__(self, dataset, targets: Targets, seq_length: int):
        self.tokenizer, self._dataset, self._targets = targets.tokenizer, dataset, targets
        self._seq_length = seq_length

    def begin_rollouts(self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], *_) -> RolloutStream:
        """A rollout for each prompt."""
        return GivenStream([self.rollout(prompt) for prompt, need in needs.items() if 0 not in need.known])

    def rollout(self, prompt: Prompt) -> Rollout:
        """Return a prompt's answer as a rollout. Raises ConfigError, with its place, if it is unusable."""
        answer = self._dataset.answer_message(prompt.index)
        try:
            ids = self._targets.of_answer(prompt, answer).response
        except ConfigError as error:
            raise ConfigError(f"{self._dataset.place(prompt.index)}: {error}") from None
        fits = len(prompt.tokens) + len(ids) <= self._seq_length
        if not fits and not self.is_counted:
            warn_once(f"answers {too_long(self._seq_length)} are left out")
        return Rollout(prompt, ids, is_end=fits, is_empty=not (answer["content"] or answer.get("tool_calls")))


def given_responses(model_cfg: Any, dataset: Any, tokenizer: Any) -> GivenRollouts | OwnAnswers | None:
    """What answers the prompts of a run's supervised steps; None if it has none."""
    data, targets = model_cfg.get("data") or {}, Targets(tokenizer)
    if data.get("data_impl") == "rollouts":
        return GivenRollouts(targets, model_cfg.data.seq_length)
    if not RSSettings.view(model_cfg.rs).sft_steps:
        return None
    return OwnAnswers(dataset, targets, model_cfg.data.seq_length)

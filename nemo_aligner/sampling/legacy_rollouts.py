"""Reads the `.pt` files in which versions 0.1.0 to 0.4.0 saved the rollouts of an interrupted training step."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from nemo_aligner.rollout import Episode, Prompt, Rollout, RolloutBatch
from nemo_aligner.sampling.journal import Key
from nemo_aligner.sampling.saved_rollout import SavedRollout, encode_environment, token_line

_FIELDS = ("response", "is_end", "is_empty", "reward", "parts", "details", "number", "turns")  # not all in 0.2.0


def read_legacy(path: Path) -> tuple[dict[str, Any], dict[Key, SavedRollout]]:
    """Read a `.pt` file of rollouts that version 0.1.0 to 0.4.0 saved for an interrupted training step.

    Return the settings with which the rollouts were made, and the rollouts by (prompt index, rollout number).
    """
    stored = torch.load(path, weights_only=True)
    if "rollout_batches" in stored:  # of version 0.1.0
        saved = [_as_saved(rollout) for columns in stored["rollout_batches"] for rollout in _from_columns(columns)]
    else:
        saved = [_from_fields(fields) for batch in stored["responses"] for fields in batch]
    return stored["made_with"], {(each.line["prompt_index"], each.line["number"]): each for each in saved}


def _from_fields(fields: dict[str, Any]) -> SavedRollout:
    known = {name: fields[name] for name in _FIELDS if name in fields}
    rollout, environment = Rollout(Prompt(fields["prompt"], fields["index"]), **known), {}
    if (episode := fields.get("episode")) is not None:
        rollout.episode = replace(Episode(**episode), environment=None)
        environment = {"environment": encode_environment(episode["environment"])}
    saved = _as_saved(rollout)
    tokens = {**saved.line["tokens"], "content": fields.get("content")}
    return SavedRollout({**saved.line, "tokens": tokens, **environment}, saved.scores)


def _from_columns(columns: dict[str, Any]) -> list[Rollout]:
    """Return the rollouts of a padded micro-batch that version 0.1.0 saved, with `number` and `is_empty` restored.

    In that format, an empty response is a finished response that is marked untrainable.
    """
    rollouts, num_before = list(RolloutBatch.of(columns).rollouts), Counter[int]()
    for rollout, is_trainable in zip(rollouts, columns["is_fit"].tolist(), strict=True):
        rollout.number = num_before[rollout.prompt.index]
        num_before[rollout.prompt.index] += 1
        is_known = rollout.reward is None or rollout.is_judged  # a NaN reward made it untrainable too
        rollout.is_empty = rollout.is_end and (not is_trainable if is_known else len(rollout.response) == 1)
    return rollouts


def _as_saved(rollout: Rollout) -> SavedRollout:
    return SavedRollout(token_line(rollout), None if rollout.reward is None else rollout.score_fields())

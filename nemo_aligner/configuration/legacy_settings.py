"""Supplies the settings that checkpoints of earlier releases did not store, because they had no key for them."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nemo_aligner.configuration.flags import RETRY_ROUNDS, SFT_BATCH_SIZE, SKIP_UNSOLVED
from nemo_aligner.precision import ROUNDING
from nemo_aligner.settings import value_at

SYSTEM_COLUMN, LEGACY_READING = "model.data.system_column", "model.data.legacy_reading"
LEGACY_TARGETS = "model.data.legacy_targets"
_ENVIRONMENT = "model.rs.environment"
# Version 0.1.0 had these settings, but did not store them. It also stored none that was null.
_NOT_STORED_BY_0_1 = {
    "trainer.precision", "trainer.rs.gradient_clip_val", "model.hidden_dropout", "model.attention_dropout",
    "model.ffn_dropout",
}  # fmt: skip


def with_implicit_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's stored settings, plus the values that its release used without storing them.

    Until version 0.2.0, the last that did not store the precision, a column `system` was ordinary data. Version 0.3.0,
    whose environment section has no weight, did not add `get_reward` to the reward. Before 0.9.0, no run retried
    prompts or skipped ties. Before 0.10.0, all runs rounded to nearest. Before 0.13.0, the SFT warm-up had the run's
    batches.
    """
    before_their_keys = {RETRY_ROUNDS: 0, SKIP_UNSOLVED: False, ROUNDING: "nearest", SFT_BATCH_SIZE: None}
    implicit: dict[str, object] = {**before_their_keys} if stored else {}
    if stored and "trainer.precision" not in stored:
        implicit[SYSTEM_COLUMN] = False
    if stored.get(f"{_ENVIRONMENT}.target") and f"{_ENVIRONMENT}.num_at_once" in stored:
        implicit[f"{_ENVIRONMENT}.reward_weight"] = 0.0
    return {**implicit, **stored}


def unknown_settings(stored: Mapping[str, Any]) -> set[str]:
    """Return the keys that versions 0.1.0 and 0.2.0 did not store, and that these checkpoint settings lack.

    A resumed run cannot compare its own values of these keys with the checkpoint's.
    """
    return {*_NOT_STORED_BY_0_1, SYSTEM_COLUMN} - stored.keys()


def is_before_0_7(stored: Mapping[str, Any]) -> bool:
    """Return whether a version before 0.7.0 wrote the checkpoint with these stored settings."""
    return LEGACY_READING not in stored


def was_interpolated(given: object, value: object) -> bool:
    """Return whether resolving `${...}` in the flag value `given` could have produced the stored `value`.

    Versions before 0.7.0 resolved interpolations in flags. Lists are compared item by item.
    """
    if isinstance(given, list) and isinstance(value, list) and len(given) == len(value):
        return all(a == b or was_interpolated(a, b) for a, b in zip(given, value, strict=True))
    if not isinstance(given, str) or len(parts := re.split(r"\\?\$\{.*\}", given)) == 1:
        return False
    return value is not None and str(value).startswith(parts[0]) and str(value).endswith(parts[-1])


def legacy_switches(stored: Mapping[str, Any]) -> list[str]:
    """Return the config keys of the backward-compatibility switches that are on in a checkpoint's settings.

    `LEGACY_READING` reads dataset rows as 0.6.0 did, and `LEGACY_TARGETS` builds SFT targets as 0.7.0 did. A missing
    key counts as on, because the first is stored only since 0.7.0, and the second since 0.8.0.
    """
    return [key for key in (LEGACY_READING, LEGACY_TARGETS) if stored.get(key, True)]


def has_legacy_targets(saved: Any) -> bool:
    """Return whether a run's saved YAML says to group and render SFT targets as versions up to 0.7.0 did.

    The key `LEGACY_TARGETS` is stored since 0.8.0; a missing key counts as on.
    """
    return bool(value_at(saved, LEGACY_TARGETS, True))


@dataclass(frozen=True)
class RewardRules:
    """The reward settings to assume for a run whose checkpoint does not store them. The defaults are today's.

    Attributes:
        sees: whether a reward function gets a response's reasoning or only its answer.
        add_reward: whether the environment's `get_reward` is added to the reward functions.
        sees_any_reward: `sees` also holds for a reward that replaces the run's own.
        adds_at_any_weight: `add_reward` also holds if the environment's weight is not 1.
    """

    sees: str = "auto"
    add_reward: bool | str | None = None
    sees_any_reward: bool = False
    adds_at_any_weight: bool = False


def reward_rules_of(checkpoint: Path, common: Mapping[str, Any]) -> RewardRules:
    """Return the reward defaults of the release that wrote a checkpoint, whose `common.pt` holds `common`.

    The defaults say whether reward functions see the reasoning, and whether the environment's reward is added.

    Before 0.6.0, no version was stored. 0.5.0 is recognized by a key that was new in its default config, or by the
    order of the keys in its rollout logs.
    """
    if "rs_version" in common:
        return RewardRules()
    generation = value_at(common, "hyper_parameters.cfg.rs.generation") or {}
    if "speculative_samples" in generation or _has_logs_of_0_5(checkpoint):
        return RewardRules("auto_0.5", "auto_0.5", sees_any_reward=True, adds_at_any_weight=True)
    return RewardRules("full", True, sees_any_reward=True)


def _has_logs_of_0_5(checkpoint: Path) -> bool:
    run = next((folder.parent for folder in checkpoint.absolute().parents if folder.name == "checkpoints"), None)
    for log in sorted(run.glob("rollouts/train_rank*.jsonl")) if run else ():
        with open(log, "rb") as file:
            line = file.readline()
        keys = [key for key in (json.loads(line) if line.endswith(b"\n") else ()) if key in ("finished", "num_tokens")]
        return keys[:1] == ["finished"]
    return False

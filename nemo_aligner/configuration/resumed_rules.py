"""Finds the settings with which a resumed run keeps its layers, data parsing, SFT targets and reward behavior."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from nemo_aligner.compat.nemo.resume import read_common_state
from nemo_aligner.configuration.legacy_settings import legacy_switches, reward_rules_of
from nemo_aligner.configuration.run_settings import ADD_REWARD
from nemo_aligner.environments.settings import EnvironmentSettings
from nemo_aligner.rewards.sources import function_sections
from nemo_aligner.settings import value_at


def resumed_rules(cfg: DictConfig, stored: Mapping[str, Any], checkpoint: Path) -> dict[str, object]:
    """Return the settings, by dotted key, that make a resumed run behave as it did when `checkpoint` was written.

    They cover the layer implementation. Where `cfg` leaves it undecided, they also say whether each reward function
    sees the reasoning, whether the environment's reward is added, and whether rows and SFT targets are read as in older
    releases. `stored` has the checkpoint's settings.
    """
    rs, common = cfg.model.rs, read_common_state(checkpoint / "common.pt")
    of_release = reward_rules_of(checkpoint, common)
    rules: dict[str, object] = {}
    for key, reward in function_sections(rs).items():
        if reward and reward.get("target") and reward.get("sees", "auto") == "auto":
            is_same = stored.get(f"{key}.target") == reward.target or of_release.sees_any_reward
            rules[f"{key}.sees"] = stored.get(f"{key}.sees", of_release.sees) if is_same else "auto"
    rules |= {key: True for key in legacy_switches(stored) if value_at(cfg, key) is None}
    environment = EnvironmentSettings.view(rs.get("environment"))
    has_usual_weight = environment.reward_weight == 1 or of_release.adds_at_any_weight
    if environment.target and environment.add_reward is None and has_usual_weight:
        rules[ADD_REWARD] = stored.get(ADD_REWARD, of_release.add_reward)
    model = (common.get("hyper_parameters") or {}).get("cfg") or {}
    if cfg.model.get("own_layers") and not model.get("own_layers"):
        # Its optimizer state is ordered by the parameters of the layers that it began with.
        rules |= {"model.own_layers": False, "model.transformer_engine": bool(model.get("transformer_engine", True))}
    return {key: value for key, value in rules.items() if value not in ("auto", None)}

"""A resumed run keeps its layers, its reading of rows, what its rewards see, and whether `get_reward` is added."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.resuming import read_run_state
from nemo_aligner.compat.nemo.resume import read_common_state
from nemo_aligner.configuration.run_settings import ADD_REWARD, LEGACY_READING
from nemo_aligner.environments.settings import EnvironmentSettings
from nemo_aligner.rewards.sources import function_sections


def resumed_rules(cfg: DictConfig, checkpoint: Path) -> dict[str, object]:
    """The values of the rules that `cfg` leaves undecided, by their keys, for a run that resumes from `checkpoint`."""
    stored, rs = read_run_state(checkpoint).get("settings"), cfg.model.rs
    if stored is None:
        return {}
    common = read_common_state(checkpoint / "common.pt")
    version = _version_of(checkpoint, common)
    of_version = {"0.4": "full", "0.5": "auto_0.5"}.get(version, "auto")
    rules: dict[str, object] = {}
    for key, reward in function_sections(rs).items():
        if reward and reward.get("target") and reward.get("sees", "auto") == "auto":
            is_same = stored.get(f"{key}.target") == reward.target or version in ("0.4", "0.5")
            rules[f"{key}.sees"] = stored.get(f"{key}.sees", of_version) if is_same else "auto"
    if OmegaConf.select(cfg, LEGACY_READING) is None and stored.get(LEGACY_READING, True):
        rules[LEGACY_READING] = True
    environment = EnvironmentSettings.view(rs.get("environment"))
    if environment.target and environment.add_reward is None and (environment.reward_weight == 1 or version == "0.5"):
        rules[ADD_REWARD] = stored.get(ADD_REWARD, {"0.4": True, "0.5": "auto_0.5"}.get(version))
    if cfg.model.get("own_layers") and not (model := _model_config(common)).get("own_layers"):
        # Its optimizer state is ordered by the parameters of the layers that it began with.
        rules |= {"model.own_layers": False, "model.transformer_engine": bool(model.get("transformer_engine", True))}
    return {key: value for key, value in rules.items() if value not in ("auto", None)}


def _model_config(common: Mapping[str, Any]) -> Mapping[str, Any]:
    return (common.get("hyper_parameters") or {}).get("cfg") or {}


def _version_of(checkpoint: Path, common: Mapping[str, Any]) -> str:
    """The version that wrote it; "0.4" also stands for earlier ones.

    Before 0.6.0, none was stored. The default config of 0.5.0 has a new key, and its logs have another order of keys.
    """
    if "rs_version" in common:
        return common["rs_version"]
    rs = _model_config(common).get("rs") or {}
    if "speculative_samples" in (rs.get("generation") or {}):
        return "0.5"
    run = next((folder.parent for folder in checkpoint.absolute().parents if folder.name == "checkpoints"), None)
    for log in sorted(run.glob("rollouts/train_rank*.jsonl")) if run else ():
        with open(log, "rb") as file:
            line = file.readline()
        keys = [key for key in (json.loads(line) if line.endswith(b"\n") else ()) if key in ("finished", "num_tokens")]
        return "0.5" if keys[:1] == ["finished"] else "0.4"
    return "0.4"

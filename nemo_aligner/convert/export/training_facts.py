"""Collects the facts about a model's training for its card. They have no text and no path from the user's data.

A card also has them in its metadata, so that a copy of an export gets the same card.
"""

import json
from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig

from nemo_aligner.checkpoint.archive_step import OF_STEP, RUN_STEP
from nemo_aligner.common.settings import value_at
from nemo_aligner.convert.card_metadata import OUR_FACTS, SOURCE_CARD
from nemo_aligner.convert.carried import Carried
from nemo_aligner.convert.export.sampling import suggested_sampling
from nemo_aligner.data.chat.shared_prompt import TRAINED_PROMPT, SharedPrompt
from nemo_aligner.rewards.names import MEASURES, short_name

SCORES = "validation_scores"  # the key of an archive's config that has the run's scores, as a JSON list of sentences


def training_facts(trained: DictConfig) -> dict[str, Any]:
    """Return the facts about a model's training that its model card shows; empty if no training is recorded.

    The keys are `method`, `scores`, `sampling` and `needs` (the parts of the training prompt, such as a system
    message); and where they apply, `reward`, `enable_thinking`, and `stop_strings` and `columns` as in `Carried`.

    Args:
        trained: the config of the exported archive, or that of the adapters which are merged into it.
    """
    if "rs" not in trained:
        return json.loads(value_at(trained, SOURCE_CARD) or "{}").get(OUR_FACTS, {})
    prompt = SharedPrompt.from_saved(trained.get(TRAINED_PROMPT))
    thinks, reward = prompt and prompt.variables.get("enable_thinking"), _reward(trained)
    carried = Carried.of_config(trained)
    return {
        "method": _method(trained),
        "scores": _scores(trained) if prompt else [],
        "sampling": suggested_sampling(trained),
        "needs": None if prompt is None else [*prompt.parts(), *prompt.obstacles, *prompt.remarks],
        **({"reward": reward} if reward else {}),
        **({"enable_thinking": thinks} if isinstance(thinks, bool) else {}),
        **({"stop_strings": carried.stop_strings} if carried.stop_strings else {}),
        **({"columns": carried.columns} if carried.columns else {}),
    }


def _scores(trained: DictConfig) -> list[str]:
    scores = json.loads(trained.get(SCORES) or "[]")
    if scores and value_at(trained, OF_STEP) is not None and value_at(trained, RUN_STEP) is not None:
        scores.append("This is the run's best step, so its gain was selected on these prompts")
    return scores


def _method(trained: DictConfig) -> str:
    """Return the training method of an archive's run, in words."""
    method = "rejection sampling"
    if value_at(trained, "data.data_impl") == "rollouts":
        method = "supervised fine-tuning (SFT)"
    elif value_at(trained, "rs.sft_steps"):
        method += " after an SFT warm-up"
    has_lora = value_at(trained, "peft.peft_scheme") == "lora"
    return method + (f", with LoRA of rank {value_at(trained, 'peft.lora_tuning.adapter_dim')}" if has_lora else "")


def _reward(trained: DictConfig) -> str | None:
    """Return a description of the run's reward for the model card; None if no part of it is a built-in grader."""
    sections = [*filter(None, (value_at(trained, "rs.rewards") or {}).values())] or [
        value_at(trained, "rs.reward") or {}
    ]
    if not any(short_name(str(section.get("target"))) in MEASURES for section in sections):
        return None
    terms = list(map(_term, sections))
    terms += ["any reward of the environment"] * bool(value_at(trained, "rs.environment.target"))
    gate = "; an answer that violates the response format scores 0" * bool(value_at(trained, "data.response_format"))
    return " + ".join(terms) + gate


def _term(section: Mapping[str, Any]) -> str:
    """Describe one term of a weighted sum of rewards, given its config section, for the model card.

    A user's reward function is not named, as its name may reveal a path.
    """
    name, weight = short_name(str(section.get("target"))), section.get("weight", 1)
    what = f"`{name}` ({MEASURES[name]})" if name in MEASURES else "a reward of the author's"
    return what if weight == 1 else f"{weight:g} x {what}"

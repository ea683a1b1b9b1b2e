"""How a named model is to be changed before it is used. Imports nothing slow."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

BASE_MODEL, CHAT_TEMPLATE = "pretrained_checkpoint.base_model", "pretrained_checkpoint.chat_template"


@dataclass(frozen=True)
class ModelOptions:
    """
    Attributes:
        base_model: takes the place of the one that a PEFT adapter names. Other models ignore it.
        chat_template: a file or a model, whose chat template replaces the model's own.
    """

    base_model: str | None = None
    chat_template: str | None = None

    @classmethod
    def of(cls, cfg: Mapping[str, Any]) -> "ModelOptions":
        """Those in a run's config."""
        section = cfg.get("pretrained_checkpoint") or {}
        return cls(section.get("base_model") or None, section.get("chat_template") or None)


NO_OPTIONS = ModelOptions()

"""Refuses chats for a model without a chat template, before its weights are loaded."""

from collections.abc import Iterable
from pathlib import Path

from nemo_aligner.chat.template import has_chat_template
from nemo_aligner.data.nlp.prompt_tokens import with_text
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer


def check_chat_template(model: str | Path, records: Iterable[tuple[str, dict]]) -> None:
    """Raise ConfigError, with the place, if one of these records is a chat and the model has no template.

    Args:
        model: an archive or a Hugging Face folder. If its tokenizer cannot be read on its own, nothing is checked.
    """
    first = next(((place, record) for place, record in records if "messages" in record), None)
    if first is None:
        return
    try:
        tokenizer = load_tokenizer(model)
    except ConfigError:
        return
    if not has_chat_template(tokenizer):
        try:
            with_text(first[1], tokenizer)
        except ConfigError as error:
            raise ConfigError(f"{first[0]}: {error}") from None

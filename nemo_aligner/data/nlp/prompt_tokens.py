"""From a prompt's text to its tokens, which begin as the model's own tokenizer begins a text."""

import functools
from typing import Any

import torch
from sentencepiece import SentencePieceProcessor
from transformers import PreTrainedTokenizerBase

from nemo_aligner.common.device import current_device
from nemo_aligner.data.chat.messages import tools_of
from nemo_aligner.data.chat.template import has_chat_template, template_of
from nemo_aligner.data.chat.tokens import decode, encode
from nemo_aligner.data.nlp.columns import columns_flag
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_forms import opening_token, rendered_twice
from nemo_aligner.data.nlp.prompt_records import RecordForm, check_raw_text
from nemo_aligner.data.nlp.template_columns import check_columns_are_passed
from nemo_aligner.errors import ConfigError

# A SentencePiece model does not say whether a text begins with its begin token. These vocabularies, identified by the
# tokens of "Hello world", are of models that expect it.
BEGUN_VOCABULARIES = {(15043, 3186): "Llama 2", (22557, 1526): "Mistral", (4521, 2134): "Gemma"}


def prompt_ids(text: str, tokenizer) -> list[int]:
    """Token ids of a prompt. The begin token is added if the prompt lacks it; an empty text has no tokens.

    Args:
        tokenizer: the policy's, in NeMo's wrapper, whose `text_to_ids` adds no begin token.
    """
    ids, begin_ids = encode(text, tokenizer), _begin_ids(tokenizer)
    has_begun = ids[: len(begin_ids)] == begin_ids
    return ids if has_begun or not ids else [*begin_ids, *ids]


def with_text(record: dict, tokenizer: Any) -> dict:
    """A record from `with_prompt`, with all that this model reads under `text`. Raises as `text_of_record` does.

    A question loses its `messages` if it is in the model's chat template already, or if it is from the column `prompt`
    and the model has no template.
    """
    if "messages" in record and is_whole_prompt(record, tokenizer):
        *before, last = record["messages"]
        check_raw_text(last["content"], before[0]["content"] if before else None, record.get("chat_template_kwargs"))
        _check_has_no_answer(last["content"], tokenizer)
        return with_known_text(record, last["content"])
    if "messages" not in record:
        _check_has_no_answer(record["text"], tokenizer)
    return with_known_text(record, text_of_record(record, tokenizer))


def check_own_template(record: dict, tokenizer: Any, form: RecordForm) -> None:
    """Raise ConfigError if a prompt's record has raw text in another model's chat template, unless `form` maps it."""
    token = None if "messages" in record or "text" in dict(form.columns) else opening_token(record["text"])
    if token is None or not has_chat_template(tokenizer) or template_of(tokenizer).writes(token):
        return
    columns = [name for name, value in user_columns(record).items() if name != "text" and value == record["text"]]
    fix = columns_flag(form.columns, text=columns[0] if columns else "text")
    if not columns:
        fix += " for a column text, or '{text: prompt.0.content}' for the only message of a chat under prompt"
    raise ConfigError(
        f"the prompt begins with {token}, so it is in another model's chat template; give the chat as a list of plain "
        f"messages, or to keep that markup, pass {fix}"
    )


def _check_has_no_answer(text: str, tokenizer: Any) -> None:
    """Raise ConfigError if a raw-text prompt is a whole chat in the model's template, which reading has not split."""
    if has_chat_template(tokenizer) and template_of(tokenizer).ends_with_answer(text):
        raise ConfigError(
            "the prompt ends with a finished turn in the model's chat template, so the model would read its answer; "
            "give the chat as a list of messages, or end it where the answer begins"
        )


def with_known_text(record: dict, text: str) -> dict:
    """`with_text`, given the `text` that it has found for this record before."""
    is_bare = "messages" in record and record["messages"][-1]["content"] == text
    return {"text": text, **{key: value for key, value in record.items() if not (is_bare and key == "messages")}}


def is_whole_prompt(record: dict, tokenizer: Any) -> bool:
    """Return whether the last message of a record's chat reaches the model as raw text; see `with_text`.

    Raises ConfigError if it is rendered already, but follows other turns, or is in another model's template.
    """
    *before, last = record["messages"]
    is_question = all(message["role"] == "system" for message in before)
    if not has_chat_template(tokenizer):
        return is_question and isinstance(record.get("prompt"), str) and record["prompt"] in last["content"]
    is_own = template_of(tokenizer).has_rendered(last["content"])
    if (is_own and not is_question) or (not is_own and opening_token(last["content"])):
        raise rendered_twice()
    return is_own


def text_of_record(record: dict, tokenizer) -> str:
    """The prompt of a record from `with_prompt`: its text, or that in which the model's chat template puts its chat.

    The latter goes up to the beginning of the model's answer. The template is also given the record's `tools` and
    `chat_template_kwargs`.

    Raises:
        ConfigError: if there is not a valid template, or it refuses the chat.
    """
    if "messages" not in record:
        return record["text"]
    if not has_chat_template(tokenizer):
        raise ConfigError(
            "the model's tokenizer has no chat template, and the prompts were read as questions or chats; give it one "
            "with --chat-template, or, to have a base model continue a column as it is, pass "
            "--columns '{text: prompt}' with that column's name "
            "(model.data.columns.text), or a text with it, such as 'Question: {question}\\nAnswer:'"
        )
    template = template_of(tokenizer)
    template.warn_of_dropped_text(record["messages"])
    text = template.render(record["messages"], tools_of(record), record.get("chat_template_kwargs"))
    check_columns_are_passed(record, template, text)
    return text


def begin_token_before(text: str, tokenizer: Any) -> str:
    """Return the name of the begin token that `prompt_ids` adds to this text; empty if it adds none."""
    ids = prompt_ids(text, tokenizer)
    return decode(ids[: len(ids) - len(encode(text, tokenizer))], tokenizer)


def beginning_in_words(tokenizer) -> str:
    """How prompts begin, for the log."""
    begin_ids = _begin_ids(tokenizer)
    if begin_ids:
        token = "".join(tokenizer.ids_to_tokens(begin_ids))
        return f"prompts begin with {token}, as the model's tokenizer begins a text; it is added where it is missing"
    if isinstance(getattr(tokenizer, "tokenizer", None), SentencePieceProcessor):
        return "prompts begin without a begin token: the model's SentencePiece tokenizer is not known to add one"
    return "prompts begin without a begin token, as the model's tokenizer adds none"


@functools.lru_cache(maxsize=8)
def _begin_ids(tokenizer) -> list[int]:
    own = getattr(tokenizer, "tokenizer", None)  # what NeMo's wrapper wraps
    if isinstance(own, PreTrainedTokenizerBase):
        ids = own("a").input_ids
        return ids[: ids.index(tokenizer.text_to_ids("a")[0])]
    if isinstance(own, SentencePieceProcessor) and tuple(own.encode("Hello world")) in BEGUN_VOCABULARIES:
        return [own.bos_id()]
    return []


def tokenize_batch(
    sentences: list[str], tokenizer, max_len: int, add_BOS: bool = False, add_EOS: bool = False
) -> tuple[torch.Tensor, torch.Tensor]:
    """Token ids [B, max_len], right-padded with `eos_id`, and lengths after truncation [B]; int64, on the device.

    BOS and EOS, if requested, are added before truncation to `max_len`.
    """
    rows = [
        [tokenizer.bos_id] * add_BOS + list(tokenizer.text_to_ids(sentence)) + [tokenizer.eos_id] * add_EOS
        for sentence in sentences
    ]
    rows = [row[:max_len] for row in rows]
    lengths = torch.tensor([len(row) for row in rows], dtype=torch.int64)
    tokens = torch.full((len(rows), max_len), tokenizer.eos_id, dtype=torch.int64)
    for row, ids in enumerate(rows):
        tokens[row, : len(ids)] = torch.tensor(ids, dtype=torch.int64)
    return tokens.to(current_device()), lengths.to(current_device())

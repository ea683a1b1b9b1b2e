"""Tries a run's or a job's rows with the model's chat template, before its weights are loaded."""

import json
import sys
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from nemo_aligner.common.flag_names import named
from nemo_aligner.common.log import warn_once
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.chat.call_formats import QWEN_XML
from nemo_aligner.data.chat.reasoning import Message
from nemo_aligner.data.chat.shared_prompt import SWITCH
from nemo_aligner.data.chat.template import has_chat_template, may_reason, template_of
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.data.nlp.chat_shapes import ChatShapes
from nemo_aligner.data.nlp.columns import columns_flag
from nemo_aligner.data.nlp.prompt_forms import opening_token
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.data.nlp.prompt_tokens import check_own_template, with_text
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.data.rollout import NO_TOKENS, Prompt
from nemo_aligner.errors import ConfigError, naming
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.generation.targets import Targets
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.run.call_warnings import warn_of_unmatched_types
from nemo_aligner.run.label_search import read_records
from nemo_aligner.run.label_warnings import check_label_lengths


def check_chat_template(model: str | Path, records: Iterable[tuple[str, dict]], form: RecordForm) -> None:
    """Raise ConfigError, with the row's location, if the model's chat template rejects a chat or is missing.

    Args:
        model: an archive or a Hugging Face folder. If its tokenizer cannot be read on its own, nothing is checked.
        records: pairs of a location and a prompt's record, from `PromptFile.to_render`.
    """
    records = iter(records)
    if (first := next(records, None)) is not None and (tokenizer := _tokenizer_of(model, form)) is not None:
        for place, record in chain([first], records):
            _prompt(place, record, tokenizer, form)


def warn_of_misreading(
    model: str | Path, paths: Sequence[str], form: RecordForm, labels: LabelSet | None, max_length: int
) -> None:
    """Warn if these files' prompts bypass the model's chat template; raise ConfigError if a label is too long."""
    raw = [path for path in paths if _has_raw_text(path, form)]
    if not (raw or labels) or (tokenizer := _tokenizer_of(model, form)) is None:
        return
    check_label_lengths(labels, tokenizer, max_length)
    if raw and has_chat_template(tokenizer):
        warn_once(
            f"{raw[0]}: the column 'text' is read as raw text, without the model's chat template, so the answer "
            f"directly continues it. To make it a user's message, pass {columns_flag(form.columns, messages='text')}; "
            f"{columns_flag(form.columns, text='text')} keeps the raw text without this warning"
        )


def warn_of_call_format(model: str | Path, paths: Sequence[str], form: RecordForm) -> None:
    """Warn if these files have reference tool calls that the model's format cannot express."""
    tokenizer = _tokenizer_of(model, form)
    if tokenizer is not None and has_chat_template(tokenizer) and template_of(tokenizer).call_format is QWEN_XML:
        warn_of_unmatched_types(paths, form)


def _has_raw_text(path: str, form: RecordForm) -> bool:
    """Return whether the file's first prompt is plain text from a column `text`, which bypasses the chat template.

    Returns False if the text is an already rendered chat, or if `--columns` maps `text` explicitly.
    """
    file = form.open(path)
    if "text" not in file.columns or "text" in dict(form.columns):
        return False
    records = (record for _, _, record in read_records(file, [0], form, with_prompt))
    return any("text" in record and not opening_token(record["text"]) for record in records)


def model_may_reason(model: str | Path, example: str, form: RecordForm) -> bool:
    """Return whether the model may reason before it answers, judged by its chat template and the `example` prompt.

    `model` is an archive or a Hugging Face folder. Returns True if its tokenizer cannot be read on its own.
    """
    return (tokenizer := _tokenizer_of(model, form)) is None or may_reason(tokenizer, example)


def check_targets(model: str | Path, paths: Sequence[str], data: Any) -> None:
    """Raise ConfigError, with the row's location, if the model's chat template rejects an SFT target in these files.

    The targets are the files' responses, or else the reference answers of their prompts. If the model's tokenizer
    cannot be read on its own, nothing is checked.

    Args:
        data: the section `model.data`.
    """
    form = RecordForm.of(data)
    if (tokenizer := _tokenizer_of(model, form)) is None:
        return
    targets = Targets(tokenizer)
    for path in paths:
        if data.data_impl == "rollouts":
            _check_responses(RolloutFile(path, form), GivenRollouts(targets, sys.maxsize), form)
            continue
        file = PromptFile(path, form)
        for row in file.check_answers():
            prompt, answer = _prompt(file.place(row), file[row], tokenizer, form), file.answer(row)
            with naming(file.place(row)):
                targets.of_answer(prompt, answer)


def _check_responses(file: RolloutFile, given: GivenRollouts, form: RecordForm) -> None:
    """Render a file's responses with the chat template, which raises ConfigError if it rejects one.

    Plain-text responses are tried only for a few rows that represent each structure of chat in the file. Every response
    with its own messages or reasoning is tried, since its tool calls and its reasoning must parse back.
    """
    shapes, transcripts = ChatShapes(), set()
    for row in range(len(file)):
        responses = file[row]["rollouts"]
        answers = (Message.parse({"role": "assistant", "content": each["response"]}) for each in responses)
        shapes.add(row, file[row], any(answer.has_reasoning for answer in answers))
        if any(each.keys() & {"messages", "reasoning_content", "parsed_response"} for each in responses):
            transcripts.add(row)
    rows = sorted({*shapes.rows, *transcripts})
    for row in counting(rows, "checking the responses with the chat template", len(rows)):
        prompt = _prompt(file.place(row), file[row], given.tokenizer, form)
        for number in range(len(prompt.record["rollouts"])):
            given.rollout(prompt, number)


def _tokenizer_of(model: str | Path, form: RecordForm) -> Any:
    """Return the model's tokenizer, or None if the tokenizer cannot be loaded without building the model.

    Raises ConfigError for `chat_template_kwargs` that the model's chat template does not use.
    """
    try:
        tokenizer = load_tokenizer(model)
    except ConfigError:
        return None
    for name in json.loads(form.chat_template_kwargs or "{}") if has_chat_template(tokenizer) else ():
        if not template_of(tokenizer).reads(name):
            fix = "give --plain-prompt instead" if name == SWITCH else "correct the name, or leave it out"
            raise ConfigError(
                f"{named('model.data.chat_template_kwargs')}: the model's chat template does not use {name}; {fix}"
            )
    return tokenizer


def _prompt(place: str, record: dict, tokenizer: Any, form: RecordForm) -> Prompt:
    with naming(place):
        check_own_template(record, tokenizer, form)
        return Prompt(NO_TOKENS, record=with_text(record, tokenizer))

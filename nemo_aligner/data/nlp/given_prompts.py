"""Prompts and responses that a Python program has: in lists and arrays, in tables of pandas, in data sets."""

from collections.abc import Iterable
from dataclasses import replace

from nemo_aligner.data.files.in_memory import listed, rows_of
from nemo_aligner.data.nlp.columns import names_in
from nemo_aligner.data.nlp.prompt_forms import has_prompt, lack_of_prompt
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS, RecordForm, with_prompt
from nemo_aligner.data.nlp.prompt_tokens import check_own_template, has_chat_template, with_text
from nemo_aligner.data.rollout import Rollout
from nemo_aligner.errors import ConfigError


def records_of(prompts: Iterable, tokenizer, form: RecordForm = AS_IT_IS) -> list[dict]:
    """A record for each prompt: all that came with it, and under `text` what the model is to continue.

    Args:
        prompts: questions, chats as lists of messages, or records as in a prompt file. A question goes through the
            model's chat template if it has one. It may be empty, for an environment that gives the task.
        tokenizer: the policy's, in NeMo's wrapper.
        form: its system prompt and template variables apply to all chats, its columns to records.

    Raises:
        TypeError: if these are no several prompts.
        ConfigError: for one that cannot be used, with its number.
    """
    given = listed(prompts, "prompts")
    records = []
    for number, prompt in enumerate(given, 1):
        try:
            records.append(_record(prompt, tokenizer, form))
        except ValueError as error:
            problem = str(error)
            is_unnamed = isinstance(prompt, dict) and "text" not in prompt and problem == lack_of_prompt(prompt)
            if is_unnamed:  # the way out of which is a setting otherwise
                problem = f"no prompt among the keys {names_in(prompt)}; call it question, or give that column alone"
            raise ConfigError(f"prompt {number} of {len(given)} cannot be used: {problem}") from None
    return records


def responses_of(responses: Iterable, num_prompts: int) -> list[str | Rollout]:
    """Return the responses, one text or rollout for each prompt.

    Raises:
        TypeError: if their number is another, or one is of another type.
    """
    items = list(rows_of(responses, "responses"))
    if len(items) != num_prompts:
        raise TypeError(f"{len(items)} responses for {num_prompts} prompts; give one per prompt")
    for number, item in enumerate(items, 1):
        if not isinstance(item, str | Rollout):
            raise TypeError(f"response {number} of {num_prompts} is {item!r:.40}, not a text")
    return sorted(items, key=str) if isinstance(responses, set | frozenset) else items


def _record(prompt, tokenizer, form: RecordForm) -> dict:
    of_chats = replace(form, columns=(), allow_empty_prompts=True)
    if isinstance(prompt, str):
        record: dict[str, object] = {"text": prompt}
        if has_chat_template(tokenizer):  # with the question, as rewards and environments get it from a file
            record = {"messages": [{"role": "user", "content": prompt}], "question": prompt}
        if form.system_prompt or form.chat_template_kwargs:
            record = with_prompt(record, of_chats)
    elif isinstance(prompt, list):
        record = with_prompt({"prompt": prompt}, of_chats)
    elif not isinstance(prompt, dict):
        raise ValueError(f"it is {prompt!r:.40}, not a question, a chat or a record")
    elif prompt.keys() == {"role", "content"}:
        raise ValueError("it is a single message; pass each chat as a list of messages inside the list of prompts")
    else:
        may_be_empty = has_prompt(prompt) or not prompt or "environment" in prompt
        record = with_prompt(prompt, replace(form, allow_empty_prompts=may_be_empty))
    check_own_template(record, tokenizer, form)
    return with_text(record, tokenizer)

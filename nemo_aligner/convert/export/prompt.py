"""`--with-prompt`: writes an export's chat template so that it adds the prompt of training, and checks that."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from nemo_aligner.chat.preamble import PREAMBLE_MARK, with_preamble
from nemo_aligner.chat.shared_prompt import ADDED_PROMPT, RAW_TEXT, SWITCH, TRAINED_PROMPT, SharedPrompt
from nemo_aligner.chat.template import QUESTION, has_chat_template, template_of
from nemo_aligner.convert.original_files import OriginalFiles, write_files
from nemo_aligner.data.nlp.prompt_tokens import begin_token_before, prompt_ids
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.log import log, note
from nemo_aligner.terminal import INDENT

FLAG = "--with-prompt"
REPLACES_SYSTEM = (
    'A client\'s system message replaces that of training, and many clients send "You are a helpful assistant." unasked'
)
# vLLM's reasoning parsers read the variable from the request, and do not see that a chat template fixes it.
VLLM_WITHOUT_THINKING = """--default-chat-template-kwargs '{"enable_thinking": false}'"""


def prompt_to_add(trained: DictConfig, is_asked: bool) -> SharedPrompt | None:
    """Return the prompt of training that an export's chat template is to add to each chat, or None for no addition.

    A model that was converted from an export made with `--with-prompt` keeps that prompt, even without the flag.

    Args:
        trained: the config of the exported archive, or that of the adapters which are merged into it.
        is_asked: whether `--with-prompt` is given.

    Raises:
        ConfigError: if it is given, and the archive has no record of its prompt.
    """
    saved = trained.get(ADDED_PROMPT) or (trained.get(TRAINED_PROMPT) if is_asked else None)
    if is_asked and saved is None:
        raise ConfigError(
            f"{FLAG}: the model has no record of its training prompt, which runs keep in their checkpoints and .nemo "
            "archives since version 0.11.0; give one of those, train an older run for one more step, or leave out "
            "the flag"
        )
    return SharedPrompt.from_saved(saved)


def fitted_to(prompt: SharedPrompt, tokenizer: Any) -> SharedPrompt:
    """Return a copy of the prompt that is adapted to the chat template of `tokenizer`, which is in NeMo's wrapper.

    `merges_system` is set if the template takes no system message, and `begin_token` is set to the BOS token, if any,
    that comes before the rendered chat.
    """
    if not has_chat_template(tokenizer):
        return prompt
    template = template_of(tokenizer)
    begin_token = begin_token_before(template.probe([QUESTION], add_generation_prompt=True), tokenizer)
    return replace(prompt, merges_system=not template.accepts_system, begin_token=begin_token)


def check_prompt(prompt: SharedPrompt, tokenizer: Any) -> None:
    """Raise ConfigError unless `prompt`, once built into the chat template, gives the same token ids as in training.

    The new template is rendered by transformers, as it is for the user of an export.

    Args:
        prompt: from `fitted_to` with this tokenizer, which is in NeMo's wrapper and has the plain template.
    """
    for name, detail in prompt.obstacles.items():
        other_fix = ", or make the text a message with --columns '{messages: NAME}'" * (name == RAW_TEXT)
        raise ConfigError(
            f"{FLAG}: the prompt of training has {name} ({detail}), which an export cannot add; leave out the flag "
            f"and have clients send the complete prompt{other_fix}"
        )
    if not has_chat_template(tokenizer):
        raise ConfigError(f"{FLAG}: the model has no chat template; leave out the flag")
    source = with_preamble(tokenizer.tokenizer.get_chat_template(), prompt)
    complete, variables = prompt.added_to([QUESTION], {})
    expected = prompt_ids(template_of(tokenizer).render(complete, options=variables), tokenizer)
    for messages in ([QUESTION], complete):
        try:
            text = tokenizer.tokenizer.apply_chat_template(
                messages, chat_template=source, tokenize=False, add_generation_prompt=True
            )
        except Exception as error:  # a template is a program, and can raise anything
            raise ConfigError(
                f"{FLAG}: the model's chat template fails with the prompt added ({one_line(str(error), 160)}); leave "
                "out the flag"
            ) from None
        if tokenizer.text_to_ids(text) != expected:
            raise ConfigError(
                f"{FLAG}: with this model's chat template, the export would not give the tokens of training; leave "
                "out the flag, and have clients send the complete prompt"
            )


def add_prompt(folder: Path, prompt: SharedPrompt, tokenizer: Any) -> None:
    """Rewrite every copy of the chat template in a folder so that it adds `prompt` to a client's chat.

    `prompt` comes from `fitted_to` with this tokenizer, which is in NeMo's wrapper and has the plain template. Raises
    ConfigError if the new template would not give the token ids of training.
    """
    check_prompt(prompt, tokenizer)
    files = OriginalFiles.in_folders(None, folder).with_templates(lambda source: with_preamble(source, prompt))
    write_files(folder, files.of_tokenizer)


def warn_of_removal(output: Path) -> None:
    """Warn if `output` holds an export whose chat template adds the prompt of training.

    Call it before that export is replaced by one without `--with-prompt`.
    """
    templates = OriginalFiles.in_folders(None, output if output.is_dir() else None)
    if any(PREAMBLE_MARK.encode() in content for content in templates.of_tokenizer.values()):
        log.warning(
            f"the export in {output} adds the prompt of training, but its replacement will not; to keep that, "
            f"repeat {FLAG}"
        )


def usage_in_words(prompt: SharedPrompt | None, is_added: bool) -> Iterator[str]:
    """Yield terminal lines that say which parts of the training prompt an export adds, or a client must send.

    `is_added` is whether the export's chat template adds `prompt`. If the prompt turns thinking off, the lines also
    name the flag that vLLM needs. Yields nothing if `prompt` is None, or if there is nothing to say.
    """
    if prompt is None:
        return
    if is_added:
        parts = ", ".join(prompt.parts()) or "nothing, as the training rows share no prompt"
        yield f"prompt     the export's chat template adds to a client's message: {parts}"
        yield from (f"{INDENT}the client still supplies {name} ({detail})" for name, detail in prompt.remarks.items())
        if prompt.parts():
            yield f"{INDENT}the template variable {SWITCH}=true turns the addition off"
        if prompt.has_own_system:
            yield f"caution    {REPLACES_SYSTEM[0].lower()}{REPLACES_SYSTEM[1:]}; turn that off in the client"
    elif needs := [*prompt.needs_in_words()]:
        yield "prompt     besides its own message, a client must send the prompt of training, which has"
        yield from (f"{INDENT}- {line}" for line in needs)
        if prompt.obstacles:
            yield f"{INDENT}{FLAG} cannot build this prompt into an export; the run's report shows how to send it"
        elif prompt.parts():
            yield f"{INDENT}an export with {FLAG} adds what all rows share, so that clients need not send it"
    if prompt.variables.get("enable_thinking") is False:
        yield "vLLM       with --reasoning-parser, also pass this flag, or replies can have no content:"
        yield INDENT + VLLM_WITHOUT_THINKING


def usage_in_brief(prompt: SharedPrompt | None, is_added: bool) -> Iterator[str]:
    """Yield one line for each thing that a client of the trained model could get wrong without noticing it."""
    if prompt is None:
        return
    if needs := [*prompt.remarks] if is_added else [*prompt.parts(), *prompt.obstacles, *prompt.remarks]:
        can_add = prompt.parts() and not (is_added or prompt.obstacles)
        advice = f", or export with {FLAG}" if can_add else ""
        yield f"prompt     as in training, a client must also send {', '.join(needs)}; see the report{advice}"
    if is_added and prompt.has_own_system:
        yield f"caution    {REPLACES_SYSTEM[0].lower()}{REPLACES_SYSTEM[1:]}; turn that off in the client"
    if prompt.variables.get("enable_thinking") is False:
        yield f"vLLM       with --reasoning-parser, replies can have no content unless you add {VLLM_WITHOUT_THINKING}"


def mention_usage(trained: DictConfig, is_asked: bool) -> None:
    """Log the prompt that an export's chat template adds, or else the prompt that a client must send.

    `trained` is the config of the exported archive or adapters, and `is_asked` is whether `--with-prompt` is given.
    """
    added = prompt_to_add(trained, is_asked)
    for line in usage_in_words(added or SharedPrompt.from_saved(trained.get(TRAINED_PROMPT)), added is not None):
        note(line)

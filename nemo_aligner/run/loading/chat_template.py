"""Implements `--chat-template`: reads a template from a file or a model, and writes it into a model's archive."""

import json
import tempfile
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from nemo_aligner.checkpoint.archive import CONFIG_FILE, ORIGINAL_FILES, opened
from nemo_aligner.checkpoint.archive_copy import copy_archive
from nemo_aligner.checkpoint.hf_weights.model_paths import has_tokenizer, is_archive, is_checkpoint, is_run
from nemo_aligner.common.log import log, note_once
from nemo_aligner.convert.export.nemo_to_hf import stored_tokenizer
from nemo_aligner.convert.export.tokenizer import template_setting
from nemo_aligner.convert.hf_source import folder_tokenizer, open_source
from nemo_aligner.convert.hub import local_tokenizer
from nemo_aligner.convert.original_files import OriginalFiles
from nemo_aligner.convert.peft_base import base_of, lone_template
from nemo_aligner.data.chat.end_of_turn import with_end_of_turn
from nemo_aligner.data.chat.preamble import split_preamble
from nemo_aligner.data.chat.template import QUESTION
from nemo_aligner.data.chat.tokens import model_end_ids
from nemo_aligner.errors import ConfigError, naming, one_line
from nemo_aligner.models.nlp.gpt.hf_tokenizer import FILES, MEMBER, load_tokenizer
from nemo_aligner.run.loading.options import ModelOptions
from nemo_aligner.run.loading.trained import beginning_of, model_of_run

Template = str | dict[str, str]  # several have names, such as "default" and "tool_use"
_FLAG = "--chat-template"


def tokenizer_of_model(path: Path, base_model: str | None = None) -> Any:
    """Load the transformers tokenizer of a model in any format. The model's weights need not be present.

    Raises:
        ConfigError: if the model has no tokenizer in the format of transformers.
    """
    path = model_of_run(path, quiet=True) if is_run(path) else path
    path = beginning_of(path) if is_checkpoint(path) else path
    if is_archive(path):
        with opened(path, only={CONFIG_FILE}) as archive:
            members = _members(archive.config())
        with opened(path, only={CONFIG_FILE, *members.values()}) as archive:
            return stored_tokenizer(archive, path)
    try:
        if path.is_file():
            return open_source(path).tokenizer()
        if has_tokenizer(path) or (base := base_of(path, base_model, needs_weights=False)) is None:
            return folder_tokenizer(path)
        tokenizer, template = folder_tokenizer(base.path), lone_template(path)
        tokenizer.chat_template = tokenizer.chat_template if template is None else _in_file(template)
        return tokenizer
    except ValueError as error:
        raise ConfigError(str(error)) from error


def starting_tokenizer(path: Path, options: ModelOptions) -> Any:
    """Load a model's transformers tokenizer, with its chat template replaced if the options name one.

    Raises ConfigError if the tokenizer or the template cannot be read, or the template does not render a user message.
    """
    tokenizer = tokenizer_of_model(path, options.base_model)
    if options.chat_template is not None:
        _set_template_(tokenizer, options.chat_template)
    return tokenizer


def read_template(given: str) -> Template:
    """Return the chat template in `given`: a Jinja file, a JSON file such as tokenizer_config.json, or a model.

    A prompt that `--with-prompt` has put before the template is removed, with a warning.

    Raises:
        ConfigError: with a one-line message, if `given` has no template.
    """
    with naming(_FLAG):
        try:
            path = local_tokenizer(given)
        except ConfigError as error:
            raise ConfigError(f"{error}. Give a Jinja file or a chat model; there are no named templates") from None
        if path.is_file() and path.suffix not in (".gguf", ".nemo"):
            template = _in_file(path)
        else:
            template = tokenizer_of_model(path).chat_template
        if not template:
            raise ConfigError(f"{given} has no chat template; give a Jinja file, or a chat model")
        template, prompt = split_preamble(template)
    if prompt is not None:
        note_once(f"{_FLAG}: only the plain template of {given} is used, without the prompt that --with-prompt added")
    return template


def _in_file(path: Path) -> Template | None:
    try:
        text = path.read_text(encoding="utf-8-sig")
        found = json.loads(text).get("chat_template") if path.suffix == ".json" else text
        return {each["name"]: each["template"] for each in found} if isinstance(found, list) else found
    except (OSError, ValueError, AttributeError, KeyError, TypeError) as error:
        raise ConfigError(f"{path} cannot be read as a template ({one_line(str(error), 120)})") from None


def _set_template_(tokenizer: Any, given: str) -> None:
    """Set a transformers tokenizer's chat template to the one in the file or model `given`. No token is added.

    Raises:
        ConfigError: if the template cannot be read, or does not render a user message.
    """
    tokenizer.chat_template = read_template(given)
    tools: list | None = [] if isinstance(tokenizer.chat_template, str) else None  # some loop over them without a check
    try:
        text = tokenizer.apply_chat_template([QUESTION], tools=tools, tokenize=False, add_generation_prompt=True)
    except Exception as error:  # a template is a program, and can raise anything
        problem = f"{given} fails with this model's tokenizer ({one_line(str(error), 200)})"
        raise ConfigError(f"{_FLAG}: {problem}; correct it, or remove tokens that the model lacks") from None
    if QUESTION["content"] not in text:
        raise ConfigError(
            f"{_FLAG}: {given} does not show a user's message; give a Jinja template that uses `messages`"
        )


def warn_of_new_end(archive: Path, token: int | None) -> None:
    """Warn if `token`, the end-of-turn token of a new chat template, is not an EOS token of the model in `archive`.

    This is for a model that is already converted, and whose embeddings therefore stay as they are.
    """
    tokenizer = load_tokenizer(archive)
    if token is not None and token not in model_end_ids(tokenizer):
        log.warning(
            f"this model does not yet stop at {tokenizer.ids_to_tokens([token])[0]}, which ends the template's turns. "
            "If it was never trained on that token, it will hardly learn to; start from the Hugging Face model then"
        )


def write_with_template(source: Path, target: Path, given: str) -> None:
    """Copy the `.nemo` archive `source` to `target`, with the chat template of the file or model `given`.

    The template's end-of-turn token becomes an EOS token of the copy.

    `target` is replaced once the copy is complete, and may be `source`.

    Raises:
        ConfigError: if the template cannot be read or rendered, or if the archive has no Hugging Face tokenizer.
    """
    replaced = _changed_members(source, starting_tokenizer(source, ModelOptions(chat_template=given)))
    copy_archive(source, target, replaced)


def _members(cfg: Any) -> dict[str, str]:
    """Return the names of the tokenizer's files in an archive, by their keys in the archive's config."""
    return {key: str(name).removeprefix(MEMBER) for key, name in (cfg.tokenizer.get("files") or {}).items()}


def _changed_members(source: Path, tokenizer: Any) -> dict[str, bytes]:
    with opened(source, only={CONFIG_FILE}) as archive:
        cfg = archive.config()
    names = _members(cfg)
    with opened(source, only=set(names.values())) as archive, tempfile.TemporaryDirectory() as folder:
        before = {key: archive.folder / name for key, name in names.items()}
        rewritten = sorted(names.keys() & {ORIGINAL_FILES, "tokenizer_config_json"})
        after = before | {key: Path(folder, key) for key in rewritten}
        settings = json.loads(before["tokenizer_config_json"].read_bytes())
        settings["chat_template"] = template_setting(tokenizer.chat_template)
        after["tokenizer_config_json"].write_text(json.dumps(settings, indent=2) + "\n")
        if ORIGINAL_FILES in names:
            original = OriginalFiles.unpack(before[ORIGINAL_FILES], map(before.__getitem__, FILES), archive.where)
            original.without_templates().pack(after[ORIGINAL_FILES], map(after.__getitem__, FILES))
        changed = {names[key]: after[key].read_bytes() for key in rewritten}
    stored: Any = OmegaConf.to_container(cfg)
    ids = {key: value for key, value in (stored.get("hf_config") or {}).items() if key.endswith("_token_id")}
    stored["hf_generation_config"] = with_end_of_turn(stored.get("hf_generation_config") or ids, tokenizer)
    stored["hf_original"] = {**(stored.get("hf_original") or {}), "has_other_template": True}
    return {CONFIG_FILE: OmegaConf.to_yaml(stored).encode(), **changed}

"""The stop strings of a run in the generation config of its export.

transformers raises an error for `stop_strings` unless `generate` is given the tokenizer, and vLLM does not read them.
So a string that cannot span two tokens is written as EOS token ids, which both understand.
"""

import json
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from transformers import AutoConfig, GenerationConfig

from nemo_aligner.generation.ends import ANY_START, END_OF_DOCUMENT
from nemo_aligner.literal_text import unprotected
from nemo_aligner.log import log
from nemo_aligner.models.nlp.gpt.hf_tokenizer import IDS_OF_STOP_STRINGS

_STRINGS_OF_RUN = "stop_strings_of_run"  # those of `stop_strings` that the model did not come with


def stop_strings_of(trained: DictConfig) -> list[str]:
    """Those of the run that wrote an archive with this model config, without the defaults."""
    given = OmegaConf.select(trained, "rs.sampling_params.end_strings") or ()
    return [unprotected(text) for text in given if text not in ("", END_OF_DOCUMENT, ANY_START)]


def add_stop_strings(folder: Path, trained: DictConfig, tokenizer: Any) -> None:
    """Have the model in a Hugging Face folder stop where its last run did; stop strings of earlier runs are removed.

    Args:
        trained: the model config of the archive that the run wrote.
        tokenizer: the folder's, from transformers.
    """
    strings, file = stop_strings_of(trained), folder / "generation_config.json"
    stored = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    has_outdated = "rs" in trained and stored.keys() & {IDS_OF_STOP_STRINGS, _STRINGS_OF_RUN}
    if not (strings or has_outdated):
        return
    if not file.exists():
        GenerationConfig.from_model_config(AutoConfig.from_pretrained(folder)).save_pretrained(folder)
    config = _with_stop_strings(json.loads(file.read_text(encoding="utf-8")), strings, tokenizer)
    file.write_text(f"{json.dumps(config, indent=2)}\n", encoding="utf-8")


def _with_stop_strings(config: dict[str, Any], strings: list[str], tokenizer: Any) -> dict[str, Any]:
    added = tokenizer.get_added_vocab()
    config.pop("_from_model_config", None)  # with it, transformers may prefer the values of config.json
    earlier_ids, earlier_strings = (set(config.pop(key, ())) for key in (IDS_OF_STOP_STRINGS, _STRINGS_OF_RUN))
    own_ids = [x for x in _as_list(config.get("eos_token_id", tokenizer.eos_token_id)) if x not in earlier_ids]
    own_strings = [text for text in _as_list(config.pop("stop_strings", None)) if text not in earlier_strings]
    characters = {text for text in strings if len(text) == 1 and text.isascii()}
    longer = [text for text in strings if text not in (*added, *characters, *own_strings)]
    ids = sorted(
        {*(added[text] for text in strings if text in added), *_tokens_with(characters, tokenizer)} - {*own_ids}
    )
    config["eos_token_id"] = [*own_ids, *ids]
    optional = {IDS_OF_STOP_STRINGS: ids, _STRINGS_OF_RUN: longer, "stop_strings": [*own_strings, *longer]}
    config |= {key: value for key, value in optional.items() if value}
    if longer:
        log.warning(
            f"the export has the stop strings {longer}: in transformers, call generate(..., tokenizer=tokenizer); in "
            "vLLM, pass them as stop"
        )
    return config


def _as_list(value: Any) -> list:
    return [] if value is None else [value] if isinstance(value, int | str) else list(value)


def _tokens_with(characters: set[str], tokenizer: Any) -> list[int]:
    """Each token is decoded after another, as some tokenizers drop a space at the start of a text."""
    if not characters:
        return []
    first = tokenizer.encode("a" if "a" not in characters else "b", add_special_tokens=False)[-1]
    start = len(tokenizer.decode([first], skip_special_tokens=True))
    texts = tokenizer.batch_decode([[first, token] for token in range(len(tokenizer))], skip_special_tokens=True)
    return [token for token, text in enumerate(texts) if not characters.isdisjoint(text[start:])]

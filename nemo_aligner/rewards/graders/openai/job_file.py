"""Finds the grader and the response format in a saved file. Imports nothing slow, as every command's flags need it."""

import importlib.util
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nemo_aligner.errors import ConfigError, one_line

MODEL_TYPES = ("score_model", "label_model")
_BINARY_TYPES = ("string_check", "label_model")
_TYPES = (*MODEL_TYPES, "string_check", "text_similarity", "python", "multi", "endpoint")
_SUFFIXES = (".json", ".yaml", ".yml", ".py")
# The settings of a job that affect its training, each with our nearest flag. Others only identify the job.
_FLAGS = {
    "n_epochs": "--epochs", "batch_size": "--batch-size", "learning_rate_multiplier": "--lr",
    "compute_multiplier": "-n", "eval_interval": "trainer.rs.val_check_interval", "seed": "--seed",
    "eval_samples": "model.rs.num_val_rollouts_per_prompt", "reasoning_effort": "--chat-template-kwargs",
    "tools": "--tools", "max_episode_steps": "--max-turns",
}  # fmt: skip


@dataclass(frozen=True)
class JobFile:
    """The contents of a file with a grader.

    Attributes:
        grader: its definition, without keys that are null.
        response_format: as saved beside the grader; None if there is none.
        unused: descriptions of the job's settings that have no effect here.
    """

    grader: Mapping[str, Any]
    response_format: object = None
    unused: tuple[str, ...] = ()

    @property
    def is_binary(self) -> bool:
        """Return whether the grader's type gives only 0 or 1."""
        return self.grader.get("type") in _BINARY_TYPES

    @property
    def calls_a_model(self) -> bool:
        """Whether the grader or one of its sub-graders sends responses to a language model."""
        return any(each.get("type") in MODEL_TYPES for each in _objects(self.grader))


def is_grader_file(target: str) -> bool:
    """Return whether a reward's `target` is the path of a grader file (.json, .yaml, .yml or .py).

    A name such as `rewards.json` is not one if no such file exists and it can mean the function `json` of a module.
    """
    if not target.lower().endswith(_SUFFIXES) or "://" in target:
        return False
    if Path(target).expanduser().is_file() or not re.fullmatch(r"\w+(\.\w+)+", target):
        return True
    module = target.partition(".")[0]
    return not (Path(f"{module}.py").exists() or Path(module).is_dir() or importlib.util.find_spec(module))


def read_job(path: str) -> JobFile:
    """Read a file that holds a grader, an object with the key `grader`, or a fine-tuning job.

    A Python file becomes the `source` of a Python grader.

    Raises:
        ConfigError: if the file cannot be read, or does not have exactly one grader.
    """
    if path.lower().endswith(".py"):
        source = _text(path)
        if not re.search(r"\bgrade\b", source):
            raise ConfigError(f"{path} has no function grade(sample, item); name your function, as in {path}:reward")
        return JobFile({"type": "python", "source": source})
    document = read_document(path)
    if isinstance(document, dict) and document.get("type") in _TYPES:
        return JobFile(_standard(document), document.get("response_format"))
    holders = [each for each in _objects(document) if isinstance(each.get("grader"), dict)]
    if len(holders) != 1:
        raise ConfigError(f"{path} {_lack_of_grader(document, len(holders))}")
    holder = holders[0]
    sections = [document, holder] if isinstance(document, dict) else [holder]
    response_format = holder.get("response_format") or sections[0].get("response_format")
    return JobFile(_standard(holder["grader"]), response_format, tuple(_unused(sections)))


def read_document(path: str) -> Any:
    """Return the value in a JSON or YAML file. Raises ConfigError if it has none."""
    import yaml

    text = _text(path)
    try:
        return json.loads(text) if path.lower().endswith(".json") else yaml.safe_load(text)
    except (ValueError, RecursionError, yaml.YAMLError) as error:
        kind = "JSON" if path.lower().endswith(".json") else "YAML, where a text that begins with {{ needs quotes"
        is_extra = isinstance(error, json.JSONDecodeError) and text.startswith(("```", "//", "/*", "#"), error.pos)
        remedy = "; remove the code fence or comment there" if is_extra else ""
        raise ConfigError(f"{path} is not valid {kind}: {one_line(str(error))}{remedy}") from None


def _text(path: str) -> str:
    try:
        content = Path(path).expanduser().read_bytes()
        return content.decode(json.detect_encoding(content))
    except FileNotFoundError:
        raise ConfigError(f"{path}: there is no such file; correct the path") from None
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"{path} cannot be read as UTF-8 text: {error}") from None


def _lack_of_grader(document: object, count: int) -> str:
    if count:
        return f"has {count} graders; save each in a file of its own"
    if isinstance(document, dict) and "method" in document:
        return "is a job without a grader; train on a supervised or preference file with --rollouts, without --reward"
    kind = document.get("type") if isinstance(document, dict) else None
    found = "" if kind is None else f" ({kind!r:.40} is not a type of grader)"
    return f'has no grader{found}; it needs a "type" among {", ".join(_TYPES[:-1])}, or a key "grader" that has one'


def _unused(sections: list[dict]) -> Iterator[str]:
    settings = {key: value for each in sections for key, value in each.items() if key in _FLAGS}
    for each in sections:
        settings |= each["hyperparameters"] if isinstance(each.get("hyperparameters"), dict) else {}
    for key, value in settings.items():
        if value not in (None, [], "auto"):
            shown = key if isinstance(value, (list, dict)) else f"{key}={value}"  # a tool's headers hold API keys
            yield f"{shown} (see {_FLAGS[key]})" if key in _FLAGS else shown


def _objects(value: object, depth: int = 8) -> Iterator[dict]:
    """Yield the dicts in a nested value, down to `depth` levels, since a YAML alias can make a dict contain itself."""
    if isinstance(value, dict):
        yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _objects(inner, depth - 1) if depth else ()


def _standard(grader: dict) -> dict:
    """Normalize a grader in place, and return it.

    Null values are removed at every level. Azure's form, which nests a grader's keys under the name of its type,
    is flattened.
    """
    for each in _objects(grader):
        if each.get("type") in _TYPES and isinstance(each.get(each["type"]), dict):
            each.update(each.pop(each["type"]))
        for key in [key for key, value in each.items() if value is None]:
            del each[key]
    return grader

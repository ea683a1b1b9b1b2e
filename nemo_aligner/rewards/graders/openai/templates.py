"""Parses and fills a grader's templates, such as `{{ item.answer }}` or `{{sample.output_tools[0].function.name}}`."""

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.graders.openai.cases import SAMPLE_KEYS, Case

_VARIABLE = re.compile(r"\{\{\s*([^\W\d]\w*)((?:[.\[][^{}\n]*?)?)\s*\}\}")
_STEP = re.compile(r"""\.([^.\[\]|]+)|\[\s*(-?\d+)\s*\]|\[\s*(?:"([^"]*)"|'([^']*)')\s*\]""")


class MissingVariable(LookupError):
    """A response or a dataset row lacks a variable that a template names.

    Attributes:
        namespace: "sample" for the response, and "item" for the row.
    """

    def __init__(self, message: str, namespace: str):
        super().__init__(message)
        self.namespace = namespace


class Variable(NamedTuple):
    """A variable as it is written, with its namespace, `item` or `sample`, and the keys and indices after that."""

    name: str
    namespace: str
    path: tuple[str | int, ...]

    def value_in(self, root: Mapping[str, Any]) -> Any:
        """Return the value at this template variable's path in `root`, a grader's `item` or `sample`.

        Raises MissingVariable if the path does not exist.
        """
        value: Any = root
        for step in self.path:
            is_index = isinstance(value, list) and re.fullmatch(r"-?\d+", str(step))
            if is_index and -len(value) <= int(step) < len(value):
                value = value[int(step)]
            elif isinstance(value, Mapping) and str(step) in value:
                value = value[str(step)]
            elif step == "output_json" and value is root:
                raise MissingVariable(f"the answer is not JSON, so there is no {self.name}", self.namespace)
            else:
                raise MissingVariable(f"there is no {self.name}", self.namespace)
        return value


class Template:
    """A text that is parsed once, so that the values that fill it are never searched for variables.

    Args:
        is_prose: it is a prompt, where a single word in double braces may be meant as text.

    Raises:
        ConfigError: for a variable that cannot exist.
    """

    def __init__(self, text: str, is_prose: bool = False):
        self._pieces: list[str | Variable] = []
        start = 0
        for found in _VARIABLE.finditer(text):
            if found[1] in Case._fields or found[2] or not is_prose:
                self._pieces += [text[start : found.start()], _variable(found[1], found[2])]
                start = found.end()
        self._pieces.append(text[start:])
        self.variables = [piece for piece in self._pieces if isinstance(piece, Variable)]

    def fill(self, case: Case) -> str:
        """Return the template's text with each `{{ variable }}` replaced by its value in `case`'s `sample` or `item`.

        Raises MissingVariable if a value is missing.
        """
        return "".join(
            piece if isinstance(piece, str) else as_text(piece.value_in(getattr(case, piece.namespace)))
            for piece in self._pieces
        )


def as_text(value: object) -> str:
    """Return a text as it is, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _variable(namespace: str, rest: str) -> Variable:
    name, steps = namespace + rest, list(_STEP.finditer(rest))
    if namespace not in Case._fields or "".join(step[0] for step in steps) != rest:
        raise ConfigError(f"{{{{{name}}}}} is not a variable; write {{{{item.COLUMN}}}} or {{{{sample.output_text}}}}")
    path = tuple(int(step[2]) if step[2] else step[step.lastindex or 1] for step in steps)
    if namespace == "sample" and path and path[0] not in SAMPLE_KEYS:
        raise ConfigError(f"{{{{{name}}}}} does not exist; sample has {', '.join(SAMPLE_KEYS)}")
    if path[:1] == ("output_text",) and namespace == "sample" and len(path) > 1:
        raise ConfigError(f"{{{{{name}}}}} does not exist, as output_text is a text; use sample.output_json")
    return Variable(name, namespace, path)

"""Decides whether a reward's `responses` include the reasoning: by the setting `sees`, or the function's `reward_sees`.

Without either, a fallback searches the function's source for reasoning tags.
"""

import ast
import functools
import inspect
import io
import re
import tokenize
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal

from nemo_aligner.rewards.find_function import GRADERS, Source, files_of, files_of_pickle, reach_of_pickle

# With "full", `TagChoice` chooses between the next two.
Sees = Literal["auto", "answer", "full", "full_with_tag", "full_without_tag"]
UNDECIDED = ("auto", None)
# The values of a function's `reward_sees`, and their views. A declaration ends all trials, so "full" includes the tag.
_DECLARED: dict[str, Sees] = {
    "answer": "answer",
    "full": "full_with_tag",
    "full_with_tag": "full_with_tag",
    "full_without_tag": "full_without_tag",
}

_TAG = re.compile(rb"</?think\b|\bthink\\?>|\bTHINK\\*\]")


def mentions_tag(source: Source, function: Callable, constants: dict) -> bool:
    """Return whether a function's constant arguments or its source, without comments and docstrings, have a tag."""
    is_built_in = inspect.isclass(function) and function.__module__.startswith(GRADERS)
    texts = [ascii(constants).encode(), *(() if is_built_in else _texts_of(source, function))]
    found = [text for text in texts if _has_tag(text.read_bytes() if isinstance(text, Path) else text)]
    return any(isinstance(text, bytes) or _has_tag(_without_comments(text)) for text in found)


def declared_view(source: Source, function: object) -> Sees | None:
    """Return which part of a response a reward function asks for in its attribute `reward_sees`; None without one.

    The part is the answer alone, or the reasoning too, with or without its opening tag.

    Raises:
        ConfigError: if the value is not one that --reward-sees takes.
    """
    value = getattr(function, "reward_sees", None)
    if value is None:
        return declared_view(source, function.func) if isinstance(function, functools.partial) else None
    if not isinstance(value, str) or value not in _DECLARED:
        raise source.error(f"its reward_sees is {value!r}", f"set it to one of {', '.join(map(repr, _DECLARED))}")
    return _DECLARED[value]


def chosen_view(setting: Sees, declared: Sees | None) -> Sees:
    """Return which part of a response a reward function gets: the answer alone, or the reasoning too.

    The user's `setting` (--reward-sees) wins over the value that the function has `declared`, unless the setting is
    automatic, or is "full" and the declaration only adds whether the opening reasoning tag is included.
    """
    is_open = setting in UNDECIDED or (setting == "full" and declared != "answer")
    return declared if declared and is_open else setting


def _has_tag(text: bytes) -> bool:
    """Return whether the source mentions a reasoning tag."""
    # Searching for the word is much faster than the pattern, and rules out most files of a large package.
    return b"think" in text.lower() and _TAG.search(text) is not None


def _texts_of(source: Source, function: Callable) -> Iterator[bytes | Path]:
    """Yield the source files to search for `<think>` tags: a reward function's, and those of functions it imports.

    The strings of a pickled function, and the `repr` of a partial function, are yielded as bytes.
    """
    inner = inspect.unwrap(function)
    if isinstance(inner, functools.partial):
        yield repr(inner).encode()
        yield from _texts_of(source, inner.func)
        return
    variables = getattr(inner, "__globals__", {})
    imported = [x for x in variables.values() if inspect.isfunction(x) and not x.__module__.startswith("nemo_aligner.")]
    files = {*files_of(source, inner if inspect.isroutine(inner) or inspect.isclass(inner) else type(inner))}
    if source.content is not None:  # it has the calling program's own code, whose file may have much else
        yield "\0".join(reach_of_pickle(source).texts).encode(errors="replace")
        imported = [each for each in imported if each.__module__ != "__main__"]
        own_file = {Path(variables.get("__file__") or "")}
        files = set() if inner.__module__ == "__main__" else files | own_file
        files.update(files_of_pickle(source))
    yield from filter(Path.is_file, files | {Path(each.__code__.co_filename) for each in imported})


def _without_comments(file: Path) -> bytes:
    """Return a file's source without comments and docstrings or other bare constants.

    A file that does not parse is returned whole.
    """
    try:
        with tokenize.open(file) as text:
            code = text.read()
        nodes, lines = ast.walk(ast.parse(code)), code.split("\n")
        for token in tokenize.generate_tokens(io.StringIO(code).readline):
            if token.type == tokenize.COMMENT:
                lines[token.start[0] - 1] = lines[token.start[0] - 1][: token.start[1]]
    except (SyntaxError, ValueError, tokenize.TokenError):  # a module of its package that is never imported
        return file.read_bytes()
    encoded = [bytearray(line.encode()) for line in lines]  # the parser's columns count bytes
    for node in nodes:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            for number in range(node.lineno, (node.end_lineno or node.lineno) + 1):
                line = encoded[number - 1]
                start = node.col_offset if number == node.lineno else 0
                end = node.end_col_offset if number == node.end_lineno else None
                line[start:end] = b" " * len(line[start:end])
    return b"\n".join(encoded)

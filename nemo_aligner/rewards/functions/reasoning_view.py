"""Decides whether a reward's `responses` include the reasoning: by the setting `sees`, or the function's `reward_sees`.

Without either, a function gets the answer. A search of its source can only lead to an error, and never chooses.
"""

import ast
import functools
import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, get_args

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.find_function import GRADERS, Source, files_of, files_of_pickle, reach_of_pickle

View = Literal["answer", "full_with_tag", "full_without_tag"]
Sees = Literal["auto", "answer", "full", "full_with_tag", "full_without_tag"]
UNDECIDED = ("auto", None)
DECLARATIONS = get_args(Sees)[1:]

_LIBRARY = Path(__file__).resolve().parents[2]
_TAG = re.compile(r"</?think\b|\bthink\\?>|\bTHINK\\*\]")


def declared_view(source: Source, function: object) -> View | None:
    """Return which part of a response a reward function asks for in its attribute `reward_sees`; None without one.

    Raises:
        ConfigError: if the value is not one that --reward-sees takes.
    """
    value = getattr(function, "reward_sees", None)
    if value is None:
        return declared_view(source, function.func) if isinstance(function, functools.partial) else None
    if not isinstance(value, str) or value not in DECLARATIONS:
        raise source.error(f"its reward_sees is {value!r}", f"set it to one of {', '.join(map(repr, DECLARATIONS))}")
    return chosen_view(value, None)  # type: ignore[arg-type]


def chosen_view(setting: Sees, declared: View | None) -> View | None:
    """Return the part of a response that a reward function gets; None if neither argument says so.

    The `setting` wins over what the function has `declared`, but "full" leaves the opening tag to that declaration.
    """
    if setting == "auto":
        return declared
    if setting == "full":
        return "full_without_tag" if declared == "full_without_tag" else "full_with_tag"
    return setting


def resumed_view(setting: Sees, recorded: Sees | None) -> Sees:
    """Return the `setting` of a resumed run or job, with its `recorded` view in place of what is left open."""
    is_open = setting == "auto" or (setting == "full" and recorded != "answer")
    return recorded if recorded and is_open else setting


def mentions_tag(source: Source, function: Callable, constants: dict) -> bool:
    """Return whether a function's constant arguments, or a string in its source, have a reasoning tag."""
    is_built_in = inspect.isclass(function) and function.__module__.startswith(GRADERS)
    return any(map(_TAG.search, [ascii(constants), *(() if is_built_in else _strings_of(source, function))]))


def lack_of_declaration(source: Source, name: str | None) -> ConfigError:
    """Return the error for a reward that mentions a reasoning tag, but does not say whether it gets the reasoning.

    `name` is that of the function or class; None for a built-in grader, which takes only the flag.
    """
    form = "--reward-sees {}" if name is None else f'{name}.reward_sees = "{{}}"'
    meanings = {
        "answer": "only the answer, as an accuracy reward needs",
        "full": "the reasoning and the answer, with the opening tag even if the prompt wrote it",
        "full_without_tag": "exactly what TRL gives: the same without an opening tag that the prompt wrote",
    }
    lines = [f"  {form.format(view)}  # {meaning}" for view, meaning in meanings.items()]
    how = "give one of these" if name is None else "put one of these lines after it, or give the value as --reward-sees"
    problem = (
        f"the reward {name or source.target} does not declare what it sees, and its source mentions a reasoning tag"
    )
    return ConfigError("\n".join([f"{problem}; {how}:", *lines]))


def _strings_of(source: Source, function: Callable) -> Iterator[str]:
    """Yield the strings in a reward function's files and in those of the functions that it imports."""
    inner = inspect.unwrap(function)
    if isinstance(inner, functools.partial):
        yield repr(inner)
        yield from _strings_of(source, inner.func)
        return
    variables = getattr(inner, "__globals__", {})
    imported = [x for x in variables.values() if inspect.isfunction(x) and not x.__module__.startswith("nemo_aligner.")]
    files = {*files_of(source, inner if inspect.isroutine(inner) or inspect.isclass(inner) else type(inner))}
    if source.content is not None:  # it has the calling program's own code, whose file may have much else
        yield from reach_of_pickle(source).texts
        imported = [each for each in imported if each.__module__ != "__main__"]
        own_file = {Path(variables.get("__file__") or "")}
        files = set() if inner.__module__ == "__main__" else files | own_file
        files.update(files_of_pickle(source))
    for file in filter(Path.is_file, files | {Path(each.__code__.co_filename) for each in imported}):
        if not file.is_relative_to(_LIBRARY):  # which is among the user's modules in a clone
            yield from _strings_in(file.read_bytes())


def _strings_in(code: bytes) -> list[str]:
    """Return the string literals of Python code, apart from docstrings. Code that does not parse is returned whole."""
    if b"think" not in code.lower():  # much faster than parsing, and rules out most files of a large package
        return []
    try:
        nodes = list(ast.walk(ast.parse(code)))
    except (SyntaxError, ValueError):  # a module of its package that is never imported
        return [code.decode(errors="replace")]
    bare = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in bare]

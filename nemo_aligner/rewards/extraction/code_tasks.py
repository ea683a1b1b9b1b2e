"""Completes a solution and its tests with the code that HumanEval and MBPP keep in the prompt or in other columns."""

import ast
import builtins
import re
from collections.abc import Mapping, Sequence
from itertools import takewhile

from nemo_aligner.data.chat.python_text import parse_python
from nemo_aligner.data.nlp.columns import parsed
from nemo_aligner.rewards.extraction.fences import code_blocks

FUTURE_IMPORT = re.compile(r"^from __future__ import .*$", re.MULTILINE)  # only valid at the start of a module
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom, ast.Assign)
_IMPORT = re.compile(r"^(?:from \S+ )?import (?:\([^()]*\)|.+)", re.MULTILINE)
_INDENTED = re.compile(r"[\r\n]*[ \t]+\S")
_FENCE = re.compile(r"```[\w+.-]*[ \t]*(?:\r?\n|\Z)")
_TOP_LEVEL = re.compile(r"^(?=[^\s#])", re.MULTILINE)


def statements(code: str) -> list[ast.stmt]:
    """Return the top-level statements of Python code, or an empty list if the code does not parse."""
    try:
        return parse_python(code).body
    except (SyntaxError, ValueError, MemoryError, RecursionError):
        return []


def defined_names(code: str) -> set[str]:
    return {statement.name for statement in statements(code) if hasattr(statement, "name")}


def prompt_code(question: str, entry_point: str | None) -> str:
    """Return the starter code in a coding prompt that defines the function `entry_point`; "" if there is none.

    The starter code is one of the prompt's code blocks, or else the whole prompt.
    """
    candidates = [question, *(block.code for block in code_blocks(question, is_finished=True)[0])]
    return next((code for code in reversed(candidates) if entry_point in defined_names(code)), "")


def continued(stub: str, response: str) -> str | None:
    """Return the prompt's code `stub` completed with the response as the body of its function.

    Definitions that directly follow the function are kept, and the rest is dropped. Returns None if the response is not
    such a continuation.
    """
    if not stub or not _INDENTED.match(response):
        return None
    stub = stub.rstrip() + "\n"
    # A base model goes on after the function, with calls or with text that is cut off.
    found = statements(stub + response) or statements(stub + _TOP_LEVEL.split(response, maxsplit=1)[0])
    own = [each for each in found if each.lineno > stub.count("\n")]
    kept = found[: len(found) - len(own)] + list(takewhile(lambda each: isinstance(each, DEFINITIONS), own))
    return "\n".join((stub + response).split("\n")[: kept[-1].end_lineno]) if kept else None


def in_open_block(question: str, response: str) -> str | None:
    """Return the Python code of a Markdown code block that the prompt opens and the response closes.

    Returns None if there is no such block, or if its code does not parse.
    """
    before, fences = _FENCE.split(question), _FENCE.findall(response)
    if len(before) % 2 or len(fences) % 2 == 0 or fences[0].strip() != "```":
        return None
    own = _FENCE.split(response)[0]
    if not own.strip() or own.strip().isidentifier():  # such as "Sure", before a block of the response's own
        return None
    return next((code for code in (before[-1] + own, own) if statements(code)), None)


def with_asserts(tests: str) -> str:
    """Return the tests with `assert` put before every statement that is only a comparison, such as `f(2) == 4`.

    A comparison that may only be meant to raise an exception, within `try` or `with raises(...)`, stays as it is.
    """
    lines = tests.encode(errors="replace").splitlines(keepends=True)  # ast counts bytes
    nodes = [node for each in statements(tests) for node in ast.walk(each)]
    probes = {inner for node in nodes for each in _expected_to_raise(node) for inner in ast.walk(each)}
    checks = (node for node in nodes if isinstance(node, ast.Expr) and node not in probes)
    places = [(check.lineno - 1, check.col_offset) for check in checks if _is_comparison(check.value)]
    for row, column in sorted(places, reverse=True):
        lines[row] = lines[row][:column] + b"assert " + lines[row][column:]
    return b"".join(lines).decode() if places else tests


def _expected_to_raise(node: ast.AST) -> list[ast.stmt]:
    """Return the body of a `try` with an `except`, or of a `with` such as `pytest.raises`; otherwise an empty list."""
    if isinstance(node, ast.With) and any("raises" in ast.unparse(item).lower() for item in node.items):
        return node.body
    return node.body if isinstance(node, ast.Try) and node.handlers else []


def _is_comparison(node: ast.expr) -> bool:
    if isinstance(node, ast.BoolOp):  # but not `x == 4 or fail()`
        return all(map(_is_comparison, node.values))
    return isinstance(node, ast.Compare) or (isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not))


def with_helpers(code: str, stub: str, entry_point: str | None) -> str:
    """Return `code` with the imports and helper definitions of the prompt's code `stub` prepended.

    Tests get their own copy of the helpers, which a solution cannot redefine.
    """
    helpers = []
    for each in statements(stub):
        if isinstance(each, ast.FunctionDef) and each.name == entry_point:
            helpers += [ast.unparse(line) for line in each.body if isinstance(line, (ast.Import, ast.ImportFrom))]
        elif isinstance(each, DEFINITIONS):
            helpers.append(ast.unparse(each))
    return "\n".join([*helpers, FUTURE_IMPORT.sub("", code)]) if helpers else code


def with_earlier_names(code: str, earlier_blocks: Sequence[str]) -> str:
    """Return `code` after the imports and assignments of earlier code blocks whose names it uses.

    Such a statement may belong to an example or to an abandoned attempt, so an error in it is ignored.
    """
    own = statements(code)
    used, bound, taken = _used_names(own), _bound_names(own), list[str]()
    earlier = [each for block in earlier_blocks for each in statements(block)]
    for statement in reversed([x for each in earlier for x in (_imports_in(each) or [each])]):
        names, lines = _bound_names([statement]), []
        if isinstance(statement, ast.ImportFrom) and "*" in names and statement.module:
            # Name by name, since math's pow would otherwise replace the builtin.
            lines = [f"from {statement.module} import {name}" for name in sorted(used - bound)]
        elif isinstance(statement, (ast.Import, ast.ImportFrom)) and names & used:
            lines = [ast.unparse(statement)]
        elif isinstance(statement, (ast.Assign, ast.AnnAssign)) and names & (used - bound) and "*" not in bound:
            lines, used = [ast.unparse(statement)], used | _used_names([statement])
        taken[:0] = [f"try:\n    {line}\nexcept Exception:\n    pass" for line in lines]
    return "\n".join([*taken, FUTURE_IMPORT.sub("", code)]) if taken else code


def imported_modules(code: str) -> set[str]:
    """Return the top-level modules that Python code imports anywhere."""
    return _modules_of([node for each in statements(code) for node in ast.walk(each)])


def required_modules(code: str) -> set[str]:
    """Return the top-level modules that Python code imports unconditionally, at its own top level."""
    return _modules_of(statements(code))


def _modules_of(nodes: Sequence[ast.AST]) -> set[str]:
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module and not node.level]
    return {name.partition(".")[0] for name in names}


def _imports_in(statement: ast.stmt) -> list[ast.stmt]:
    """Return the imports within a `try` statement, fallbacks first so that they do not win; none for others."""
    nodes = ast.walk(statement) if isinstance(statement, ast.Try) else ()
    return [node for node in reversed([*nodes]) if isinstance(node, (ast.Import, ast.ImportFrom))]


def _bound_names(code: Sequence[ast.AST]) -> set[str]:
    names = set()
    for node in (node for each in code for node in ast.walk(each)):
        if isinstance(node, ast.alias):
            names.add((node.asname or node.name).partition(".")[0])
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            names.add(node.id)
        else:  # functions, classes, arguments and caught exceptions
            names.add(getattr(node, "name", None) or (node.arg if isinstance(node, ast.arg) else ""))
    return names


def _used_names(code: Sequence[ast.stmt]) -> set[str]:
    """Return the names in these statements, apart from those of Python's builtins."""
    return {node.id for each in code for node in ast.walk(each) if isinstance(node, ast.Name)} - {*dir(builtins)}


def preamble(record: Mapping, question: str) -> str:
    """Return the code that a row keeps under `prompt` beside its question, as LeetCodeDataset does; "" if none."""
    code = record.get("prompt")
    is_apart = isinstance(code, str) and code.strip() not in question
    return str(code) if is_apart and required_modules(str(code)) else ""


def with_row_imports(code: str, record: Mapping, question: str) -> str:
    """Return a solution after the imports that it needs from its question, its starter code and its tests' setup."""
    provided = "\n".join([question, str(record.get("starter_code") or ""), with_setup("", record)])
    found = [statement for text in _IMPORT.findall(provided) for statement in statements(text)]
    imports = [ast.unparse(statement) for statement in found if _modules_of([statement]) - {"solution"}]
    return with_earlier_names(code, imports)


def with_setup(tests: str, record: Mapping) -> str:
    """Return the tests with the record's MBPP columns `test_imports` and `test_setup_code` prepended."""
    imports = parsed(record.get("test_imports")) or []
    lines = [imports] if isinstance(imports, str) else imports
    return "\n".join([*lines, record.get("test_setup_code") or "", tests])


def with_expected_name(code: str, tests: str, question: str) -> str:
    """Return a solution's `code` with an alias that gives its last function the name that the tests call.

    The alias is added only if the tests call exactly one undefined name and the prompt does not state that name, as in
    MBPP. Otherwise the code is returned unchanged.
    """
    calls = (node.func for each in statements(tests) for node in ast.walk(each) if isinstance(node, ast.Call))
    missing = {call.id for call in calls if isinstance(call, ast.Name)} - {*dir(builtins), *defined_names(code)}
    functions = [each.name for each in statements(code) if isinstance(each, ast.FunctionDef)]
    if len(missing) != 1 or not functions or re.search(rf"\b{min(missing)}[(`]", question):
        return code
    return f"{code}\nglobals().setdefault({min(missing)!r}, {functions[-1]})"

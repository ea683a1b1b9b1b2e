"""The formula of a multi grader. Python's parser reads it, and only arithmetic is ever computed."""

import ast
import math
import operator
import re
from collections.abc import Callable, Mapping

from nemo_aligner.errors import ConfigError

_Term = Callable[[Mapping[str, float]], float]
_OPERATORS: dict[type, Callable[..., float]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv, ast.Pow: math.pow,
    ast.USub: operator.neg, ast.UAdd: operator.pos,
}  # fmt: skip
_FUNCTIONS: dict[str, Callable[..., float]] = {
    "min": lambda *values: min(values), "max": lambda *values: max(values), "abs": abs, "floor": math.floor,
    "ceil": math.ceil, "exp": math.exp, "sqrt": math.sqrt, "log": math.log,
}  # fmt: skip
_ALLOWED = f"use numbers, the parts' names, + - * / ^, parentheses and {', '.join(_FUNCTIONS)}"


class Formula:
    """The parsed formula `calculate_output` of a multi grader. Calling it with the parts' scores computes the total.

    Args:
        names: for each name that the formula may use, the key of its score.

    Raises:
        ConfigError: if the text is no such formula, or fails for all scores.
    """

    def __init__(self, text: str, names: Mapping[str, str]):
        self._text, self._keys = text, dict[str, str]()
        # A part may be called "pass" or "exact-match", which Python would not read as one name.
        pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))

        def placeholder(found: re.Match[str]) -> str:
            self._keys[name := f"_{len(self._keys)}"] = names[found[0]]
            return name

        source = re.sub(rf"(?<![\w.])(?:{pattern})(?![\w.]|\s*\()", placeholder, " ".join(text.split()))
        try:
            self._term = self._compiled(ast.parse(source.replace("^", "**"), mode="eval").body, [*names])
        except (SyntaxError, RecursionError, OverflowError):
            raise self._error(f"cannot be read; {_ALLOWED}") from None
        self._check_can_succeed(sorted({*names.values()}))

    def __call__(self, scores: Mapping[str, float]) -> float:
        """Return the formula's value. Raises ArithmeticError if that is not a finite number."""
        try:
            value = float(self._term(scores))
        except (ValueError, TypeError) as error:
            raise ArithmeticError(str(error)) from None
        if not math.isfinite(value):
            raise ArithmeticError(f"the result is {value}")
        return value

    def _compiled(self, node: ast.expr, names: list[str]) -> _Term:
        match node:
            case ast.Constant(value=int() | float() as value) if not isinstance(value, bool):
                number = float(value)
                return lambda scores: number
            case ast.Name(id=name) if name in self._keys:
                return operator.itemgetter(self._keys[name])
            case ast.Name(id=name):
                raise self._error(f"uses {name}, but the parts are called {', '.join(names)}")
            case ast.BinOp(left, op, right) if type(op) in _OPERATORS:
                function, operands = _OPERATORS[type(op)], [left, right]
            case ast.UnaryOp(op, operand) if type(op) in _OPERATORS:
                function, operands = _OPERATORS[type(op)], [operand]
            case ast.Call(ast.Name(id=name), operands, []) if name in _FUNCTIONS:
                function = _FUNCTIONS[name]
            case _:
                raise self._error(f"is more than arithmetic; {_ALLOWED}")
        terms = [self._compiled(operand, names) for operand in operands]
        return lambda scores: function(*(term(scores) for term in terms))

    def _check_can_succeed(self, keys: list[str]) -> None:
        rising = [(1 + index) / len(keys) for index in range(len(keys))]
        for values in (rising, rising[::-1], *([value] * len(keys) for value in (0.0, 0.5, 1.0, 10.0))):
            try:
                self(dict(zip(keys, values, strict=True)))
                return
            except ArithmeticError as error:
                problem = str(error)
        raise self._error(f"fails for all scores that were tried ({problem}); correct it")

    def _error(self, problem: str) -> ConfigError:
        return ConfigError(f"grader.calculate_output={self._text!r:.200} {problem}")

"""Turns Python functions and methods into tools: a JSON schema for the model, and a call with validated arguments.

Imports neither torch nor NeMo, like all code that runs in the environment workers.
"""

import functools
import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic.errors import PydanticSchemaGenerationError, PydanticUserError

from nemo_aligner.common.annotations import hint_of, signature_of
from nemo_aligner.rewards.find_function import Source

NOT_TOOLS = ("reset", "get_reward")
# The heading of a Google-style docstring's section on parameters, and one entry of that section.
_OF_PARAMETERS = re.compile(r"(?:Args|Arguments|Parameters):\s*")
_PARAMETER = re.compile(r"^(\s*)\**(\w+)\s*(?:\([^)]*\))?:\s*(.*)$")


@dataclass(frozen=True)
class Tool:
    """A tool that the model can call: its schema, and the function that runs it.

    Attributes:
        schema: the tool's JSON schema, in the format that chat templates take.
        run: takes the arguments that the model wrote; returns the result, or a coroutine.
    """

    schema: dict
    run: Callable[[dict[str, Any]], Any]

    @property
    def name(self) -> str:
        return self.schema["function"]["name"]


def function_tool(source: Source, function: Any, name: str | None = None) -> Tool:
    """Build a `Tool` from a function or bound method, with a schema made from its signature and docstring.

    Raises:
        ConfigError: if `function` cannot be a tool. The message is one line with the key, its value and the fix.
    """
    if inspect.isclass(function) or not callable(function):
        raise source.error("is not a function", "give a class as --environment (the setting `target`)")
    name = name or getattr(function, "__name__", None)
    if name is None:
        raise source.error(f"is a {type(function).__name__} without a name", "write a function that calls it")
    docstring = inspect.getdoc(function) or ""
    if not docstring.strip():
        raise source.error(f"{name} has no docstring", "add one that tells the model what it does")
    about, descriptions = _read_docstring(docstring)
    properties, required, adapters, definitions = {}, [], {}, dict[str, dict]()
    for parameter in signature_of(function).parameters.values():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        schema, adapters[parameter.name] = _parameter_type(source, function, parameter, definitions)
        definitions |= schema.pop("$defs", {})
        properties[parameter.name] = {**schema, **descriptions.get(parameter.name, {})}
        if parameter.default is parameter.empty:
            required.append(parameter.name)
    parameters = {"type": "object", "properties": properties, **({"required": required} if required else {})}
    parameters |= {"$defs": definitions} if definitions else {}  # a $ref is resolved from the root of `parameters`
    schema = {"type": "function", "function": {"name": name, "description": about, "parameters": parameters}}
    return Tool(schema, functools.partial(_run, function, adapters))


def public_methods(kind: type) -> dict[str, bool]:
    """Return the names of a class's methods that could be tools, each mapped to whether it has a docstring.

    The methods of base classes come first.
    """
    names = dict.fromkeys(name for each in reversed(kind.__mro__[:-1]) for name in vars(each))
    return {
        name: bool((method.__doc__ or "").strip())
        for name in names
        if not name.startswith("_") and name not in NOT_TOOLS
        if callable(method := getattr(kind, name, None)) and not inspect.isclass(method)
        if hasattr(inspect.getattr_static(kind, name), "__get__")  # not a built-in stored as an attribute
    }


def warm_up() -> None:
    """Have pydantic import what it imports lazily, so that forked workers do not each pay for it."""
    _adapter(list[str]).json_schema()


def _run(function: Callable, adapters: dict[str, TypeAdapter], given: dict[str, Any]) -> Any:
    """Call `function` with the arguments converted to their annotated types: a date, for example, arrives as text."""
    arguments = dict(given)
    for name in [name for name in given if name in adapters]:
        try:
            value = adapters[name].validate_python(given[name])
        except ValidationError as error:
            wrong = [(".".join(map(str, (name, *each["loc"]))), each["msg"]) for each in error.errors()]
            raise ValueError("; ".join(f"{place}: {problem}" for place, problem in wrong)) from None
        if not (isinstance(value, float) and isinstance(given[name], int)):  # 2 stays 2, as in Python
            arguments[name] = value
    return function(**arguments)


def _parameter_type(
    source: Source, function: Callable, parameter: inspect.Parameter, definitions: dict[str, dict]
) -> tuple[dict, TypeAdapter]:
    """Return the JSON schema and the validator of a parameter; without an annotation, any value is accepted.

    Args:
        definitions: the nested types of earlier parameters. This parameter's nested types are renamed on a conflict.
    """
    try:
        hint = hint_of(function, parameter.name)
        schema = _adapter(hint).json_schema()
    except (NameError, PydanticSchemaGenerationError, PydanticUserError) as error:
        problem = str(error).partition("\n")[0]
        raise source.error(
            f"{function.__name__}({parameter.name}) has a type that a model cannot write: {problem}",
            "annotate it with a JSON type, such as str, int or list[str]",
        ) from error
    if any(definitions.get(name, each) != each for name, each in schema.get("$defs", {}).items()):
        schema = _adapter(hint).json_schema(ref_template=f"#/$defs/{parameter.name}_{{model}}")
        schema["$defs"] = {f"{parameter.name}_{name}": each for name, each in schema["$defs"].items()}
    schema.pop("title", None)
    return schema, _adapter(hint | None if parameter.default is None else hint)


def _adapter(hint: Any) -> TypeAdapter:
    try:
        return TypeAdapter(hint, config=ConfigDict(coerce_numbers_to_str=True))
    except PydanticUserError:  # a type with a configuration of its own
        return TypeAdapter(hint)


def _read_docstring(text: str) -> tuple[str, dict[str, dict]]:
    """Parse a Google-style docstring into the function's description and each parameter's description."""
    about: list[str] = []
    parameters: dict[str, dict] = {}
    is_inside, indent, name = False, None, None
    for line in text.splitlines():
        if _OF_PARAMETERS.fullmatch(line):
            is_inside, indent, name = True, None, None
            continue
        is_inside = is_inside and (not line or line[0].isspace())
        found = _PARAMETER.match(line)
        if not is_inside:
            about.append(line)
        elif found and indent in (None, found[1]):
            indent, name = found[1], found[2]
            parameters[name] = {"description": found[3].strip()}
        elif name is not None and line.strip():
            parameters[name]["description"] = f"{parameters[name]['description']} {line.strip()}".strip()
    return "\n".join(about).strip(), parameters

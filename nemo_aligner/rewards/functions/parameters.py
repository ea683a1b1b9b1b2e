"""Reads from the parameters of a user's reward function what it must be given; see docs/reference/rewards.md.

A column is a list with one entry per rollout. The trainer makes the rollout columns, `prompts`, `responses` and others;
every other name is a key of the prompts' records.
"""

import dis
import inspect
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from inspect import Parameter

from nemo_aligner.common.annotations import signature_of
from nemo_aligner.rewards.find_function import Source

ROLLOUT_COLUMNS = ("prompts", "responses", "response_tokens", "raw_responses", "records", "finished")

# Rollout columns as other trainers call them.
TRL_NAMES = {"completions": "responses", "completion_ids": "response_tokens"}
VERL_NAMES = {"solution_str": "responses", "solution_strs": "responses"}  # one response per call, or a batch
VERL_PLURALS = {"data_sources": "data_source", "ground_truths": "ground_truth", "extra_infos": "extra_info"}
TRL_LOGS = ("log_metric", "log_extra")
# Where the prompts have no key of that name: unknown outside a run, and without `model.rs.environment`.
OF_A_RUN = ("step", "trainer_state")
OF_TOOLS = ("environments",)
NO_KEYS = (*OF_A_RUN, *OF_TOOLS)

SINGULAR = {"prompt": "prompts", "response": "responses", "completion": "responses"}
PROMPT_KEYS = ("text", "prompt")
REASONING = "reasoning"  # of the response, where the prompt has no key of that name
_COMMON_NAMES = {**{name: name for name in ROLLOUT_COLUMNS}, **TRL_NAMES}
_KNOWN_NAMES = {**_COMMON_NAMES, **VERL_NAMES}


@dataclass(frozen=True, kw_only=True)
class Parameters:
    """The arguments that a reward function takes, and the column or constant from which each gets its value.

    Attributes:
        rollout_columns: the rollout column of each argument that gets one, also through `**kwargs`.
        named: the rollout columns that a parameter names.
        singular: the entries of `rollout_columns` that follow from a singular name.
        keys: the parameters that get a key of the prompts' records.
        needed_keys: the entries of `keys` that have no default value.
        constants: the names of the arguments that are the same in every call.
        logs: the parameters that get one of TRL's logging functions.
        by_position: the parameters that cannot be passed by name.
        takes_reasoning: the parameter `reasoning` has no default value, or the default None.
        takes_all: there is a `**kwargs`.
        uses_all: the function's code reads its `**kwargs`.
        takes_one: the function is called for one response at a time, as in verl.
        is_verls: the function takes verl's `solution_str` or `solution_strs`.
    """

    rollout_columns: Mapping[str, str]
    named: frozenset[str]
    singular: Mapping[str, str]
    keys: list[str]
    needed_keys: list[str]
    constants: list[str]
    logs: list[str]
    by_position: list[str]
    takes_reasoning: bool
    takes_all: bool
    uses_all: bool
    takes_one: bool
    is_verls: bool


def read_parameters(source: Source, function: Callable, constants: Collection[str], by_name: bool) -> Parameters:
    """Inspect a reward function's parameters, and return which column or constant each of them gets.

    With `by_name`, a function with `*args, **kwargs` is passed `completions`, as in TRL.

    Raises:
        ConfigError: if the function needs what it cannot be given, or does not take the responses.
    """
    parameters = _parameters(source, function, by_name)
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters)
    free = [p for p in named if p.name not in constants]
    columns = {p.name: _KNOWN_NAMES[p.name] for p in free if p.name in _KNOWN_NAMES}
    singular = _by_singular_names(named, columns, constants)
    columns |= singular
    _check(source, [p.name for p in named], columns, constants, takes_all)
    keys = [p for p in free if p.name not in (*columns, *TRL_LOGS)]
    unnamed = {name: column for name, column in _COMMON_NAMES.items() if column not in columns.values()}
    return Parameters(
        rollout_columns=columns | unnamed if takes_all else columns,
        named=frozenset(columns.values()),
        singular=singular,
        keys=[p.name for p in keys],
        needed_keys=[p.name for p in keys if p.default is p.empty and p.name != REASONING],
        constants=[*constants],
        logs=[p.name for p in free if p.name in TRL_LOGS],
        by_position=[p.name for p in named if p.kind is p.POSITIONAL_ONLY],
        # A default of None only makes the parameter optional; any other is a value that its author means.
        takes_reasoning=any(p.name == REASONING and (p.default is p.empty or p.default is None) for p in keys),
        takes_all=takes_all,
        uses_all=takes_all and _uses(function, parameters[-1].name),
        takes_one=any(p.name == "solution_str" for p in named),
        is_verls=any(p.name in VERL_NAMES for p in named),
    )


def takes_sample_and_item(function: Callable) -> bool:
    """Return whether a function's first two parameters are `sample` and `item`, as in an OpenAI grader.

    It is False if another parameter is named after rollout data, such as `prompts` or `completions`.
    """
    try:
        names = [*signature_of(function).parameters]
    except ValueError:  # which `read_parameters` reports
        return False
    return names[:2] == ["sample", "item"] and {*_KNOWN_NAMES, *SINGULAR}.isdisjoint(names)


def _check(
    source: Source, names: list[str], columns: Mapping[str, str], constants: Collection[str], takes_all: bool
) -> None:
    """Raise ConfigError if a reward function's parameter `names` do not fit what the trainer would pass to it.

    That is so if a constant from `kwargs` is unknown or reserved, if the function takes OpenRLHF's `queries`, or if no
    parameter gets the responses.
    """
    if taken := [name for name in constants if name in _KNOWN_NAMES]:
        problem = f"{source.key}.kwargs sets {taken}, which the trainer passes itself"
        raise source.error(problem, "remove them from kwargs")
    if (unknown := [name for name in constants if name not in names]) and not takes_all:
        free = [name for name in names if name not in columns]
        raise source.error(f"{source.key}.kwargs sets {unknown}, which the function does not take", f"it takes {free}")
    if {"queries", "prompts"} <= set(names):
        raise source.error("its 'queries' are OpenRLHF's, prompt and response in one", "take 'responses' instead")
    judged = {*columns.values()} | ({*names} & {*OF_TOOLS, REASONING})
    if not takes_all and judged <= {"prompts", "records"}:
        remedy = "call one 'responses' or 'completions'; the others are 'prompts', 'answer' and the dataset's columns"
        raise source.error(f"none of its arguments {names} is the responses", remedy)


def _parameters(source: Source, function: Callable, by_name: bool) -> list[Parameter]:
    try:
        parameters = list(signature_of(function).parameters.values())
    except ValueError as error:
        raise source.error("its arguments cannot be inspected", "wrap it in a Python function") from error
    if parameters and parameters[0].kind is Parameter.VAR_POSITIONAL:  # such as a decorator's `*args, **kwargs`
        responses = "completions" if by_name or _wraps_trl_function(function) else "responses"
        if parameters[-1].kind is Parameter.VAR_KEYWORD:
            parameters[:1] = [Parameter(name, Parameter.KEYWORD_ONLY) for name in ("prompts", responses)]
    return parameters


def _wraps_trl_function(wrapper: Callable, depth: int = 4) -> bool:
    """Return whether a decorator's wrapper without `functools.wraps` holds a function with TRL's `completions`."""
    held = inspect.getclosurevars(wrapper).nonlocals.values() if inspect.isfunction(wrapper) and depth else ()
    return any(
        "completions" in signature_of(each).parameters or _wraps_trl_function(each, depth - 1)
        for each in filter(inspect.isfunction, held)
    )


def _uses(function: Callable, parameter: str) -> bool:
    """Return whether the function's code reads a parameter, or may do so."""
    code = getattr(inspect.unwrap(function), "__code__", None) or getattr(type(function).__call__, "__code__", None)
    if code is None:
        return True
    loads = (each.argval for each in dis.get_instructions(code) if each.opname.startswith("LOAD"))
    return any(name == parameter or (isinstance(name, tuple) and parameter in name) for name in loads)


def _by_singular_names(named: list[Parameter], known: dict[str, str], constants: Collection[str]) -> dict[str, str]:
    """Return the column of each parameter such as `completion`, unless another one names that column."""
    names = {parameter.name for parameter in named} - {*constants}
    columns: dict[str, str] = {}
    for name, column in SINGULAR.items():
        if name in names and column not in {*known.values(), *columns.values()}:
            columns[name] = column
    return columns

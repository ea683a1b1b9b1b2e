"""Calls a user's reward function with the arguments that its parameters name; `python_reward` documents the rules.

A column is a list with one entry per rollout. The trainer makes the rollout columns, `prompts`, `responses` and others;
every other name is a key of the prompts' records.
"""

import asyncio
import copy
import dis
import functools
import inspect
import re
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from inspect import Parameter
from typing import Any

from nemo_aligner.data.nlp.columns import likely_column
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards import trl
from nemo_aligner.rewards.attribute_use import attributes_used
from nemo_aligner.rewards.environment_state import environment_reward
from nemo_aligner.rewards.find_function import GRADERS, Source, digest_of_files, find_function, is_grader_class
from nemo_aligner.rewards.opening_tag import TagSearch, texts_in
from nemo_aligner.rewards.reasoning_view import UNDECIDED, Sees, TagMentions, identity_suffix
from nemo_aligner.rewards.texts import as_sent

ROLLOUT_COLUMNS = ("prompts", "responses", "response_tokens", "raw_responses", "records", "finished")

# Rollout columns as other trainers call them.
TRL_NAMES = {"completions": "responses", "completion_ids": "response_tokens"}
VERL_NAMES = {"solution_str": "responses", "solution_strs": "responses"}  # one response per call, or a batch
TRL_LOGS = ("log_metric", "log_extra")
# Where the prompts have no key of that name: unknown outside a run, and without `model.rs.environment`.
OF_A_RUN = ("step", "trainer_state")
OF_TOOLS = ("environments",)
NO_KEYS = (*OF_A_RUN, *OF_TOOLS)

SINGULAR = {"prompt": "prompts", "response": "responses", "completion": "responses"}
PROMPT_KEYS = ("text", "prompt")
REASONING = "reasoning"  # of the response, where the prompt has no key of that name
_OTHER_VIEWS = frozenset(("raw_responses", "response_tokens", REASONING))
_NO_MENTIONS = TagMentions()


def load_function(source: Source, constants: dict, completions: str = "text", sees: Sees = "auto") -> "RewardFunction":
    """Import the function that `source` names; `constants` are arguments that are the same in every call.

    Of a class, one instance is made with the constants, and then called.

    Raises:
        ConfigError: one line with the key, its value and the fix.
    """
    function = find_function(source)
    limits = function.limits if is_grader_class(function) else ()
    decisive = {name: value for name, value in constants.items() if name not in limits}
    is_built_in = is_grader_class(function) and function.__module__.startswith(GRADERS)
    code = version_tag(function) if is_built_in else digest_of_files(source, function)
    mentions = TagMentions.of(source, function, constants)
    if inspect.isclass(function):
        function, constants = _instance(source, function, constants), {}
    if _takes_sample_and_item(function):
        function, constants = _as_openai_grader(source, function, constants), {}
    if is_grader_class(type(function)) and hasattr(function, "try_on"):
        code, sees = getattr(function, "digest", code), "answer"
    description = f"{source.target} {decisive} {code}"
    if completions != "text":
        description += f" {completions}"
    return RewardFunction(source, function, constants, description, completions, sees, mentions)


def _takes_sample_and_item(function: Callable) -> bool:
    """Return whether a function is an OpenAI grader. If it names a rollout column too, its parameters are columns."""
    try:
        names = [*inspect.signature(function).parameters]
    except ValueError:  # which `RewardFunction` reports
        return False
    return names[:2] == ["sample", "item"] and {*ROLLOUT_COLUMNS, *TRL_NAMES, *VERL_NAMES, *SINGULAR}.isdisjoint(names)


def _as_openai_grader(source: Source, function: Callable, constants: dict) -> Callable:
    from nemo_aligner.rewards.graders.openai.reward import FunctionGrader  # other functions start faster without it

    try:
        return FunctionGrader(function, constants)
    except TypeError as error:
        remedy = f"set its other arguments in {source.key}.kwargs"
        raise source.error(f"it cannot be called as grade(sample, item): {error}", remedy) from None


def _instance(source: Source, kind: type, settings: dict) -> Callable:
    if is_grader_class(kind):
        return kind.of(settings, f"{source.key}.kwargs")
    try:
        return kind(**settings)
    except Exception as error:
        raise source.error(f"{kind.__name__}(**kwargs) raised {type(error).__name__}: {error}", "fix it") from error


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """One for all calls, as clients that a function keeps belong to the loop in which they were first used."""
    return asyncio.new_event_loop()


def wait_for(value: Coroutine):
    return _event_loop().run_until_complete(value)


def as_list(values, num_rows: int) -> Sequence:
    """The rewards that a function returned for so many responses, unchecked.

    Raises:
        ValueError: with what it returned instead; goes on behind "the reward function".
    """
    if getattr(values, "ndim", None) == 1:  # a tensor, an array or a pandas Series
        values = values.tolist()
    if not isinstance(values, (list, tuple)):
        what = f"shape {tuple(values.shape)}" if hasattr(values, "shape") else f"a {type(values).__name__}"
        raise ValueError(f"returned {what} instead of a list, or a 1-D tensor or array, of {num_rows} numbers")
    if len(values) != num_rows:
        raise ValueError(f"returned {len(values)} rewards for {num_rows} responses")
    return values


def _raise(error: Exception):
    raise error


class RewardFunction:
    """A user's function, called with what its parameters name.

    It can be pickled, without the function itself: all but calling it works then.

    Args:
        completions: how `completions` and `prompts` of chats are passed: "text" as strings that can also be indexed
            like a list of messages, "messages" as plain lists of messages.
        sees: the part of each response that the function gets, as in --reward-sees.
        mentions: where the function's source mentions a reasoning tag, which decides `view` if `sees` is automatic.

    Attributes:
        columns: the rollout columns that it cannot do without.
        named: those that its parameters name.
        optional_keys: those of the prompts' keys that it takes, but does not need. A batch without one has None there.
        is_grader: it is one of this library's.
        is_openai_grader: it runs a grader in OpenAI's form, whose code is the user's; see `try_on`.
        has_grader_code: such a grader has Python code, which may read any column.
        calls_per_response: the requests that such a grader sends to a model.
        detail_names: the details under which such a grader logs its parts.
        advice: that of a grader; see `Grader`.
        in_words: what a reward model says of its input, for the start of a command; otherwise None.
        reads_tokens: what it reads may depend on the model's tokenizer and chat template.
        is_environment_reward: it returns the result of the environments' own `get_reward`.
        reads_environments: it may query the episodes' environments, which must then stay alive until it has returned.
        environment_attributes: the names of the attributes and methods that it may use on them.
        tag_search: decides whether responses include the prompt's opening reasoning tag; see `searches_tag`.
        on_error: makes the value of a response from what the function raised for it, if it is called for one response
            at a time; by default, that ends the call.
    """

    def __init__(
        self,
        source: Source,
        function: Callable,
        constants: dict,
        description: str,
        completions: str = "text",
        sees: Sees = "auto",
        mentions: TagMentions = _NO_MENTIONS,
    ):
        """
        Raises:
            ConfigError: if the function needs what it cannot be given, or does not take the responses.
        """
        self._description, self.on_error, self.optional_keys = description, _raise, set()
        self._function, self._constants, self._section = function, constants, source.key
        self._passes_messages, self._sees, self._mentions = completions == "messages", sees, mentions
        self._has_reasoning_column, self.tag_search = False, TagSearch()
        self.is_grader = is_grader_class(type(function))
        self._may_read_tags = not self.is_grader or getattr(function, "reads_tags", False)
        self.in_words = getattr(function, "in_words", None) if self.is_grader else None
        # Raises a ValueError for a record to which the grader could not grade the responses.
        self._check_record = getattr(function, "check_record", None) if self.is_grader else None
        self.advice = getattr(function, "advice", None) if self.is_grader else None
        self.is_openai_grader = self.is_grader and hasattr(function, "try_on")
        self.calls_per_response = getattr(function, "calls_per_response", 0) if self.is_grader else 0
        self.detail_names = [*function.plan.logged_names.values()] if self.is_openai_grader else []
        self.has_grader_code = self.is_openai_grader and function.has_code
        self._template_keys = function.record_keys if self.is_openai_grader else ()
        parameters = _parameters(source, function, by_name=self._passes_messages)
        named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
        self._takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters)
        self._takes_one = any(p.name == "solution_str" for p in named)
        self._by_place = [p.name for p in named if p.kind is p.POSITIONAL_ONLY]

        common_names = {**{name: name for name in ROLLOUT_COLUMNS}, **TRL_NAMES}
        known = {**common_names, **VERL_NAMES}
        taken = [name for name in constants if name in known]
        if taken:
            raise source.error(
                f"{source.key}.kwargs sets {taken}, which the trainer passes itself", "remove them from kwargs"
            )
        free = [p for p in named if p.name not in constants]
        self._rollout_columns = {p.name: known[p.name] for p in free if p.name in known}
        self._guessed = _guess(named, self._rollout_columns, constants)
        # Beside another view of the responses, a parameter's place counts only if no column has its name.
        has_view = not _OTHER_VIEWS.isdisjoint(p.name for p in free)
        self._keys_if_present = [name for name in self._guessed if has_view and name not in SINGULAR]
        self._rollout_columns |= self._guessed
        self._logs = [p.name for p in free if p.name in TRL_LOGS]
        keys = [p for p in free if p.name not in {*self._rollout_columns, *self._logs}]
        self._keys = [p.name for p in keys]
        self._needed_keys = [p.name for p in keys if p.default is p.empty and p.name != REASONING]
        # A default of None only makes the parameter optional; any other is a value that its author means.
        self._takes_reasoning = any(p.name == REASONING and (p.default is p.empty or p.default is None) for p in keys)
        self._reasoning_as_in_0_5 = sees == "auto_0.5" and REASONING in self._keys
        self._takes_reasoning |= self._reasoning_as_in_0_5
        self._check(source, [p.name for p in named])
        self.named = {*self._rollout_columns.values()}
        if self._takes_all:
            passed = set(self._rollout_columns.values())
            self._rollout_columns |= {name: column for name, column in common_names.items() if column not in passed}
        names_tokens = bool(self.named & {"prompts", "response_tokens"})
        uses_all = self._takes_all and _uses(function, parameters[-1].name)
        self._reads_all_keys = uses_all or "records" in self.named
        self.reads_tokens = names_tokens or uses_all
        self.is_environment_reward = function is environment_reward
        self.reads_environments = (uses_all or "environments" in self._keys) and not self.is_environment_reward
        self.environment_attributes = attributes_used(function) if self.reads_environments else frozenset()
        self.columns = {
            *self._rollout_columns.values(),
            *(["records"] if {*self._needed_keys, *self._keys_if_present} - {*NO_KEYS} else []),
        }

    @property
    def keys(self) -> list[str]:
        """The columns of a record that its parameters name."""
        return self._keys

    @property
    def view(self) -> Sees:
        """The part of each response that the function gets. It is known once `note_optional_keys` has been called."""
        return self._view(self._sees, self._has_reasoning_column)

    @property
    def searches_tag(self) -> bool:
        """Whether it is called with and without a prompt's opening reasoning tag, to find the form that it expects."""
        return self.view == "full" and self._reads_responses

    @property
    def _reads_responses(self) -> bool:
        return self._may_read_tags and "responses" in self.columns and not self.is_environment_reward

    @property
    def decided_sees(self) -> Sees:
        """What a run or job stores. Under the rule of 0.5.0, `view` does not say all about the argument `reasoning`."""
        return "auto_0.5" if self._reasoning_as_in_0_5 else self.view

    @property
    def description(self) -> str:
        """Identifies the function, its constant arguments, the contents of its files and its `view`."""
        is_as_released = self.view == self._view("auto_0.5", self._has_reasoning_column)
        return self._description + ("" if is_as_released else identity_suffix(self.view))

    @property
    def code_digest(self) -> str:
        """The part of `description` that identifies the contents of its files."""
        return self._description.removesuffix(" messages").rpartition(" ")[2]

    @property
    def reasoning_arguments(self) -> list[str]:
        """The arguments through which it gets the reasoning, whatever its `view`."""
        takes_reasoning = self._takes_reasoning and not self._has_reasoning_column
        return [*sorted(self.named & {"raw_responses", "response_tokens"}), *([REASONING] if takes_reasoning else [])]

    @property
    def misses_reasoning(self) -> bool:
        """Whether it is a user's function that gets only the answer, although nobody has asked for that."""
        is_unasked = self._sees in UNDECIDED and self.view == "answer" and not self.reasoning_arguments
        return is_unasked and "responses" in self.named and not (self.is_grader or self._passes_messages)

    def _view(self, sees: Sees, has_reasoning_column: bool) -> Sees:
        if sees not in UNDECIDED:
            return sees
        is_apart = self._passes_messages and "completions" in self._rollout_columns
        is_apart |= self._takes_reasoning and not has_reasoning_column
        reads_tags = self._mentions.in_code if sees == "auto" else self._mentions.anywhere
        return "full" if reads_tags and not is_apart else "answer"

    def __call__(self, prompts: list[str], responses: list[str], *, records: Sequence[dict] = (), **columns):
        """Call the function on a batch of B rollouts, and return its result.

        `columns` must contain the rollout columns in `self.columns`; others are optional. Outside a training run, the
        column `step` may be missing or contain None. `is_penalty` is a single boolean; see `TagSearch.value_of`.
        """
        columns |= {"prompts": prompts, "responses": responses, "records": records}
        call = functools.partial(self._value_of, columns)
        view = self._view(self._sees, any(REASONING in record for record in records))
        if view == "full" and self._reads_responses:
            return self.tag_search.value_of(call, responses, columns.get("is_penalty", False))
        if view in ("answer", "as_sent"):
            return call(responses if view == "answer" else list(map(as_sent, responses)))
        return call(texts_in(view, responses))

    def _value_of(self, columns: Mapping[str, Any], shown: list[str]) -> Any:
        """Call the function with these columns. `shown` takes the place of their `responses`."""
        prompts, log, states = columns["prompts"], trl.CallLog(), columns.get("environments")
        steps = columns.get("step") or [None] * len(prompts)
        arguments = self._by_name(columns, shown, steps)
        if states is not None and "environments" not in arguments and (self._takes_all or "environments" in self._keys):
            as_objects = self.reads_environments
            arguments["environments"] = [state and state.for_reward() for state in states] if as_objects else states
        as_in_trl = self._takes_all and not self._takes_one
        logs = [name for name in TRL_LOGS if name in self._logs or (as_in_trl and name not in arguments)]
        shared: dict[str, object] = {name: trl.Log(getattr(log, name), len(prompts)) for name in logs}
        is_training = bool(steps) and isinstance(steps[0], trl.Step)
        if ((as_in_trl and is_training) or "trainer_state" in self._keys) and steps and None not in steps:
            shared["trainer_state"] = trl.TrainerState(steps)
        if not self._takes_one:
            value = self._call({**arguments, **shared})
            value = wait_for(value) if inspect.iscoroutine(value) else value
            return log.beside(list(value) if isinstance(value, Iterator) else value)
        values = []
        for row in range(len(prompts)):
            try:
                values.append(self._call({**{name: column[row] for name, column in arguments.items()}, **shared}))
            except Exception as error:
                values.append(self.on_error(error))
        return log.beside(wait_for(self._side_by_side(values)) if any(map(inspect.iscoroutine, values)) else values)

    def _by_name(self, rollouts: Mapping[str, Any], shown: list[str], steps: list[int | None]) -> dict[str, Sequence]:
        """The columns that the function takes, under its own names."""
        records = [self._flat(record) for record in rollouts["records"] or [{}] * len(steps)]
        known = [
            record if step is None else {"step": int(step), **record}
            for step, record in zip(steps, records, strict=True)
        ]
        keys = dict.fromkeys(key for record in known for key in record if self._takes_all or key in self._keys)
        arguments = {key: [record.get(key) for record in known] for key in keys}
        has_column = any(REASONING in record for record in rollouts["records"])
        if self._takes_reasoning and (self._reasoning_as_in_0_5 or not has_column):
            pairs = zip(rollouts["records"] or records, rollouts["responses"], strict=True)
            arguments[REASONING] = [record.get(REASONING) or getattr(text, "reasoning", "") for record, text in pairs]
        rollouts = {**rollouts, "responses": shown}
        # Copies, as the function may change its lists, and may be called again.
        arguments |= {name: copy.copy(rollouts[column]) for name, column in self._rollout_columns.items()}
        present = (name for name in self._keys_if_present if any(name in record for record in records))
        arguments |= {name: [record.get(name) for record in records] for name in present if name not in PROMPT_KEYS}
        if "completions" in arguments:
            arguments["completions"] = list(map(trl.completion, arguments["completions"]))
            if "prompts" in arguments:
                arguments["prompts"] = list(map(trl.prompt, arguments["prompts"], records))
            for name in arguments.keys() & {"completions", "prompts"} if self._passes_messages else ():
                arguments[name] = list(map(trl.as_messages, arguments[name], records))
        return arguments

    def try_on(self, records: Sequence[tuple[str, dict]], schema: str) -> list[str]:
        """Run `OpenAIGrader.try_on`, in the function's process."""
        return wait_for(self._function.try_on(records, schema))

    def hint(self, error: BaseException) -> str:
        """Text to append to the report of an error that may come from treating a string as a list of messages."""
        is_about_str = isinstance(error, (TypeError, AttributeError)) and re.search(r"\bstr(ing)?\b", str(error))
        if self._passes_messages or not is_about_str or "completions" not in self._rollout_columns:
            return ""
        remedy = f"set {self._section}.completions=messages (--completions messages)"
        return f"; if it expects lists of messages, as in TRL, {remedy}"

    def _call(self, arguments: dict):
        arguments = {**arguments, **self._constants}
        by_place = [arguments.pop(name) for name in self._by_place if name in arguments]
        return self._function(*by_place, **arguments)

    async def _side_by_side(self, values: list) -> list:
        """The values of asynchronous calls, which wait together."""

        async def settled(value):
            try:
                return await value if inspect.iscoroutine(value) else value
            except Exception as error:
                return self.on_error(error)

        return await asyncio.gather(*map(settled, values))

    @property
    def record_keys(self) -> frozenset[str]:
        """Those of the prompts' records that its parameters name, or that it may read from `**kwargs`."""
        unnamed = (*self.optional_keys, "prompt") if self._reads_all_keys and not self.is_grader else ()
        nested = ["reward_model"] if self._takes_one else []
        return frozenset([*self._keys, *self._keys_if_present, *unnamed, *nested, *self._template_keys])

    def __getstate__(self) -> dict:
        return {**vars(self), "_function": None, "on_error": _raise}

    def _flat(self, record: dict) -> dict:
        """The columns that the function can name. verl's records have `ground_truth` within `reward_model`."""
        record = user_columns(record)
        nested = record.get("reward_model") if self._takes_one else None
        return {**nested, **record} if isinstance(nested, dict) else record

    def problem_with(self, record: dict, given: Collection[str] = OF_A_RUN) -> str | None:
        """Why the responses to the prompt of `record` cannot be scored, and the remedy; None if they can.

        `given`: which of `OF_A_RUN` and `OF_TOOLS` there are.
        """
        keys = self._flat(record).keys()
        for name, column in self._guessed.items():
            if name in keys and name not in (*PROMPT_KEYS, *self._keys_if_present):
                return (
                    f"the reward function's {name!r} may stand for the {column} or for the prompt's key of that name; "
                    f"call the {column} {column!r}, or put {name!r} last to get the key"
                )
        for name in self._needed_keys:
            if name in NO_KEYS and name not in keys:
                if name not in given:
                    of_tools = (
                        "a model with tools has while it is sampled (model.rs.environment); files do not store it"
                    )
                    whose = "a run has" if name in OF_A_RUN else of_tools
                    remedy = "give the parameter a default value"
                    return f"the reward function takes {name!r}, which only {whose}; {remedy}"
            elif name not in keys:
                return (
                    f"the reward function takes {name!r}, which the prompt's keys {list(keys)} lack; choose one of "
                    f"them, as in --columns '{{{name}: {likely_column(record, name)}}}' (within any --columns that you "
                    f"have); or set {self._section}.kwargs.{name}, or give the parameter a default value"
                )
        if self._check_record is not None:
            try:
                self._check_record(record)
            except ValueError as error:
                return str(error)
        return None

    def applies_to(self, record: dict) -> bool:
        """Whether `record` has the keys that the function needs. If not, its prompt may be one for another reward.

        Of prompts of several tasks in one table, each has the columns of all; what is empty there is no answer.
        """
        keys = self._flat(record)
        values = [keys.get(name) if self.is_grader else name in keys or None for name in self._needed_keys]
        missing = {name for name, value in zip(self._needed_keys, values, strict=True) if value is None}
        return missing <= {*NO_KEYS}

    def note_optional_keys(self, record: dict) -> None:
        """Add the keys of a prompt to `optional_keys`, so that other prompts can come without them."""
        self._has_reasoning_column |= REASONING in record
        record = user_columns(record)
        taken = record.keys() if self._takes_all else record.keys() & {*self._keys}
        self.optional_keys |= taken - {*self._needed_keys, *PROMPT_KEYS, "messages"}

    def hidden_keys(self, record: dict) -> list[str]:
        """The keys of `record` that the function does not see, because another argument has their name."""
        others = {*self._rollout_columns, *self._constants} - {*self._keys_if_present}
        return [key for key in record if key in others and key not in PROMPT_KEYS]

    def _check(self, source: Source, names: list[str]) -> None:
        """Refuse a function whose parameters have these `names`, if it cannot be called as it was meant to be."""
        unknown = [name for name in self._constants if name not in names]
        if unknown and not self._takes_all:
            free = [name for name in names if name not in self._rollout_columns]
            raise source.error(
                f"{source.key}.kwargs sets {unknown}, which the function does not take", f"it takes {free}"
            )
        if {"queries", "prompts"} <= set(names):
            raise source.error("its 'queries' are OpenRLHF's, prompt and response in one", "take 'responses' instead")
        judged = {*self._rollout_columns.values()} | ({*names} & {*OF_TOOLS, REASONING})
        if not self._takes_all and judged <= {"prompts", "records"}:
            raise source.error(f"none of its arguments {names} is the responses", "call one 'responses'")


def check_records(
    functions: Mapping[str, RewardFunction],
    records: Iterable[tuple[str, dict]],
    has_others: bool = False,
    given: Collection[str] = OF_A_RUN,
) -> None:
    """Refuse functions that could not score the responses to prompts. Of several, each has to apply to some of these.

    Args:
        functions: by what they are called in messages.
        records: of the prompts, each with its place.
        has_others: there are rewards of other kinds, which apply to every prompt.
        given: see `RewardFunction.problem_with`.

    Raises:
        ConfigError: one line with the function, the place and the fix.
    """
    unused = {}
    for where, record in records:
        for function in functions.values():
            function.note_optional_keys(record)
        applying = [name for name, function in functions.items() if function.applies_to(record)]
        for name, function in functions.items():
            problem = function.problem_with(record, given)
            error = ConfigError(f"{name}: {where}: {problem}")
            if name not in applying and (applying or has_others):
                unused.setdefault(name, error)
            elif problem is not None:
                raise error
            else:
                unused[name] = None
    for error in filter(None, unused.values()):
        raise error


def _parameters(source: Source, function: Callable, by_name: bool) -> list[Parameter]:
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except ValueError as error:
        raise source.error("its arguments cannot be inspected", "wrap it in a Python function") from error
    if parameters and parameters[0].kind is Parameter.VAR_POSITIONAL:  # such as a decorator's `*args, **kwargs`
        takes_names = parameters[-1].kind is Parameter.VAR_KEYWORD
        if takes_names and (by_name or _wraps_trl_function(function)):
            parameters[:1] = [Parameter(name, Parameter.KEYWORD_ONLY) for name in ("prompts", "completions")]
        else:
            parameters[:1] = [Parameter(name, Parameter.POSITIONAL_ONLY) for name in ("prompts", "responses")]
    return parameters


def _wraps_trl_function(wrapper: Callable, depth: int = 4) -> bool:
    """Whether a decorator without `functools.wraps` holds a function that takes `completions`, which TRL names."""
    held = inspect.getclosurevars(wrapper).nonlocals.values() if inspect.isfunction(wrapper) and depth else ()
    return any(
        "completions" in inspect.signature(each).parameters or _wraps_trl_function(each, depth - 1)
        for each in filter(inspect.isfunction, held)
    )


def _uses(function: Callable, parameter: str) -> bool:
    """Whether the function's code reads a parameter, or may do so."""
    code = getattr(inspect.unwrap(function), "__code__", None) or getattr(type(function).__call__, "__code__", None)
    if code is None:
        return True
    loads = (each.argval for each in dis.get_instructions(code) if each.opname.startswith("LOAD"))
    return any(name == parameter or (isinstance(name, tuple) and parameter in name) for name in loads)


def _guess(named: list[Parameter], known: dict[str, str], constants: dict) -> dict[str, str]:
    """The rollout columns of parameters that are not named like one: singulars, and those in the first two places.

    Functions for other trainers get everything by name, so their places mean nothing.
    """
    places = [parameter.name for parameter in named if parameter.kind is not Parameter.KEYWORD_ONLY][:2]
    if any(name in {**TRL_NAMES, **VERL_NAMES} for name in known):
        places = [name if name.startswith("_") else None for name in places]
    by_place = zip(places, ("prompts", "responses"), strict=True) if len(places) == 2 else ()
    names = {parameter.name for parameter in named} - known.keys() - constants.keys() - {*TRL_LOGS, *NO_KEYS, REASONING}
    guessed = {}
    for name, column in (*SINGULAR.items(), *by_place):
        if name in names - guessed.keys() and column not in {*known.values(), *guessed.values()}:
            guessed[name] = column
    return guessed


def version_tag(grader: type) -> str:
    """Stands in the description of a built-in grader, where a user's function has the checksum of its files."""
    return f"<{grader.__module__.rpartition('.')[2]}.{grader.__name__} version {grader.version}>"

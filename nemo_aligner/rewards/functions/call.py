"""Loads a user's reward function, and calls it with the arguments that its `Signature` names."""

import asyncio
import contextlib
import copy
import functools
import inspect
import re
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any

from nemo_aligner.common.annotations import signature_of
from nemo_aligner.common.caller import current_caller
from nemo_aligner.rewards import trl
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD_DIGEST, environment_reward
from nemo_aligner.rewards.find_function import (
    GRADERS,
    Source,
    digest_of_files,
    find_function,
    is_grader_class,
    revision_of,
)
from nemo_aligner.rewards.functions.parameters import (
    REASONING,
    TRL_LOGS,
    read_parameters,
    takes_sample_and_item,
)
from nemo_aligner.rewards.functions.reasoning_view import (
    Sees,
    View,
    chosen_view,
    declared_view,
    lack_of_declaration,
    mentions_tag,
)
from nemo_aligner.rewards.functions.signature import Signature
from nemo_aligner.rewards.functions.single_tag import with_single_tag
from nemo_aligner.rewards.texts import with_reasoning
from nemo_aligner.rewards.traits import Traits

_TEXT_IN_VIEW: dict[View, Callable[[str], str]] = {
    "answer": lambda response: response,
    "full_with_tag": with_single_tag,
    "full_without_tag": functools.partial(with_reasoning, has_tag=False),
}


def load_function(source: Source, constants: dict, completions: str = "text", sees: Sees = "auto") -> "RewardFunction":
    """Import the reward function that `source` names, and return a callable wrapper that also has its `Signature`.

    If `source` names a class, one instance is created with the constants, and that instance is the function.

    Args:
        constants: arguments that are the same in every call.
        completions: "messages" passes completions and chat prompts as plain lists of messages, as TRL does.
        sees: which part of each response the function gets, as set by --reward-sees.

    Raises:
        ConfigError: one line with the key, its value and the fix.
    """
    function: Any = find_function(source)
    if (caller := current_caller()) is not None and source.target in caller.views:
        with contextlib.suppress(AttributeError):  # a method takes it from its function
            function.reward_sees = caller.views[source.target]
    is_built_in = str(getattr(function, "__module__", "")).startswith("nemo_aligner.")
    revision = None if is_built_in and source.content is None else revision_of(source, function)
    limits = function.limits if is_grader_class(function) else ()
    decisive = {name: value for name, value in constants.items() if name not in limits}
    digest, find_mentions = _digest(source, function), functools.partial(mentions_tag, source, function, constants)
    name = None if is_built_in else re.split("[:.]", source.target)[-1]
    if inspect.isclass(function):
        function, constants = _instance(source, function, constants), {}
    declared = declared_view(source, function)
    view = chosen_view(sees, declared)
    if takes_sample_and_item(function):
        function, constants = _as_openai_grader(source, function, constants), {}
    traits = function.traits if is_grader_class(type(function)) else Traits()
    if traits.is_openai_grader:
        digest, view = function.digest or digest, "answer"
    parameters = read_parameters(source, function, constants, by_name=completions == "messages")
    takes_environments = parameters.uses_all or "environments" in parameters.keys
    reads_tags = traits.reads_tags and "responses" in parameters.rollout_columns.values()
    mentions = reads_tags and not declared and find_mentions()
    if view is None and mentions:
        raise lack_of_declaration(source, name)
    signature = Signature(
        source=source,
        identity=f"{source.target} {decisive}",
        code_digest=digest,
        revision=revision,
        parameters=parameters,
        traits=traits,
        passes_messages=completions == "messages",
        view=view or "answer",
        is_default_view=view is None,
        declared=declared,
        mentions_tag=mentions,
        is_environment_reward=function is environment_reward,
        reads_environments=takes_environments and function is not environment_reward,
    )
    return RewardFunction(function, constants, signature)


def _digest(source: Source, function: Any) -> str:
    """Return the version of a built-in reward, or the checksum of the files of a user's function."""
    if is_grader_class(function) and function.__module__.startswith(GRADERS):
        return f"<{function.__module__.rpartition('.')[2]}.{function.__name__} version {function.version}>"
    return ENVIRONMENT_REWARD_DIGEST if function is environment_reward else str(digest_of_files(source, function))


def _instance(source: Source, kind: Any, settings: dict) -> Callable:
    if is_grader_class(kind):
        return kind.of(settings, f"{source.key}.kwargs")
    try:
        return kind(**settings)
    except Exception as error:
        raise source.error(f"{kind.__name__}(**kwargs) raised {type(error).__name__}: {error}", "fix it") from error


def _as_openai_grader(source: Source, function: Callable, constants: dict) -> Callable:
    """Wrap a function `f(sample, item)` as a grader. Raises ConfigError if `constants` lacks its other arguments."""
    from nemo_aligner.rewards.graders.openai.reward import FunctionGrader  # other functions start faster without it

    try:
        signature_of(function).bind({}, {}, **constants)
    except TypeError as error:
        remedy = f"set its other arguments in {source.key}.kwargs"
        raise source.error(f"it cannot be called as grade(sample, item): {error}", remedy) from None
    return FunctionGrader(function, constants)


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop that all calls of asynchronous reward functions share.

    A client that a function keeps between calls belongs to the loop in which it was first used.
    """
    return asyncio.new_event_loop()


def wait_for(value: Coroutine) -> Any:
    return _event_loop().run_until_complete(value)


def as_list(values: Any, num_rows: int) -> Sequence:
    """Return a reward function's result as a list or tuple of `num_rows` entries, without checking the entries.

    Raises:
        ValueError: if the result has another type or length. The message is worded to follow "the reward function".
    """
    if getattr(values, "ndim", None) == 1:  # a tensor, an array or a pandas Series
        values = values.tolist()
    if not isinstance(values, (list, tuple)):
        what = f"shape {tuple(values.shape)}" if hasattr(values, "shape") else f"a {type(values).__name__}"
        raise ValueError(f"returned {what} instead of a list, or a 1-D tensor or array, of {num_rows} numbers")
    if len(values) != num_rows:
        raise ValueError(f"returned {len(values)} rewards for {num_rows} responses")
    return values


def _settled(value: Any) -> Any:
    """Return the final value of a reward function's result: await a coroutine, and turn an iterator into a list."""
    value = wait_for(value) if inspect.iscoroutine(value) else value
    return list(value) if isinstance(value, Iterator) else value


def _raise(error: Exception) -> Any:
    raise error


class RewardFunction:
    """A user's reward function that is loaded and called in this process.

    Attributes:
        on_error: converts an exception raised for one response into that response's result. It applies only to
            functions that are called once per response. The default re-raises the exception.
    """

    def __init__(self, function: Any, constants: dict, signature: Signature):
        self.function, self._constants, self.signature = function, constants, signature
        self.on_error = _raise

    @property
    def description(self) -> str:
        """The text that identifies saved rewards: the function, its constants, its code and what it sees."""
        return self.signature.description

    def __call__(
        self, prompts: list[str], responses: list[str], *, records: Sequence[dict] = (), **columns: Any
    ) -> Any:
        """Call the reward function on a batch of B rollouts, and return its result.

        `columns` must contain the rollout columns in `signature.columns`; others are optional. Outside a training run,
        the column `step` may be missing or contain None.
        """
        return self.call({**columns, "prompts": prompts, "responses": responses, "records": records})

    def call(self, columns: Mapping[str, Any]) -> Any:
        """Call the reward function on a batch, and return its values together with any metrics that it logged.

        A batch function is called once. A verl-style function is called once per response.
        """
        takes, num_rows, log = self.signature.parameters, len(columns["prompts"]), trl.CallLog()
        steps = columns.get("step") or [None] * num_rows
        arguments = self._arguments(columns, list(map(_TEXT_IN_VIEW[self.signature.view], columns["responses"])), steps)
        as_in_trl = takes.takes_all and not takes.takes_one
        logs = [name for name in TRL_LOGS if name in takes.logs or (as_in_trl and name not in arguments)]
        shared: dict[str, object] = {name: trl.Log(getattr(log, name), num_rows) for name in logs}
        is_training = bool(steps) and isinstance(steps[0], trl.Step)
        if ((as_in_trl and is_training) or "trainer_state" in takes.keys) and steps and None not in steps:
            shared["trainer_state"] = trl.TrainerState(steps)
        return log.beside(self._values(arguments, shared, num_rows))

    def _values(self, arguments: dict[str, Any], shared: dict[str, object], num_rows: int) -> Any:
        """Call the reward function on the columns in `arguments`, whole or once per response, and return its values.

        The `shared` arguments are the same for every response.
        """
        if not self.signature.parameters.takes_one:
            return _settled(self._invoke({**arguments, **shared}))
        values = []
        for row in range(num_rows):
            try:
                values.append(self._invoke({**{name: column[row] for name, column in arguments.items()}, **shared}))
            except Exception as error:
                values.append(self.on_error(error))
        return wait_for(self._gathered(values)) if any(map(inspect.iscoroutine, values)) else values

    def _arguments(self, rollouts: Mapping[str, Any], shown: list[str], steps: Sequence[int | None]) -> dict[str, Any]:
        """Return the reward function's keyword arguments for a batch, each a list with one entry per response.

        The values come from the rollouts and their dataset rows. `shown` has the texts to pass as the responses.
        """
        signature, takes = self.signature, self.signature.parameters
        records = [signature.flat(record) for record in rollouts["records"] or [{}] * len(steps)]
        known = [
            record if step is None else {"step": int(step), **record}
            for step, record in zip(steps, records, strict=True)
        ]
        keys = dict.fromkeys(key for record in known for key in record if takes.takes_all or key in takes.keys)
        arguments: dict[str, Any] = {key: [record.get(key) for record in known] for key in keys}
        has_column = any(REASONING in record for record in rollouts["records"])
        if takes.takes_reasoning and not has_column:
            arguments[REASONING] = [getattr(text, "reasoning", "") for text in rollouts["responses"]]
        rollouts = {**rollouts, "responses": shown}
        # Copies, as the function may change its lists, and may be called again.
        arguments |= {name: copy.copy(rollouts[column]) for name, column in takes.rollout_columns.items()}
        if "completions" in arguments:
            arguments["completions"] = list(map(trl.completion, arguments["completions"]))
            if "prompts" in arguments:
                arguments["prompts"] = list(map(trl.prompt, arguments["prompts"], records))
            for name in arguments.keys() & {"completions", "prompts"} if signature.passes_messages else ():
                arguments[name] = list(map(trl.as_messages, arguments[name], records))
        states = rollouts.get("environments")
        if states is not None and "environments" not in arguments and (takes.takes_all or "environments" in takes.keys):
            as_objects = signature.reads_environments
            arguments["environments"] = [state and state.for_reward() for state in states] if as_objects else states
        return arguments

    def _invoke(self, arguments: dict) -> Any:
        arguments = {**arguments, **self._constants}
        by_position = [arguments.pop(name) for name in self.signature.parameters.by_position if name in arguments]
        return self.function(*by_position, **arguments)

    async def _gathered(self, values: list) -> list:
        """Await the coroutines among `values` concurrently, and return all results.

        An exception is passed to `on_error`, whose value replaces it.
        """

        async def awaited(value: Any) -> Any:
            try:
                return await value if inspect.iscoroutine(value) else value
            except Exception as error:
                return self.on_error(error)

        return await asyncio.gather(*map(awaited, values))

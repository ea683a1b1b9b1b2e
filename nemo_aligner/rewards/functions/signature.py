"""Records what is decided about a reward function when it is loaded: its identity, its arguments and what it sees."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from nemo_aligner.data.nlp.columns import likely_column
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.find_function import Revision, Source
from nemo_aligner.rewards.functions.parameters import (
    NO_KEYS,
    OF_A_RUN,
    PROMPT_KEYS,
    REASONING,
    VERL_PLURALS,
    Parameters,
)
from nemo_aligner.rewards.functions.reasoning_view import View
from nemo_aligner.rewards.traits import Traits


@dataclass(frozen=True, kw_only=True)
class Signature:
    """Describes a reward function without holding it, so it can be sent to other processes.

    Attributes:
        identity: the function's target and constant arguments, as text.
        code_digest: identifies the contents of its files, or the version of a built-in grader.
        revision: of a user's function.
        passes_messages: `completions` and the `prompts` of chats are plain lists of messages, as in TRL.
        view: the part of each response that it gets.
        is_default_view: neither the setting nor the function has chosen `view`.
        declared: the view that the function's `reward_sees` declares, if it has that attribute.
        mentions_tag: it declares no view, and its source mentions a reasoning tag.
        is_environment_reward: it returns the result of the environments' own `get_reward`.
        reads_environments: it takes the episodes' environments, which must then stay alive until it has returned.
        optional_keys: the prompts' keys that it takes but does not need, as `note_optional_keys` has found them.
        noted_keys: all keys that `note_optional_keys` has found.
    """

    source: Source
    identity: str
    code_digest: str
    revision: Revision | None
    parameters: Parameters
    traits: Traits
    passes_messages: bool
    view: View
    is_default_view: bool
    declared: View | None = None
    mentions_tag: bool
    is_environment_reward: bool
    reads_environments: bool
    optional_keys: set[str] = field(default_factory=set)
    noted_keys: set[str] = field(default_factory=set)

    @property
    def description(self) -> str:
        """The text that identifies saved rewards: the reward function, its constants, its code and what it sees."""
        suffix = "" if self.view == "answer" and not self.mentions_tag else f" sees={self.view}"
        return f"{self.identity} {self.code_digest}{' messages' if self.passes_messages else ''}{suffix}"

    @property
    def columns(self) -> set[str]:
        """The names of the rollout data that the reward function must be given, such as "prompts" and "responses"."""
        takes = self.parameters
        needs_records = {*takes.needed_keys} - {*NO_KEYS}
        return {*takes.rollout_columns.values(), *(["records"] if needs_records else [])}

    @property
    def record_keys(self) -> frozenset[str]:
        """The dataset columns that the reward function names, or that it may read from `**kwargs`."""
        takes = self.parameters
        reads_all = (takes.uses_all or "records" in takes.named) and not self.traits.is_grader
        unnamed = (*self.optional_keys, "prompt") if reads_all else ()
        nested = (
            ["reward_model", *(VERL_PLURALS[key] for key in takes.keys if key in VERL_PLURALS)]
            if takes.is_verls
            else []
        )
        return frozenset([*takes.keys, *unnamed, *nested, *self.traits.record_keys])

    @property
    def reasoning_arguments(self) -> list[str]:
        """The arguments other than `responses` through which the reward function gets a response's reasoning."""
        apart = [REASONING] if self.parameters.takes_reasoning and REASONING not in self.noted_keys else []
        return [*sorted(self.parameters.named & {"raw_responses", "response_tokens"}), *apart]

    @property
    def misses_reasoning(self) -> bool:
        """Whether a user's reward function gets only the answer, though the user did not ask to hide the reasoning."""
        is_users = not (self.traits.is_grader or self.passes_messages)
        return (
            self.is_default_view and is_users and "responses" in self.parameters.named and not self.reasoning_arguments
        )

    def flat(self, record: dict) -> dict:
        """Return the columns of a dataset row that the reward function can take as arguments.

        For a verl-style function, they include the entries of the nested dict `reward_model`, and the plural names
        of verl's batches.
        """
        record = user_columns(record)
        if not self.parameters.is_verls:
            return record
        if isinstance(nested := record.get("reward_model"), dict):
            record = {**nested, **record}
        plurals = {
            name: record[key] for name, key in VERL_PLURALS.items() if key in record and not self.parameters.takes_one
        }
        return {**plurals, **record}

    def problem_with(self, record: dict, given: Collection[str] = OF_A_RUN) -> str | None:
        """Return why the reward function cannot score responses to the dataset row `record`, or None if it can.

        The message includes the remedy.

        Args:
            given: which of the arguments `step`, `trainer_state` and `environments` the command can pass.
        """
        keys, takes = self.flat(record).keys(), self.parameters
        for name, column in takes.singular.items():
            if name in keys and name not in PROMPT_KEYS:
                return (
                    f"the reward function's {name!r} may stand for the {column} or for the prompt's key of that name; "
                    f"call the {column} {column!r}, and {name!r} then gets the key"
                )
        for name in (name for name in takes.needed_keys if name not in keys):
            if name not in NO_KEYS:
                column = likely_column(record, VERL_PLURALS.get(name, name))
                if self.traits.takes_objects and column not in record:
                    column = column.partition(".")[0]
                return (
                    f"the reward function takes {name!r}, which the prompt's keys {list(keys)} lack; choose one of "
                    f"them, as in --columns '{{{name}: {column}}}' (within any --columns that you "
                    f"have); or set {self.source.key}.kwargs.{name}, or give the parameter a default value"
                )
            if name not in given:
                of_tools = "a model with tools has while it is sampled (model.rs.environment); files do not store it"
                whose = "a run has" if name in OF_A_RUN else of_tools
                return f"the reward function takes {name!r}, which only {whose}; give the parameter a default value"
        if self.traits.check_record is not None:
            try:
                self.traits.check_record(record)
            except ValueError as error:
                return str(error)
        return None

    def applies_to(self, record: dict) -> bool:
        """Return whether a dataset row has the columns that the reward function needs.

        If not, the row may be meant for another reward. In a table with several tasks, each row has the columns of all.
        So for a grader, a null is a missing key.
        """
        present = {key for key, value in self.flat(record).items() if value is not None or not self.traits.is_grader}
        return {*self.parameters.needed_keys} <= {*present, *NO_KEYS}

    def note_optional_keys(self, record: dict) -> None:
        """Remember the columns of a dataset row, and which of them the reward function takes but does not require.

        All columns are added to `noted_keys`, and the optional ones to `optional_keys`. Other rows may lack the
        optional ones.
        """
        self.noted_keys.update(record)
        keys, takes = user_columns(record).keys(), self.parameters
        taken = keys if takes.takes_all else keys & {*takes.keys}
        self.optional_keys.update(taken - {*takes.needed_keys, *PROMPT_KEYS, "messages"})

    def hidden_keys(self, record: dict) -> list[str]:
        """Return the dataset columns that the reward function cannot get, as another argument has their name."""
        others = {*self.parameters.rollout_columns, *self.parameters.constants}
        return [key for key in record if key in others and key not in PROMPT_KEYS]


def check_records(
    functions: Mapping[str, Signature],
    records: Iterable[tuple[str, dict]],
    has_others: bool = False,
    given: Collection[str] = OF_A_RUN,
) -> None:
    """Raise ConfigError if the reward functions could not score the responses to the prompts in `records`.

    With several rewards, a function need not apply to every prompt, but it must apply to at least one.

    Args:
        functions: the signatures, by the names that error messages use.
        records: pairs of a prompt's location, for error messages, and its record.
        has_others: there are rewards of other kinds, which apply to every prompt.
        given: which of the arguments `step`, `trainer_state` and `environments` the command can pass.

    Raises:
        ConfigError: one line with the function, the prompt's location and the fix.
    """
    unused: dict[str, ConfigError | None] = {}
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
    for never_applying in filter(None, unused.values()):
        raise never_applying

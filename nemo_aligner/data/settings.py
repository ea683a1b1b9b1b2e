"""The settings section `model.data`: where the prompts are, and how they are read."""

from collections.abc import Mapping
from typing import Any, Literal

from pydantic import Field, NonNegativeInt, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.common.literal_text import unprotected
from nemo_aligner.common.settings import OpenSection, value_at, without_effect
from nemo_aligner.data.chat.response_format import check_schema
from nemo_aligner.data.labels import LabelSet, given_labels
from nemo_aligner.errors import ConfigError

RESPONSE_FORMAT = "model.data.response_format"
LABELLED_COLUMN = "model.data.labelled_column"
LABELS, LABEL_SET, SFT_ON_LABELS = (f"model.data.{name}" for name in ("labels", "label_set", "sft_on_labels"))


@dataclass(frozen=True, kw_only=True)
class DataSettings(OpenSection):
    """The settings under `model.data`, which name the data files and say how their rows are read."""

    data_impl: Any = Field(
        examples=["jsonl"],
        description="jsonl or json: prompt files, any format; mmap: tokenized files; rollouts: responses with rewards",
    )
    data_prefix: Any = Field(
        examples=[None],
        description="{train: [file], validation: [file], test: [file]}; to blend files: [weight, file, weight, file]",
    )
    held_out: PositiveInt | None = Field(
        None, description="size of the validation set, sampled at random, if data_prefix is a list of files"
    )
    splits_string: Any = Field(
        None,
        description='alternative to held_out: consecutive train, validation and test shares of each file, as "98,1,1"',
    )
    skip_validation_prompts: bool = Field(
        False, description="if data_prefix names each split's files: do not train on the validation files' prompts"
    )
    validation_impl: Literal["json", "jsonl", "rollouts", None] = Field(
        None,
        description="with data_impl=rollouts, what the validation files hold; jsonl: prompts to sample and score; "
        "rollouts: responses, whose loss is measured",
    )
    seq_length: PositiveInt = Field(
        examples=["${model.encoder_seq_length}"], description="maximum tokens of prompt and response together"
    )
    in_order: bool | None = Field(None, description="train in file order instead of shuffling, as for a curriculum")
    drop_last: bool = Field(
        True,
        description="leave out the rows of an epoch that fill no whole step. SFT (data_impl=rollouts) chooses false, "
        "and trains on them in a smaller step",
    )
    columns: dict[str, str] | None = Field(
        None, description="dataset column mapping, such as {messages: question, answer: solution}"
    )
    labels: Any = Field(
        None,
        description="the labels of a classification dataset, as in --labels, or none; null: megatron-rs train finds "
        "them in the data",
    )
    label_set: dict[str, Any] | None = Field(
        None, description="written by megatron-rs train: the labels that it has found, with their column and counts"
    )
    labelled_column: str | None = Field(
        None,
        description='a ClassLabel column whose rows without a label (-1) are left out; "": none; null: megatron-rs '
        "train takes the column of the references",
    )
    sft_on_labels: bool | None = Field(
        None,
        description="true: SFT learns the name of each row's label, not its number; null: true with the grader label, "
        "or if --labels gives names to numbers",
    )
    first_choice: Literal[0, 1] | None = Field(
        None, description="number of the first option, if answers are numbers of options; null: as each file shows"
    )
    added_prompt: str | None = Field(
        None,
        description="example turns and text around the user's message, as JSON text; null: megatron-rs train takes "
        "those that the starting model carries",
    )
    answer_marks: list[str] | None = Field(
        None,
        min_length=3,
        max_length=3,
        description="an assistant turn's header, the markup after it and its end token, at which whole chats in raw "
        "text are split; null: megatron-rs train takes them from the model's template if the data has such chats",
    )
    system_prompt: str | None = Field(None, description="system message for chats that have none")
    chat_template_kwargs: dict[str, Any] | None = Field(
        None, description="variables of the chat template, such as {enable_thinking: false}; a row's own column wins"
    )
    response_format: str | None = Field(
        None,
        description="the JSON Schema that answers must satisfy, as JSON text, or none; null: megatron-rs train takes "
        "it from an OpenAI job that is the reward",
    )
    system_column: bool = Field(
        True, description="use a column named system or system_prompt as the system message; false: ordinary data"
    )
    context_columns: bool = Field(
        True,
        description="a question that columns maps to messages also gets its row's context and input; false: only its "
        "options",
    )
    assistant_turns: Literal["last", "all"] = Field(
        "last",
        description="which turns of a conversation --rollouts trains on; last: those after the last user message. "
        "SFT chooses all for files without rewards",
    )
    every_turn: bool = Field(
        False, description="make a prompt of every assistant turn in a prompt file, with the turns before it as context"
    )
    accepted_answers: bool | None = Field(
        None,
        description="true: SFT learns only the first entry of a list of reference answers; null: true if a reward is "
        "exact_match or math",
    )
    several_answers: bool | None = Field(
        None,
        description="true: accepted_answers also applies to a list of numbers, and to a list that is written as text; "
        "null: true if a reward has this option",
    )
    whole_lists: bool | None = Field(
        None,
        description="true: SFT learns a list of reference answers whole, as JSON, unless accepted_answers is true; "
        "null: true if a reward is json_match",
    )
    allow_empty_prompts: bool = Field(
        False, description="accept records without a prompt, for an environment whose reset gives the task"
    )
    encoding: str | None = Field(None, description="encoding of text files that are not UTF-8, such as cp1252")
    delimiter: str | None = Field(
        None, description="CSV delimiter, or unquoted-tab for TSV without quoting; null: auto-detect"
    )
    num_workers: NonNegativeInt = Field(0, description="data loader worker processes")
    reset_position_ids: bool | None = Field(False, description="restart positions after each EOS token")
    reset_attention_mask: bool | None = Field(False, description="block attention across EOS tokens")
    eod_mask_loss: Any = without_effect(False)
    skip_warmup: Any = without_effect(True)
    dataloader_type: Any = without_effect("single")
    index_mapping_dir: Any = without_effect(None)


def saved_schema(data: Mapping[str, Any] | None) -> str:
    """Return the response format's JSON Schema in the section `model.data` as text, or "" if there is none.

    Raises ConfigError if the schema is invalid.
    """
    text = unprotected(value_at(data, "response_format"))
    if text in (None, "", "none"):
        return ""
    try:
        check_schema(str(text))
    except ValueError as error:
        raise ConfigError(f"{RESPONSE_FORMAT}: {error}; to read it from a file, pass --response-format FILE") from None
    return text


def saved_labels(data: Mapping[str, Any] | None) -> LabelSet | None:
    """Return the classification labels in the settings section `model.data`, or None if it has none.

    The key `label_set`, which `megatron-rs train` writes, takes precedence over the user's key `labels`.
    """
    if (saved := value_at(data, "label_set")) is not None:
        return LabelSet.from_saved(unprotected(saved))
    given = given_labels(unprotected(value_at(data, "labels")))
    return None if given is None else LabelSet.from_entries(given)

"""The section `model.data`: where the prompts are, and how they are read."""

from typing import Any, Literal

from pydantic import Field, NonNegativeInt, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.settings import OpenSection, without_effect


@dataclass(frozen=True, kw_only=True)
class DataSettings(OpenSection):
    """`model.data`."""

    data_impl: Any = Field(
        examples=["jsonl"],
        description="or json; mmap for tokenized files; rollouts for responses to learn from, with their rewards",
    )
    data_prefix: Any = Field(
        examples=[None],
        description="{train: [file], validation: [file], test: [file]}; several files: [weight, file, weight, file]",
    )
    held_out: PositiveInt | None = Field(
        None, description="if data_prefix is a list of files: how many of its prompts to validate on, a random sample"
    )
    splits_string: Any = Field(
        None,
        description='or the shares of its first, next and last lines for training, validation and test: "98,1,1"',
    )
    validation_impl: Literal["json", "jsonl", None] = Field(
        None, description="jsonl: prompts to validate on, with a reward, beside the responses of data_impl=rollouts"
    )
    seq_length: PositiveInt = Field(
        examples=["${model.encoder_seq_length}"], description="maximum tokens of prompt and response together"
    )
    in_order: bool | None = Field(
        None, description="True trains on the prompts in the order of their files, for a curriculum"
    )
    columns: dict[str, str] | None = Field(
        None, description="other names of the files' keys: {messages: question, answer: solution}"
    )
    system_prompt: str | None = Field(None, description="begins chats that have no system message")
    encoding: str | None = Field(None, description="of text files that are not UTF-8, such as cp1252")
    delimiter: str | None = Field(None, description="of CSV files, where it is not plain to see")
    num_workers: NonNegativeInt = Field(0, description="processes that read prompts ahead")
    reset_position_ids: bool | None = Field(False, description="restart positions after each end token")
    reset_attention_mask: bool | None = Field(False, description="block attention across end tokens")
    eod_mask_loss: Any = without_effect(False)
    skip_warmup: Any = without_effect(True)
    dataloader_type: Any = without_effect("single")
    index_mapping_dir: Any = without_effect(None)

"""A Hugging Face sequence classifier as the reward: best-of-N with a reward model."""

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import Field, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.errors import one_line
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.texts import classifier_inputs, whole_chat


@dataclass(frozen=True)
class RewardModel(Grader):
    """The logit that a sequence classifier gives a prompt and its answer, without the reasoning.

    It has its own tokenizer, so it scores the responses of any model; see `classifier_inputs`.
    """

    reward_if_right = None

    model: str = Field(description="a name on the Hugging Face hub, or a folder")
    label: str | int | None = Field(None, description="of a model with several outputs, the name or index of one")
    truncate: bool = Field(False, description="score the beginning of an over-long text, which is otherwise unscored")
    batch_tokens: PositiveInt = Field(8192, description="maximum tokens per forward pass, including padding")
    device: str | None = Field(None, description="such as cpu or cuda:1; null: the GPU, if there is one")

    def __post_init__(self) -> None:
        """Loads the model, so that a wrong name is found before anything is sampled."""
        self._score([self._encode(None, "Hello", "Hello")])

    def __call__(self, prompts: Sequence[str], responses: Sequence[str], records: Sequence[Mapping]) -> list:
        """A float for each response, or a ValueError for one that is too long."""
        rows = zip(prompts, responses, records, strict=True)
        inputs = [
            self._encode(whole_chat(prompt, response, record), prompt, response) for prompt, response, record in rows
        ]
        lengths = [len(each["input_ids"]) for each in inputs]
        rewards: list = [
            ValueError(f"{length} tokens exceed the reward model's {self._limit}; see its option truncate")
            for length in lengths
        ]
        waiting = sorted(
            (row for row, length in enumerate(lengths) if length <= self._limit), key=lambda row: -lengths[row]
        )
        while waiting:
            size = max(1, self.batch_tokens // lengths[waiting[0]]) if self._can_pad else 1
            batch, waiting = waiting[:size], waiting[size:]
            for row, reward in zip(batch, self._score([inputs[row] for row in batch]), strict=True):
                rewards[row] = reward
        return rewards

    def _encode(self, chat: list[dict] | None, prompt: str, response: str) -> dict[str, list[int]]:
        limit = {"truncation": True, "max_length": self._limit} if self.truncate else {"verbose": False}
        return classifier_inputs(self._tokenizer, chat, prompt, response, **limit)

    def _score(self, inputs: list[dict[str, list[int]]]) -> list[float]:
        import torch

        batch = self._tokenizer.pad(inputs, padding=len(inputs) > 1, padding_side="right", return_tensors="pt")
        with torch.inference_mode():
            return self._model(**batch.to(self._model.device)).logits[:, self._output].float().tolist()

    @property
    def _can_pad(self) -> bool:
        """A decoder finds the last token of a row by the pad token of its config."""
        pad_id = self._tokenizer.pad_token_id
        return pad_id is not None and pad_id == getattr(self._config, "pad_token_id", None)

    @functools.cached_property
    def _limit(self) -> int:
        positions = getattr(self._config, "max_position_embeddings", None)
        return min(self._tokenizer.model_max_length, positions or 2**31)

    @functools.cached_property
    def _output(self) -> int:
        labels = self._config.id2label
        if self.label is None and len(labels) == 1:
            return 0
        for index, name in labels.items():
            if self.label in (index, name):
                return index
        raise ValueError(
            f"label={self.label}: {self.model} has the outputs {', '.join(labels.values())}; choose one with "
            f"--kwargs '{{label: {labels[len(labels) - 1]}}}'"
        )

    @functools.cached_property
    def _config(self) -> Any:
        config = self._load("AutoConfig")
        if not any(name.endswith("ForSequenceClassification") for name in config.architectures or ()):
            # transformers would add a random head
            raise ValueError(
                f"model={self.model} is a {', '.join(config.architectures or ['model'])}, not a sequence classifier; "
                "give a reward model, or use a chat model through --reward judge"
            )
        return config

    @functools.cached_property
    def _tokenizer(self) -> Any:
        _ = self._output  # checks the config before more is downloaded
        return self._load("AutoTokenizer")

    @functools.cached_property
    def _model(self) -> Any:
        import torch

        device = torch.device(self.device or ("cuda" if torch.cuda.is_available() else "cpu"))
        dtype = torch.float32 if device.type == "cpu" else "auto"
        return self._load("AutoModelForSequenceClassification", dtype=dtype).to(device).eval()

    def _load(self, kind: str, **options: object) -> Any:
        import transformers

        transformers.logging.disable_progress_bar()
        try:
            return getattr(transformers, kind).from_pretrained(
                str(Path(self.model).expanduser()), trust_remote_code=False, **options
            )
        except (OSError, ValueError) as error:
            raise ValueError(
                f"model={self.model} cannot be loaded as a reward model ({one_line(str(error), 200)}); give a name "
                "on the Hugging Face hub or a folder, or name your own function as path/to/file.py:function"
            ) from None

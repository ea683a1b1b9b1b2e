"""Generation by NeMo's `generate`, for scripts that call it and for subclasses that override it."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
from megatron.core import parallel_state
from nemo.collections.nlp.modules.common.lm_utils import pad_batch
from nemo.collections.nlp.modules.common.text_generation_strategy import GPTModelTextGenerationStrategy
from nemo.collections.nlp.modules.common.text_generation_utils import (
    get_default_length_params,
    get_default_sampling_params,
)

from nemo_aligner.common.device import current_device
from nemo_aligner.common.log import warn_once
from nemo_aligner.common.tensors import batch_pad_to_fixed_len
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp
from nemo_aligner.generation.ends import end_strings_of
from nemo_aligner.generation.model_defaults import generation_config_of, suppressed_tokens
from nemo_aligner.generation.request import SamplingRequest


class GeneratingModel(Protocol):
    """The part of `MegatronGPTRSModel` that samples through methods which a subclass may override."""

    cfg: Any
    tokenizer: Any

    def infer(self, inference_batch: dict) -> dict[str, torch.Tensor]: ...

    def generate(
        self, inputs: Any, length_params: Any, sampling_params: Any = None, *, strategy: Any = None
    ) -> Any: ...


class TrackLengthGPTModelTextGenerationStrategy(GPTModelTextGenerationStrategy):
    """A generation strategy that records where each row ended, to report its length (prompt, response and end token).

    Args:
        model: the actor.
        context_lengths: prompt lengths, int64 [B].
        max_length: tokens that each row may generate, counted from the end of its own prompt.
        min_length: tokens that each row generates before a token may end it.
    """

    def __init__(self, model, context_lengths: torch.Tensor, max_length: int, min_length: int = 0):
        super().__init__(model)
        self.context_lengths = context_lengths
        self.max_length = max_length
        self.min_length = min_length
        self._end_position = torch.full_like(context_lengths, -1)

    def end_of_generation_condition(
        self, tokens: torch.Tensor, prev: torch.Tensor, eod_id: int, end_strings: list[str]
    ) -> torch.Tensor:
        """Return which rows have an end token or complete a stop string at the newest position t, bool [B].

        For each row, also record the first such position between `min_length` and `max_length` generated tokens.
        Called on the last pipeline stage, once per position.

        Args:
            tokens: everything up to and including position t, int64 [B, t + 1].
            prev: the ids drawn at t, int64 [B].

        Raises:
            RuntimeError: if `tokens` and `context_lengths` differ in their number of rows.
        """
        if tokens.size(0) != self.context_lengths.size(0):
            raise RuntimeError(f"{tokens.size(0)} rows of tokens, but {self.context_lengths.size(0)} prompt lengths")
        position = tokens.size(1) - 1
        num_generated = position - self.context_lengths
        may_end = (num_generated >= self.min_length) & (num_generated < self.max_length)
        undecided = may_end & (self._end_position < 0)
        is_end = self._ends_with_token_or_string(tokens, prev, undecided, eod_id, end_strings)
        self._end_position.masked_fill_(undecided & is_end, position)
        return is_end

    def get_lengths(self) -> torch.Tensor:
        """Return each row's final length, int64 [B], on every rank of the replica. All pipeline ranks call it together.

        For a row that ended within `max_length` tokens, the length is the position after its end token. For any other
        row, it is the prompt's length plus `max_length`.
        """
        return self._final_state()[0]

    def get_is_end(self) -> torch.Tensor:
        """Return which rows ended within `max_length` tokens, bool [B]. All pipeline ranks call it together."""
        return self._final_state()[1]

    def _final_state(self) -> tuple[torch.Tensor, torch.Tensor]:
        end_position = None
        if parallel_state.is_pipeline_last_stage(ignore_virtual=True):
            end_position = self._end_position
        end_position = broadcast_tensor_within_pp(end_position)
        is_end = end_position >= 0
        return torch.where(is_end, end_position + 1, self.context_lengths + self.max_length), is_end

    def end_token_ids(self, eod_id: int, end_strings: list[str]) -> list[int]:
        """Return the ids that end a response by themselves: the model's end tokens, and single-token stop strings."""
        return sorted({eod_id, *end_strings_of(end_strings, self.model.tokenizer).token_ids})

    def _ends_with_token_or_string(self, tokens, prev, undecided, eod_id, end_strings) -> torch.Tensor:
        is_end = torch.isin(prev, torch.tensor(self.end_token_ids(eod_id, end_strings), device=prev.device))
        strings, newest = end_strings_of(end_strings, self.model.tokenizer), prev.tolist()
        for row in (undecided & ~is_end).nonzero().flatten().tolist():
            if strings.may_be_completed_by(newest[row]):
                is_end[row] = strings.ending(tokens[row].tolist()) != ""
        return is_end


def generate_arguments(policy: GeneratingModel, inputs: Any, length_params: Mapping | None, strategy: Any) -> tuple:
    """Return the arguments `inputs` and `strategy` for NeMo's `generate`.

    A list of texts becomes padded tokens and their lengths. A missing strategy becomes NeMo's strategy for GPT models.
    """
    if isinstance(inputs, list) and all(isinstance(text, str) for text in inputs):
        tokenizer, max_length = policy.tokenizer, (length_params or get_default_length_params())["max_length"]
        columns = pad_batch([prompt_ids(text, tokenizer) for text in inputs], tokenizer.eos_id, max_length)
        inputs = tuple(torch.tensor(column, device=current_device()) for column in columns)
    # NeMo would choose the same strategy, after importing its vision models, which need torchvision.
    return inputs, strategy or GPTModelTextGenerationStrategy(policy)


def respond_by_generate(policy: GeneratingModel, prompts: Sequence[Prompt], request: SamplingRequest) -> list[Rollout]:
    """Sample one rollout for each prompt with `policy.generate`. All ranks of a replica call this together.

    Raises:
        AssertionError: if `generate` returns fewer tokens than were counted during generation.
    """
    if any(suppressed_tokens(generation_config_of(policy.cfg))):
        warn_once("an overridden generate() does not suppress the tokens that the model's generation_config.json lists")
    limits, eos_id = {"max_length": request.max_length, "min_length": request.min_length}, policy.tokenizer.eos_id
    starts = [len(prompt.tokens) for prompt in prompts]
    tokens = batch_pad_to_fixed_len([each.tokens for each in prompts], max(starts) + limits["max_length"], eos_id)
    lengths = torch.tensor(starts, device=current_device())
    strategy = TrackLengthGPTModelTextGenerationStrategy(policy, lengths, limits["max_length"], limits["min_length"])
    # These two options would change the form of the result.
    sampling = {**get_default_sampling_params(), **request.params, "compute_logprob": False, "all_probs": False}
    result = policy.generate(
        inputs=(tokens.to(current_device()), lengths), length_params=limits, sampling_params=sampling, strategy=strategy
    )
    is_last = parallel_state.is_pipeline_last_stage(ignore_virtual=True)
    rows = broadcast_tensor_within_pp(torch.as_tensor(result["token_ids"]).to(current_device()) if is_last else None)
    ends, are_ended = strategy.get_lengths().tolist(), strategy.get_is_end().tolist()
    assert rows.size(1) >= max(ends), f"generate returned {rows.size(1)} tokens a row; its strategy counted {max(ends)}"
    return [
        Rollout(prompt, row[start:end], is_end)
        for prompt, row, start, end, is_end in zip(prompts, rows.cpu(), starts, ends, are_ended, strict=True)
    ]

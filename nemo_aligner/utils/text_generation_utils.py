"""A generation strategy for NeMo's `generate` that tracks final lengths, and a check of finished responses.

This library's own rollouts do not need them; existing scripts do.

Legend: B rows; t the position of the newest token; a row's budget is its `max_length`, the tokens it may generate.
"""

import torch

from nemo_aligner.data.nlp.prompt_tokens import tokenize_batch  # noqa: F401
from nemo_aligner.generation.ends import end_strings_of
from nemo_aligner.models.nlp.gpt.length_strategy import TrackLengthGPTModelTextGenerationStrategy  # noqa: F401


def verify_is_valid_and_clamp_range_(
    response_tokens: torch.Tensor,
    response_lengths: torch.Tensor,
    strategy,
    tokenizer,
    end_strings: list[str] | None = None,
) -> torch.Tensor:
    """Which rows end properly and contain only ids of the vocabulary, bool [B].

    A row ends properly if its token at `response_lengths - 1`, or the text up to there, is an end by the strategy's
    rule. Ids outside [0, vocab_size) are clamped into that range in place.

    Args:
        response_tokens: prompt, response and padding, int64 [B, S]. Modified in place.
        response_lengths: int64 [B].
    """
    end_ids = strategy.end_token_ids(tokenizer.eos_id, end_strings or [])
    strings = end_strings_of(end_strings or [], tokenizer)
    in_range = ((response_tokens >= 0) & (response_tokens < tokenizer.vocab_size)).all(dim=-1)
    response_tokens.clamp_(0, tokenizer.vocab_size - 1)
    last_tokens = response_tokens.gather(1, (response_lengths - 1).clamp(min=0).unsqueeze(1)).squeeze(1)
    is_end = torch.isin(last_tokens, torch.tensor(end_ids, device=last_tokens.device))
    for row in (~is_end).nonzero().flatten().tolist():
        is_end[row] = strings.ending(response_tokens[row, : int(response_lengths[row])].tolist()) != ""
    return is_end & in_range & (response_lengths > 0)

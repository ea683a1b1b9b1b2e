"""Checks the form of the tensors that a script passes to `infer`, `get_loss_and_metrics` and `token_logprobs`.

Shapes: B sequences, P the padded prompt length, S the padded sequence length.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

_PAD_ON_THE_RIGHT = 'pad on the right, as the tokenizer does with padding_side="right"'


def checked_prompts(batch: Mapping, tokenizer: Any, vocab_size: int) -> list[torch.Tensor]:
    """Return the prompts of a batch for `infer` without their padding, each int64 [length] on the CPU.

    Raises:
        ValueError: if `text` or `length` is missing or malformed, or a prompt is padded on the left.
    """
    text, lengths = _integers(batch, "text", "B", "P"), _integers(batch, "length", "B")
    width = text.size(1)
    if len(lengths) != len(text) or ((lengths < 0) | (lengths > width)).any():
        raise ValueError(
            f"the batch's length must count the tokens of each row of text {list(text.shape)}, but it is "
            f"{lengths.tolist()!s:.80}"
        )
    is_padding = torch.isin(text, _padding_ids(tokenizer)) | (text < 0)
    for row, length in enumerate(lengths.tolist()):
        num_padding = (width - length) or 2  # a length may count the padding; a single such token may be BOS
        if length > 0 and is_padding[row, :num_padding].all() and not is_padding[row, -1]:
            raise ValueError(f"row {row} of the batch's text is padded on the left; {_PAD_ON_THE_RIGHT}")
    _check_ids(text[torch.arange(width) < lengths[:, None]], "text", vocab_size)
    return [ids[:length] for ids, length in zip(text, lengths.tolist(), strict=True)]


def checked_rows(batch: Mapping, tokenizer: Any, vocab_size: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a training batch's `response_tokens`, int64 [B, S], and its `mask`, float32 [B, S - 1], on the CPU.

    Raises:
        ValueError: if either is missing or malformed, if the mask reaches past the batch's `response_lengths`, or if a
            row has padding before a trained token.
    """
    tokens, mask = _integers(batch, "response_tokens", "B", "S"), _tensor(batch, "mask").float()
    _check_ids(tokens, "response_tokens", vocab_size)
    expected = [len(tokens), tokens.size(1) - 1]
    if list(mask.shape) != expected:
        raise ValueError(
            f"the batch's mask is {list(mask.shape)}, but must be {expected}: entry t says whether token t + 1 of "
            "response_tokens is trained on. Use create_mask, or drop the first column of a mask over the tokens"
        )
    if not mask.isfinite().all() or (not batch["mask"].is_floating_point() and (mask > 1).any()):
        raise ValueError("the batch's mask must be 1 for trained tokens and 0 for others, not NaN, infinite or an id")
    is_trained = mask != 0
    lengths = batch.get("response_lengths")
    if isinstance(lengths, torch.Tensor) and lengths.numel() == len(tokens):
        is_past_end = torch.arange(1, tokens.size(1)) >= lengths.cpu().reshape(-1, 1)
        for row in _rows_with(is_trained & is_past_end):
            raise ValueError(
                f"row {row} of the batch's mask trains on padding, past its response_lengths; these lengths include "
                "the prompt, and entry t of the mask belongs to token t + 1"
            )
    is_padding = _padding_of(batch, tokens, is_trained, tokenizer)
    for row in _rows_with(is_trained & is_padding[:, :1]):
        raise ValueError(f"row {row} of the batch's response_tokens is padded on the left; {_PAD_ON_THE_RIGHT}")
    for row in _rows_with(is_trained & (is_padding.cumsum(dim=1)[:, :-1] > 0)):
        raise ValueError(
            f"row {row} of the batch's attention_mask is 0 before a trained token, but the model attends to all "
            "earlier tokens; remove those tokens if they are padding, and otherwise leave out attention_mask"
        )
    return tokens, mask


def checked_ids(ids: torch.Tensor | Sequence[int], mask: torch.Tensor, vocab_size: int) -> torch.Tensor:
    """Return the `ids` of `token_logprobs` as int64 [B, S - 1, K] on the CPU, with 0 where `mask` is 0.

    Raises:
        ValueError: if they have another shape or dtype, or the model has no such id.
    """
    tensor = torch.as_tensor(ids).cpu()
    has_shape = tensor.dim() == 1 or tensor.shape[:-1] == mask.shape
    if not has_shape or tensor.is_floating_point() or tensor.dtype == torch.bool:
        raise ValueError(
            f"ids must be int64 [{mask.size(0)}, {mask.size(1)}, K], with K ids for each entry of the mask, or [K] "
            f"for all entries, not {tensor.dtype} {list(tensor.shape)}"
        )
    tensor = torch.where(mask[..., None] != 0, tensor.long(), 0)
    for unknown in tensor[(tensor < 0) | (tensor >= vocab_size)][:1].tolist():
        raise ValueError(
            f"ids has {unknown}, but the model's ids are 0 to {vocab_size - 1}; a teacher needs the same tokenizer. If "
            "it only has a larger embedding table, clamp such ids and mask their terms"
        )
    return tensor


def _padding_of(batch: Mapping, tokens: torch.Tensor, is_trained: torch.Tensor, tokenizer: Any) -> torch.Tensor:
    """Return which tokens are known to be padding, bool [B, S].

    An `attention_mask` as in transformers shows that. Otherwise it takes two untrained padding tokens, because a single
    one may be the BOS token.
    """
    attended = batch.get("attention_mask")
    if isinstance(attended, torch.Tensor) and attended.shape == tokens.shape:
        return attended.cpu() == 0
    begins_with_padding = torch.isin(tokens[:, :2], _padding_ids(tokenizer)).all(dim=1)
    is_padding = torch.zeros_like(tokens, dtype=torch.bool)
    is_padding[:, :1] = (begins_with_padding & ~is_trained[:, :1].any(dim=1))[:, None]
    return is_padding


def _padding_ids(tokenizer: Any) -> torch.Tensor:
    """Return the ids with which scripts pad: the tokenizer's, and 0, the default of torch's `pad`."""
    ids = (0, tokenizer.eos_id, getattr(tokenizer, "pad_id", None))
    return torch.tensor([token for token in ids if token is not None])


def _rows_with(is_found: torch.Tensor) -> list[int]:
    return is_found.any(dim=1).nonzero().flatten().tolist()


def _tensor(batch: Mapping, name: str) -> torch.Tensor:
    if name not in batch:
        raise ValueError(f"the batch has no {name!r}; its keys are {list(batch)}")
    if not isinstance(batch[name], torch.Tensor):
        raise ValueError(f"the batch's {name} must be a tensor, not a {type(batch[name]).__name__}")
    return batch[name].detach().cpu()


def _integers(batch: Mapping, name: str, *sizes: str) -> torch.Tensor:
    tensor = _tensor(batch, name)
    if tensor.dim() != len(sizes) or tensor.is_floating_point() or tensor.dtype == torch.bool:
        raise ValueError(
            f"the batch's {name} must be int64 [{', '.join(sizes)}], not {tensor.dtype} {list(tensor.shape)}"
        )
    return tensor.long()


def _check_ids(ids: torch.Tensor, name: str, vocab_size: int) -> None:
    for unknown in ids[(ids < 0) | (ids >= vocab_size)][:1].tolist():
        raise ValueError(
            f"the batch's {name} has the token id {unknown}, but the model's ids are 0 to {vocab_size - 1}; use the "
            "model's own tokenizer, and pad with its eos_id"
        )

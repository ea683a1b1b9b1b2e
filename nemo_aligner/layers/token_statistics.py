"""Entropies, log-probabilities of given ids, and the most likely ids, over a vocabulary that is split in pieces.

Each piece of a rank's logits is reduced to a few numbers per position. The pieces are merged, and then in the same way
the shards of the tensor-parallel ranks. The result is one float32 table [R, K + 2 * top_k + 1], equal on these ranks.
Its columns are the log-probabilities of the K given ids and of the `top_k` most likely ones, the entropy, and those
most likely ids, which float32 holds exactly. A backward pass needs a query without `top_k`.

Legend: R positions, H hidden size, V padded vocabulary over all TP ranks, C entries of a piece, K given ids.
"""

import functools
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from megatron.core import parallel_state

from nemo_aligner.layers.attend import softcapped
from nemo_aligner.layers.logprobs import locate, num_tokens_here
from nemo_aligner.layers.target_logprobs import OutputLayer, piece_slices

_LOWEST_LOGIT = -1e30  # in place of minus infinity, whose product with a probability of 0 is NaN


class Query(NamedTuple):
    """The ids whose log-probabilities are wanted at each position, int64 [R, K], and the number of most likely ids."""

    ids_RK: torch.Tensor
    top_k: int = 0


class _Summary(NamedTuple):
    """A part of the vocabulary. `entropy_R` is that within the part, and `given_RK` has 0 for an id outside of it."""

    log_norm_R: torch.Tensor
    entropy_R: torch.Tensor
    given_RK: torch.Tensor
    top_logits: torch.Tensor
    top_ids: torch.Tensor


class StatisticsOfHidden(torch.autograd.Function):
    """`apply(hidden_RH, weight_VH, query, layer)` returns the table, with one piece of the logits in memory at a time.

    `hidden_RH` and `weight_VH` are as in `TargetLogprobs`. All ranks of the tensor-parallel group must call it.
    """

    @staticmethod
    def forward(
        ctx: Any, hidden_RH: torch.Tensor, weight_VH: torch.Tensor, query: Query, layer: OutputLayer
    ) -> torch.Tensor:
        pieces = ((piece, softcapped(x, layer.softcap)) for piece, x in layer.pieces(hidden_RH, weight_VH))
        whole = _summary_of_vocabulary(pieces, query, _first_id(len(weight_VH)))
        ctx.save_for_backward(hidden_RH, weight_VH, query.ids_RK, whole.log_norm_R, whole.entropy_R)
        ctx.layer = layer
        return _table(whole)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad_table: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        hidden_RH, weight_VH, ids_RK, log_norm_R, entropy_R = ctx.saved_tensors
        places_RK = ids_RK - _first_id(len(weight_VH))
        softcap = ctx.layer.softcap

        def gradient_of(piece: slice, logits_RC: torch.Tensor) -> torch.Tensor:
            logits_RC = softcapped(logits_RC, softcap)
            grad_RC = _piece_gradient(logits_RC, places_RK - piece.start, log_norm_R, entropy_R, grad_table)
            return grad_RC if softcap is None else grad_RC * (1 - (logits_RC / softcap).square())

        return *ctx.layer.gradients(hidden_RH, weight_VH, gradient_of, ctx.needs_input_grad[1]), None, None


class StatisticsOfLogits(torch.autograd.Function):
    """`apply(logits_RV, query, num_tokens)` returns the table for this rank's logits [R, V / TP].

    Ids from `num_tokens` on are padding. All ranks of the tensor-parallel group must call it.
    """

    @staticmethod
    def forward(ctx: Any, logits_RV: torch.Tensor, query: Query, num_tokens: int | None) -> torch.Tensor:
        whole = _summary_of_vocabulary(_pieces_of(logits_RV, num_tokens), query, _first_id(logits_RV.size(1)))
        ctx.save_for_backward(logits_RV, query.ids_RK, whole.log_norm_R, whole.entropy_R)
        ctx.num_tokens = num_tokens
        return _table(whole)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad_table: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        logits_RV, ids_RK, log_norm_R, entropy_R = ctx.saved_tensors
        places_RK = ids_RK - _first_id(logits_RV.size(1))
        grad_RV = torch.zeros_like(logits_RV)
        for piece, logits_RC in _pieces_of(logits_RV, ctx.num_tokens):
            grad_RV[:, piece] = _piece_gradient(logits_RC, places_RK - piece.start, log_norm_R, entropy_R, grad_table)
        return grad_RV, None, None


def _first_id(shard_size: int) -> int:
    return parallel_state.get_tensor_model_parallel_rank() * shard_size


def _pieces_of(logits_RV: torch.Tensor, num_tokens: int | None) -> Iterator[tuple[slice, torch.Tensor]]:
    for piece in piece_slices(len(logits_RV), num_tokens_here(logits_RV.size(1), num_tokens)):
        yield piece, logits_RV[:, piece].clamp(min=_LOWEST_LOGIT)


def _summary_of_vocabulary(pieces: Iterable[tuple[slice, torch.Tensor]], query: Query, first_id: int) -> _Summary:
    summaries = (_summary_of_piece(logits_RC, query, first_id + piece.start) for piece, logits_RC in pieces)
    shard = functools.reduce(_merged, summaries, _summary_of_nothing(query))
    group = parallel_state.get_tensor_model_parallel_group()
    shards = [_Summary(*map(torch.empty_like, shard)) for _ in range(group.size())]
    for own, of_ranks in zip(shard, zip(*shards, strict=True), strict=True):
        if own.numel() > 0:
            torch.distributed.all_gather(list(of_ranks), own, group=group)
    return functools.reduce(_merged, shards)


def _summary_of_nothing(query: Query) -> _Summary:
    ids_RK = query.ids_RK
    return _Summary(
        log_norm_R=ids_RK.new_full((len(ids_RK),), _LOWEST_LOGIT, dtype=torch.float32),
        entropy_R=ids_RK.new_zeros(len(ids_RK), dtype=torch.float32),
        given_RK=ids_RK.new_zeros(ids_RK.shape, dtype=torch.float32),
        top_logits=ids_RK.new_full((len(ids_RK), query.top_k), -torch.inf, dtype=torch.float32),
        top_ids=ids_RK.new_zeros(len(ids_RK), query.top_k),
    )


def _summary_of_piece(logits_RC: torch.Tensor, query: Query, first_id: int) -> _Summary:
    """Summarize the logits of the ids from `first_id` on, and overwrite them."""
    logits_RC = logits_RC.float()
    is_here_RK, places_RK = locate(query.ids_RK - first_id, logits_RC.size(1))
    given_RK = torch.where(is_here_RK, logits_RC.gather(1, places_RK), 0.0)
    top = logits_RC.topk(min(query.top_k, logits_RC.size(1)))
    maxima_R = logits_RC.amax(dim=1)
    shifted_RC = logits_RC.sub_(maxima_R[:, None])
    exps_RC = shifted_RC.exp()
    sums_R = exps_RC.sum(dim=1)
    return _Summary(
        log_norm_R=maxima_R + sums_R.log(),
        entropy_R=sums_R.log() - exps_RC.mul_(shifted_RC).sum(dim=1) / sums_R,
        given_RK=given_RK,
        top_logits=top.values,
        top_ids=top.indices + first_id,
    )


def _merged(first: _Summary, second: _Summary) -> _Summary:
    """Return the summary of two parts. The entropy is that of choosing a part, plus the mean of theirs."""
    log_norms = torch.stack((first.log_norm_R, second.log_norm_R))
    shares = log_norms.softmax(dim=0)
    entropies = torch.stack((first.entropy_R, second.entropy_R))
    top = torch.cat((first.top_logits, second.top_logits), dim=1).topk(first.top_logits.size(1))
    return _Summary(
        log_norm_R=log_norms.logsumexp(dim=0),
        entropy_R=(shares * entropies + torch.special.entr(shares)).sum(dim=0),
        given_RK=first.given_RK + second.given_RK,
        top_logits=top.values,
        top_ids=torch.cat((first.top_ids, second.top_ids), dim=1).gather(1, top.indices),
    )


def _table(whole: _Summary) -> torch.Tensor:
    log_norm_R1 = whole.log_norm_R[:, None]
    columns = (whole.given_RK - log_norm_R1, whole.top_logits - log_norm_R1, whole.entropy_R[:, None], whole.top_ids)
    return torch.cat([column.float() for column in columns], dim=1)


def _piece_gradient(
    logits_RC: torch.Tensor,
    places_RK: torch.Tensor,
    log_norm_R: torch.Tensor,
    entropy_R: torch.Tensor,
    grad_table: torch.Tensor,
) -> torch.Tensor:
    """Return the gradient of a piece's logits in their dtype. `places_RK` are the given ids, relative to the piece.

    The log-probability of an id has the gradient `one_hot - p`, and the entropy has `-p * (log p + entropy)`.
    """
    num_given = places_RK.size(1)
    grad_given_RK = grad_table[:, :num_given]
    grad_entropy_R = grad_table[:, num_given]
    offset_R = grad_given_RK.sum(dim=1) + grad_entropy_R * entropy_R
    logprobs_RC = logits_RC - log_norm_R[:, None]
    grad_RC = logprobs_RC.exp()
    grad_RC *= logprobs_RC.mul_(-grad_entropy_R[:, None]).sub_(offset_R[:, None])
    is_here_RK, places_RK = locate(places_RK, logits_RC.size(1))
    grad_RC.scatter_add_(1, places_RK, grad_given_RK * is_here_RK)
    return grad_RC.to(logits_RC.dtype)

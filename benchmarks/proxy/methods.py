"""Each method samples responses to a step's prompts and gives every response a loss weight."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from benchmarks.proxy.model import Model
from benchmarks.proxy.task import END, MAX_RESPONSE, is_correct, response_mask
from nemo_aligner.sampling.retry import MAX_TOKENS_WITH_THRESHOLD


@dataclass(frozen=True)
class Samples:
    """
    Attributes:
        responses: int64 [prompts, samples, MAX_RESPONSE].
        correct: float32 [prompts, samples]; 0 where nothing was sampled.
    """

    responses: Tensor
    correct: Tensor
    num_tokens: int


def sample(
    model: Model, prompts: Tensor, answers: Tensor, rounds: tuple[int, ...], dice: torch.Generator, retry_at: int = -1
) -> Samples:
    """Each round samples only the prompts that have no correct response yet.

    Args:
        retry_at: the samples after which only prompts with short responses go on. No two problems share a response.
    """
    goes_on, is_stuck = torch.ones(len(prompts), dtype=torch.bool), None
    responses = torch.full((len(prompts), sum(rounds), MAX_RESPONSE), END)
    correct, first, num_tokens = torch.zeros(len(prompts), sum(rounds)), 0, 0
    for size in rounds:
        if first == retry_at:
            lengths = torch.stack([response_mask(each[:first]).sum() for each in responses]) / first
            goes_on = lengths <= MAX_TOKENS_WITH_THRESHOLD
            is_stuck = torch.tensor([2 * len(each[:first].unique(dim=0)) <= first for each in responses])
        rows = ((correct.sum(1) == 0) & goes_on).nonzero()[:, 0]
        if len(rows) == 0:
            break
        explores = None if is_stuck is None else is_stuck[rows].repeat_interleave(size)
        new = model.sample(prompts[rows].repeat_interleave(size, 0), dice, explores)
        responses[rows, first : first + size] = new.view(len(rows), size, -1)
        correct[rows, first : first + size] = (
            is_correct(new, answers[rows].repeat_interleave(size)).view(-1, size).float()
        )
        first, num_tokens = first + size, num_tokens + int(response_mask(new).sum())
    return Samples(responses, correct, num_tokens)


def first_correct(correct: Tensor) -> Tensor:
    return correct * (correct.cumsum(1) == 1)


def all_correct(correct: Tensor) -> Tensor:
    """Every solved prompt has the same total weight."""
    return correct / correct.sum(1, keepdim=True).clamp(min=1)


def maxrl(correct: Tensor) -> Tensor:
    """arXiv:2602.02710."""
    rate = correct.mean(1, keepdim=True)
    return (correct - rate) / rate.clamp(min=1e-6)


def grpo(correct: Tensor) -> Tensor:
    """One update per batch, so that the ratio is 1 and clipping has no effect; no KL term, as is TRL's default."""
    return (correct - correct.mean(1, keepdim=True)) / (correct.std(1, keepdim=True) + 1e-4)


def loss_of(model: Model, prompts: Tensor, responses: Tensor, weights: Tensor) -> Tensor | None:
    """The weighted mean over the trained tokens; None if there are none."""
    rows, columns = weights.nonzero(as_tuple=True)
    if len(rows) == 0:
        return None
    chosen = responses[rows, columns]
    token_weights = weights[rows, columns, None] * response_mask(chosen)
    return -(model.logprobs(prompts[rows], chosen) * token_weights).sum() / token_weights.abs().sum()


@dataclass(frozen=True)
class Method:
    """`rounds`: the samples that an unsolved prompt gets in each round, about as in the library on a CPU."""

    rounds: tuple[int, ...]
    weigh: Callable[[Tensor], Tensor]
    retry_at: int = -1


METHODS = {
    "first_of_32": Method((2, 4, 8, 18), first_correct),
    "first_of_8": Method((2, 2, 4), first_correct),
    "first_of_4": Method((2, 2), first_correct),
    "first_of_4_retried": Method((2, 2, 10, 18), first_correct, retry_at=4),
    "all_sampled_of_8": Method((2, 2, 4), all_correct),
    "all_of_4": Method((4,), all_correct),
    "maxrl_8": Method((8,), maxrl),
    "grpo_8": Method((8,), grpo),
    "grpo_4": Method((4,), grpo),
}

"""Log-probabilities of given tokens, and what else a loss needs of the policy's distribution.

Shapes: B sequences, S their padded length, K given ids.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any

import torch

from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.data.rollout_groups import Rollouts
from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_checks import checked_ids
from nemo_aligner.models.nlp.gpt.batch_share import BatchShare
from nemo_aligner.models.nlp.gpt.direct_use import batch_of
from nemo_aligner.models.nlp.gpt.lora_setup import without_adapters
from nemo_aligner.models.nlp.gpt.operations import operation
from nemo_aligner.models.nlp.gpt.table_gradient import TableGradient
from nemo_aligner.models.nlp.gpt.token_tables import TableQuery, table_of


@dataclass(frozen=True)
class TokenStatistics:
    """The policy's distribution at each position of a batch's mask, in nats. All entries are 0 where the mask is 0.

    Attributes:
        logprobs: float32 [B, S - 1], of the batch's own tokens.
        entropy: float32 [B, S - 1].
        id_logprobs: float32 [B, S - 1, K], of the given ids.
        top_logprobs, top_ids: float32 and int64 [B, S - 1, top_k], of the most likely ids, in descending order.
    """

    logprobs: torch.Tensor
    entropy: torch.Tensor
    id_logprobs: torch.Tensor
    top_logprobs: torch.Tensor
    top_ids: torch.Tensor


def token_logprobs(
    policy: passes.PipelineModel,
    batch: Mapping | Rollouts,
    *,
    grad: bool = False,
    adapters: bool = True,
    entropy: bool = False,
    ids: torch.Tensor | Sequence[int] | None = None,
    top_k: int | None = None,
) -> Any:
    """Return the log-probabilities of the batch's trained tokens, at temperature 1 and without dropout. Collective.

    Args:
        batch: as in `get_loss_and_metrics`. Only `response_tokens` and where `mask` is not 0 matter.
        grad: the result takes part in autograd. `backward()` is then collective: it runs the pipeline's forward and
            backward pass, and adds the mean of the replicas' gradients to the parameters' `grad`.
        adapters: False switches the LoRA adapters off, which gives the reference policy's values.
        entropy: also return the entropies.
        ids: also return the log-probabilities of these token ids, int64 [B, S - 1, K], or [K] for all positions.
        top_k: also return so many of the most likely ids, with their log-probabilities.

    Returns:
        float32 [B, S - 1] in nats on the mask's device, and 0 where the mask is 0. With `entropy`, `ids` or `top_k`,
        a `TokenStatistics` whose `logprobs` are these values.

    Raises:
        ValueError: for a malformed batch, `ids` or `top_k`, or for `grad` without adapters.
        ConfigError: for `adapters=False` without LoRA.
        RuntimeError: in `backward()`, if the weights have changed since this call.
    """
    if grad and not adapters:
        raise ValueError("with adapters=False no trained weight is used, so there is no gradient; leave out grad=True")
    batch = batch_of(policy, batch)
    with operation(policy), contextlib.nullcontext() if adapters else without_adapters(policy):
        share = BatchShare(policy, {name: column for name, column in batch.items() if name != "weights"})
        is_plain = not entropy and ids is None and top_k is None
        query = None if is_plain else _query(policy, share, ids, top_k)
        if grad:
            policy.learner.equalize_copies()
        table = table_of(policy, share, query)[:, : share.batch["mask"].size(1)]
        num_top = 0 if query is None else query.top_k
        values = table[..., : table.size(2) - num_top].clone()
        top_ids = table[..., table.size(2) - num_top :].long()
        if grad:
            with_top_ids = None if query is None else TableQuery(torch.cat((query.ids, top_ids), dim=2))
            TableGradient(policy, share.batch, with_top_ids).attach_(values)
    device = batch["mask"].device
    if query is None:
        return values[..., 0].to(device, copy=True)
    num_given = query.ids.size(2)
    return TokenStatistics(
        logprobs=values[..., 0].to(device, copy=True),
        entropy=values[..., -1].to(device, copy=True),
        id_logprobs=values[..., 1:num_given].to(device, copy=True),
        top_logprobs=values[..., num_given:-1].to(device, copy=True),
        top_ids=top_ids.to(device),
    )


def _query(
    policy: passes.PipelineModel, share: BatchShare, ids: torch.Tensor | Sequence[int] | None, top_k: int | None
) -> TableQuery:
    """Return the query for the batch's own tokens, followed by the given `ids`."""
    vocab_size = passes.vocab_size(policy)
    if top_k is not None and (
        isinstance(top_k, bool) or not isinstance(top_k, Integral) or not 0 < top_k <= vocab_size
    ):
        raise ValueError(f"top_k must be a whole number from 1 to {vocab_size}, not {top_k!r}")
    columns = [share.batch["response_tokens"][:, 1:, None]]
    if ids is not None:
        columns.append(checked_ids(ids, share.batch["mask"], vocab_size))
    return TableQuery(torch.cat(columns, dim=2), int(top_k or 0))


def response_logprobs(policy: passes.PipelineModel, rollouts: Sequence[Rollout]) -> list[float]:
    """Return each rollout's log-probability under the policy: the sum over the tokens that it sampled, in nats."""
    rows = [Rollout(Prompt(each.before), each.response, is_end=True, turns=each.turns) for each in rollouts]
    share = BatchShare(policy, RolloutBatch(rows, policy.tokenizer.eos_id))
    return table_of(policy, share)[..., 0].sum(dim=1, dtype=torch.float64).tolist()


def mean_nll(policy: passes.PipelineModel, batch: Mapping) -> float:
    """Return the negative log-likelihood per trained token of a global batch, in nats; 0 without such a token."""
    share = BatchShare(policy, batch)
    own = table_of(policy, share).sum(dtype=torch.float64).item()
    return -sum(of_all_replicas(own)) / (share.num_loss_tokens or 1)

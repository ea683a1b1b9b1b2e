"""The policy's loss, the masked negative log-likelihood, and its pipeline steps for packed and padded micro-batches.

Shapes: B sequences, S their padded length.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from megatron.core import parallel_state

from nemo_aligner.device import current_device
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.layers.packing import Pack, rows_of
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.rollout import is_intact, sequence_weights

# A pipeline stage's output, and the function that turns the last stage's output into the loss and its metrics.
StepResult = tuple[torch.Tensor, Callable[[torch.Tensor], tuple[torch.Tensor, dict[str, torch.Tensor]]]]


def masked_loss(
    logprobs: torch.Tensor,
    weights: torch.Tensor,
    num_loss_tokens: torch.Tensor | None,
    num_microbatches: int,
    per_micro_batch: bool,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a micro-batch's loss, the weighted negative log-likelihood (NLL), and its unweighted, detached NLL.

    Both are float32 scalars. Megatron averages over micro-batches and replicas. The loss is scaled so that this
    average is the mean over all loss tokens of the global batch.

    Args:
        logprobs, weights: float32 of the same shape; a weight is the mask's entry times the sequence's weight.
        num_loss_tokens: the sum of the global batch's mask. With None, the weights of the replicas' current
            micro-batches are summed, which takes a collective.
        per_micro_batch: take the mean over this micro-batch's tokens instead (`rs.loss_normalization=micro_batch`).
    """
    if per_micro_batch:
        scale, count = 1, weights.sum()
    else:
        scale = num_microbatches * parallel_state.get_data_parallel_world_size()
        count = _sum_over_replicas([weights]) if num_loss_tokens is None else num_loss_tokens

    def mean(terms: torch.Tensor) -> torch.Tensor:
        # A product with the mask would turn an infinite log-probability outside it into NaN.
        return -torch.where(weights != 0, terms, 0.0).sum() * scale / count.clamp(min=1)

    return mean(logprobs * weights), mean(logprobs.detach())


def padded_step(policy: passes.PipelineModel, data_iterator: Iterator[dict], model: Callable) -> StepResult:
    """Run the next padded micro-batch through this pipeline stage, and return the output and the loss function.

    The micro-batch comes from `BatchShare.micro_batches`, or has only `response_tokens` and `mask`.
    """
    microbatch = next(data_iterator)
    inputs = passes.stage_inputs(policy, microbatch)

    def loss_func(logits: torch.Tensor) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        logprobs = passes.target_logprobs(policy, logits, inputs["response_tokens"])
        loss, nll = masked_loss(
            logprobs.float(),
            inputs["mask"].float(),
            microbatch.get("num_loss_tokens"),
            microbatch.get("num_microbatches", 1),
            passes.is_loss_per_micro_batch(policy),
        )
        report = {"loss": _mean_over_replicas(loss.detach().clone())}
        return loss, {**report, "nll": nll} if microbatch.get("is_weighted") else report

    return passes.forward_padded(policy, model, inputs), loss_func


def packed_step(policy: passes.PipelineModel, num_loss_tokens: torch.Tensor, num_packs: int) -> Callable:
    """Return a forward step function for Megatron's pipeline schedule, for `num_packs` packed micro-batches.

    The step runs the next pack, and returns the stage's output and the loss function. It starts no collective, because
    replicas differ in their numbers of packs.
    """

    def step(data_iterator: Iterator[Pack], model: torch.nn.Module) -> StepResult:
        pack = next(data_iterator).to(current_device())

        def loss_func(logprobs: torch.Tensor) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
            per_micro_batch = passes.is_loss_per_micro_batch(policy)
            loss, nll = masked_loss(logprobs, pack.weights_R, num_loss_tokens, num_packs, per_micro_batch)
            return loss, {"loss": loss.detach().clone(), "nll": nll}

        return passes.forward_packed(policy, model, pack), loss_func

    return step


def check_batch_size(batch: Mapping, num_microbatches: int, micro_batch_size: int) -> None:
    """Raise ValueError unless the batch has exactly `num_microbatches * micro_batch_size` rows."""
    if (size := len(rows_of(batch))) != num_microbatches * micro_batch_size:
        raise ValueError(
            f"a batch of {size} rows cannot be split into {num_microbatches} micro-batches of "
            f"model.micro_batch_size={micro_batch_size}"
        )


class BatchShare:
    """This replica's share of a global batch, as `get_loss_and_metrics` takes it. Collective over the replicas.

    Attributes:
        width: S.
        num_loss_tokens: the sum of all replicas' masks, a float32 scalar on the device.

    Raises:
        ValueError: for a negative mask, malformed weights, or weights together with a loss `per_micro_batch`.
    """

    def __init__(self, batch: Mapping, per_micro_batch: bool):
        self._batch, self._rows = batch, rows_of(batch)
        self.width: int = batch.width if is_intact(batch) else batch["response_tokens"].size(1)
        self.num_loss_tokens = _sum_over_replicas(mask for _, mask in self._rows)
        self._weights = sequence_weights(batch)
        self._is_weighted = over_ranks("MAX", int(self._weights is not None), parallel_state.get_data_parallel_group())
        if self._is_weighted and per_micro_batch:
            raise ValueError("a batch with weights needs model.rs.loss_normalization=global_batch")

    def rows(self) -> passes.Rows:
        """Return a pair for each sequence, for sequence packing: its tokens, and its loss mask times its weight."""
        if self._weights is None:
            return self._rows
        return [(tokens, mask * weight) for (tokens, mask), weight in zip(self._rows, self._weights, strict=True)]

    def micro_batches(self, count: int) -> list[dict[str, Any]]:
        """Split the batch into `count` consecutive padded micro-batches, with the sequence weights in their masks."""
        tokens, masks = self._batch["response_tokens"], self._batch["mask"]
        if self._weights is not None:
            masks = masks.cpu() * self._weights[:, None]
        shared = {"num_loss_tokens": self.num_loss_tokens, "num_microbatches": count, "is_weighted": self._is_weighted}
        parts = zip(tokens.chunk(count), masks.chunk(count), strict=True)
        return [{"response_tokens": part, "mask": mask, **shared} for part, mask in parts]

    def global_metrics(self, reports: list[dict[str, torch.Tensor]]) -> dict[str, float]:
        """Return the mean "loss" over micro-batches and replicas, and the mean "nll" if the batch has weights.

        `reports` has the last pipeline stage's metrics for each micro-batch. Collective over the job; all ranks get the
        result.
        """
        return {name: _global_mean(reports, name) for name in (("loss", "nll") if self._is_weighted else ("loss",))}


def _global_mean(reports: list[dict[str, torch.Tensor]], name: str) -> float:
    """Return a metric's mean over micro-batches and replicas; NaN if a subclass's loss does not report the metric."""
    mean = torch.zeros((), dtype=torch.float32, device=current_device())
    if reports:
        missing = mean + torch.nan
        mean = torch.stack([report.get(name, missing).reshape(()) for report in reports]).mean()
    mean = _mean_over_replicas(mean)
    torch.distributed.broadcast(mean, torch.distributed.get_world_size() - 1)  # that rank is on the last stage
    return mean.item()


def _mean_over_replicas(value: torch.Tensor) -> torch.Tensor:
    """Return the mean of `value` over the data-parallel replicas. `value` itself is overwritten with the sum."""
    torch.distributed.all_reduce(value, group=parallel_state.get_data_parallel_group())
    return value / parallel_state.get_data_parallel_world_size()


def _sum_over_replicas(masks: Iterable[torch.Tensor]) -> torch.Tensor:
    own = sum(mask.sum(dtype=torch.float64).item() for mask in masks)
    count = torch.tensor(own, dtype=torch.float64, device=current_device())
    torch.distributed.all_reduce(count, group=parallel_state.get_data_parallel_group())
    return count.float()

"""Turns the policy's `token_losses` into the loss and the metrics of a global batch, in packed or padded micro-batches.

Megatron averages the losses of all micro-batches and replicas. Each is scaled so that this average is the mean over the
trained tokens of the global batch.

Shapes: B sequences, S their padded length, T the trained tokens of a micro-batch.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import torch
from megatron.core import parallel_state

from nemo_aligner.common.device import current_device
from nemo_aligner.common.overrides import is_overridden
from nemo_aligner.common.tensors import to_device_async
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.layers.packing import Pack
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_share import BatchShare
from nemo_aligner.models.nlp.gpt.coupling import calls_of, couples_sequences
from nemo_aligner.models.nlp.gpt.token_columns import TokenColumns
from nemo_aligner.optim.gradients import set_sync_funcs

# The loss of each trained token, with or without metrics.
type TokenLosses = torch.Tensor | tuple[torch.Tensor, Mapping[str, torch.Tensor | float]]
# For each metric, a sum and the number of its terms.
Totals = dict[str, tuple[torch.Tensor, float]]
# A pipeline stage's output, and the function that turns the last stage's output into the loss and its metrics.
StepResult = tuple[torch.Tensor, Callable[[torch.Tensor], tuple[torch.Tensor, dict]]]
# The key under which a padded micro-batch collects the metrics of `token_losses`, past any override's own report.
_TOTALS = "_token_totals"
_COUPLED = "_coupled"  # among the totals, so that all ranks learn of it


class Policy(passes.PipelineModel, Protocol):
    """The part of `MegatronGPTRSModel` that the loss uses."""

    @property
    def has_own_loss(self) -> bool: ...

    def token_losses(self, logprobs: torch.Tensor, columns: Mapping[str, torch.Tensor]) -> TokenLosses: ...


def run_batch(policy: Policy, batch: Mapping, forward_only: bool) -> dict[str, float]:
    """Run the pipeline schedule over a batch, and return the means of "loss", "nll" and the policy's own metrics.

    Collective over the job; all ranks get the result. It lacks "nll" if that is the loss.
    """
    share = BatchShare(policy, batch)
    policy.learner.equalize_copies()
    if forward_only:
        set_sync_funcs(policy, forward_only=True)
    with contextlib.nullcontext() if forward_only else policy.learner.backward_pass():
        metrics = _batch_metrics(policy, share, forward_only)
    if metrics.pop(_COUPLED, 0) > 0:
        raise ValueError(
            f"{type(policy).__name__}.token_losses makes one sequence's loss depend on another's log-probabilities, "
            "but micro-batches split a batch, and so may split such a pair or group; compute this loss from "
            "token_logprobs(batch, grad=True), and call its backward()"
        )
    if not (share.is_weighted or policy.has_own_loss):
        del metrics["nll"]
    return metrics


def _batch_metrics(policy: Policy, share: BatchShare, forward_only: bool) -> dict[str, float]:
    packed = policy.packed_passes
    if packed.is_enabled():
        step_for = functools.partial(_packed_step, policy, share)
        results = packed.run(share.rows(), share.width, share.max_packs, step_for, forward_only)
        return _global_means([totals for _, totals in results])
    step = _with_totals(policy.get_actor_forward_output_and_loss_func(), share)
    size = policy.cfg.micro_batch_size
    return _global_means(passes.run_schedule(policy, step, share.micro_batches(), share.width, size, forward_only))


def masked_loss(
    logprobs: torch.Tensor, weights: torch.Tensor, policy: Policy, columns: TokenColumns
) -> tuple[torch.Tensor, Totals]:
    """Return the weighted sum of the policy's token losses, a float32 scalar, and the totals of its metrics and "nll".

    Args:
        logprobs, weights: float32 [T]; a weight is the mask's entry times the sequence's weight.

    Raises:
        ValueError: if `token_losses` returns another shape, or a metric with a reserved name.
    """
    totals: Totals = {"nll": (-logprobs.detach().sum(), len(logprobs))}
    if len(logprobs) == 0:  # many reductions, such as a maximum, are undefined without a token
        return logprobs.sum(), totals
    reports = [totals]
    losses = []
    for part in calls_of(columns.rows) if is_overridden(policy.token_losses) else [slice(None)]:
        part_losses, part_totals = _call_token_losses(policy, logprobs[part], columns.part(part))
        losses.append(part_losses)
        reports.append(part_totals)
    return (torch.cat(losses) * weights).sum(), _summed(reports)


def _call_token_losses(policy: Policy, logprobs: torch.Tensor, columns: TokenColumns) -> tuple[torch.Tensor, Totals]:
    """Return the float32 losses [T] of one call of the policy's `token_losses`, and the totals of its metrics."""
    result = policy.token_losses(logprobs, columns)
    losses, metrics = result if isinstance(result, tuple) else (result, {})
    method = f"{type(policy).__name__}.token_losses"
    if not isinstance(losses, torch.Tensor) or losses.shape != logprobs.shape:
        found = list(losses.shape) if isinstance(losses, torch.Tensor) else losses
        raise ValueError(
            f"{method} must return one loss per token, [{len(logprobs)}], not {found!s:.60}; the library takes the mean"
        )
    totals: Totals = {}
    if is_overridden(policy.token_losses):
        totals[_COUPLED] = couples_sequences(losses, logprobs, columns.rows).double(), 1
    for name, metric in metrics.items():
        values = torch.as_tensor(metric).detach()
        if name in ("loss", "nll"):
            raise ValueError(f"{method} returns a metric {name!r}, which the library reports itself; rename it")
        if values.shape not in ((), logprobs.shape):
            raise ValueError(
                f"{method} must return the metric {name!r} as one value per token, [{len(logprobs)}], or as their "
                f"mean, not as {list(values.shape)}"
            )
        totals[name] = values.expand(len(logprobs)).sum(dtype=torch.float64), len(logprobs)
    return losses.float(), totals


def padded_step(policy: Policy, data_iterator: Iterator[dict], model: Callable) -> StepResult:
    """Run the next padded micro-batch through this pipeline stage, and return the output and the loss function.

    The micro-batch comes from `BatchShare.micro_batches`. One that has only `response_tokens` and `mask` is this
    replica's whole share of the global batch.
    """
    microbatch = next(data_iterator)
    inputs = passes.stage_inputs(policy, microbatch)

    def loss_func(logits: torch.Tensor) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        mask = microbatch["mask"].cpu().float()
        rows, positions = mask.nonzero(as_tuple=True)
        trained = to_device_async(rows * mask.size(1) + positions, current_device())
        logprobs = passes.target_logprobs(policy, logits, inputs["response_tokens"]).float().flatten()[trained]
        weights = inputs["mask"].float().flatten()[trained]
        total, totals = masked_loss(logprobs, weights, policy, TokenColumns(microbatch, rows, positions))
        microbatch.get(_TOTALS, {}).update(totals)
        scale, count = _normalization(policy, microbatch)
        loss = total * scale / count
        reported, replicas = loss.detach().clone(), parallel_state.get_data_parallel_group()
        torch.distributed.all_reduce(reported, group=replicas)
        return loss, {"loss": reported / replicas.size()}

    return passes.forward_padded(policy, model, inputs), loss_func


def _normalization(policy: Policy, microbatch: Mapping) -> tuple[float, float]:
    """Return the factor and the divisor of a padded micro-batch's summed loss. It may take a collective."""
    if "loss_scale" in microbatch:
        return microbatch["loss_scale"], microbatch["num_loss_tokens"]
    own, replicas = microbatch["mask"].float().sum().item(), parallel_state.get_data_parallel_group()
    if passes.is_loss_per_micro_batch(policy):
        return 1, own or 1
    return replicas.size(), over_ranks("SUM", own, replicas) or 1


def _with_totals(step: Callable, share: BatchShare) -> Callable:
    """Return a padded pipeline step, which may be an override's, wrapped so that its loss function reports `Totals`."""

    def wrapped_step(data_iterator: Iterator[dict], *arguments: Any) -> StepResult:
        totals: Totals = {}
        microbatch = next(data_iterator) | {_TOTALS: totals}
        is_filler = microbatch["num_rows"] == 0
        output, loss_func = step(iter([microbatch]), *arguments)

        def wrapped_loss_func(logits: torch.Tensor) -> tuple[torch.Tensor, Totals]:
            loss, report = loss_func(logits)  # also for a filler, since it may have collectives
            if is_filler:  # a mean over its mask would be NaN
                loss, report = logits[..., :0].float().sum(), {}
            loss = _scalar(loss, "the loss") * share.filler_factor  # a new tensor, which the schedule divides in place
            own = {name: (_scalar(value, f"the metric {name!r}").detach(), 1.0) for name, value in report.items()}
            return loss, totals | own | _loss_total(loss, share.num_microbatches)

        return output, wrapped_loss_func

    return wrapped_step


def _scalar(value: torch.Tensor | float, what: str) -> torch.Tensor:
    tensor = torch.as_tensor(value)
    if tensor.numel() != 1:
        raise ValueError(
            f"the loss function of get_actor_forward_output_and_loss_func must return {what} as one number, not as "
            f"{list(tensor.shape)}"
        )
    return tensor.reshape(())


def _packed_step(policy: Policy, share: BatchShare, num_packs: int) -> Callable:
    """Return a forward step function for Megatron's pipeline schedule, for `num_packs` packed micro-batches.

    The step starts no collective, because replicas differ in their numbers of packs.
    """

    def step(data_iterator: Iterator[Pack], model: torch.nn.Module) -> StepResult:
        on_cpu = next(data_iterator)
        pack = on_cpu.to(current_device())

        def loss_func(logprobs: torch.Tensor) -> tuple[torch.Tensor, Totals]:
            total, totals = masked_loss(logprobs, pack.weights_R, policy, TokenColumns(share.batch, *on_cpu.in_batch))
            scale, count = float(num_packs * parallel_state.get_data_parallel_world_size()), share.num_loss_tokens
            if passes.is_loss_per_micro_batch(policy):
                scale, count = share.filler_factor, on_cpu.weights_R.sum().item()
            loss = total * scale / (count or 1)
            return loss, totals | _loss_total(loss, num_packs)

        return passes.forward_packed(policy, model, pack), loss_func

    return step


def _loss_total(loss: torch.Tensor, num_microbatches: int) -> Totals:
    """Return a micro-batch's share of "loss", in which each replica counts once, whatever its number of packs."""
    return {"loss": (loss.detach().double() / num_microbatches, 1 / num_microbatches)}


def _global_means(reports: list[Totals]) -> dict[str, float]:
    """Return each metric's mean over the `reports` of all ranks; 0 if it has no terms. Collective over the job.

    Only the last pipeline stage has reports. Its tensor-parallel ranks have the same ones, which changes no mean.
    """
    gathered: list = [None] * torch.distributed.get_world_size()
    own = {name: (total.item(), count) for name, (total, count) in _summed(reports).items()}
    torch.distributed.all_gather_object(gathered, own)
    return {name: total / (count or 1) for name, (total, count) in _summed(gathered).items()}


def _summed(reports: list[dict[str, Any]]) -> dict[str, Any]:
    sums: dict[str, Any] = {}
    for report in reports:
        for name, (total, count) in report.items():
            total_so_far, count_so_far = sums.get(name, (0.0, 0))
            sums[name] = total_so_far + total, count_so_far + count
    return sums

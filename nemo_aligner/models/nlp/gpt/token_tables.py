"""Computes a table of numbers for each trained token of a batch, or runs the backward pass of such a table.

A table is float32 [B, S - 1, N] on the CPU, and 0 for the other tokens. Without a `TableQuery`, its only column is the
token's log-probability. With one, it has the columns of layers/token_statistics.py. Both passes use the layout of
training, at temperature 1 and without dropout.

Shapes: B sequences, S their padded length, K given ids, R the trained tokens of a micro-batch.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from megatron.core import parallel_state

from nemo_aligner.common.device import current_device
from nemo_aligner.common.tensors import to_device_async
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp
from nemo_aligner.layers.packing import Pack
from nemo_aligner.layers.token_statistics import Query, StatisticsOfLogits
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_share import BatchShare
from nemo_aligner.models.nlp.gpt.inference_mode import evaluating, without_dropout
from nemo_aligner.models.nlp.gpt.module_tree import all_modules
from nemo_aligner.optim.gradients import set_sync_funcs

# The row and the position in the batch's mask of a micro-batch's trained tokens, both int64 [R] on the CPU.
type _Index = tuple[torch.Tensor, torch.Tensor]
# Takes a micro-batch's part of the table, [R, N], and returns its loss and what the pipeline schedule is to report.
type _Finish = Callable[[_Index, torch.Tensor], tuple[torch.Tensor, Any]]


class TableQuery(NamedTuple):
    """The ids whose log-probabilities are wanted, int64 [B, S - 1, K] on the CPU, and the number of most likely ids."""

    ids: torch.Tensor
    top_k: int = 0

    @property
    def num_columns(self) -> int:
        return self.ids.size(2) + 1 + 2 * self.top_k

    def at(self, index: _Index) -> Query:
        return Query(to_device_async(self.ids[index], current_device()), self.top_k)


@torch.no_grad()
def table_of(policy: passes.PipelineModel, share: BatchShare, query: TableQuery | None = None) -> torch.Tensor:
    """Return the table on all ranks of the replica, with `share.width` as S. Collective over the job."""
    set_sync_funcs(policy, forward_only=True)
    parts = _run(policy, share, query, lambda index, part: (part.new_zeros(()), (index, part)), forward_only=True)
    table = torch.zeros(share.num_rows, share.width - 1, 1 if query is None else query.num_columns)
    for index, part in parts:
        table[index] = part.cpu()
    return broadcast_tensor_within_pp(table).cpu()


def backward_of_table(
    policy: passes.PipelineModel, share: BatchShare, query: TableQuery | None, gradient: torch.Tensor
) -> None:
    """Add to the parameters' `grad` what follows from the table's `gradient`, averaged over replicas. Collective."""

    def weighted_sum(index: _Index, part: torch.Tensor) -> tuple[torch.Tensor, None]:
        return (part * to_device_async(gradient[index], part.device)).sum(), None

    with policy.learner.backward_pass():
        _run(policy, share, query, weighted_sum, forward_only=False)


def _run(
    policy: passes.PipelineModel, share: BatchShare, query: TableQuery | None, finish: _Finish, forward_only: bool
) -> list:
    """Run the pipeline schedule, and on the last stage return what `finish` reports for each micro-batch."""

    def step_for(num_microbatches: int) -> Callable:
        def step(data_iterator: Iterator, chunk: torch.nn.Module) -> tuple[torch.Tensor, Callable]:
            index, output, part_of = forward(policy, chunk, next(data_iterator), query)

            def loss_func(output: torch.Tensor) -> tuple[torch.Tensor, Any]:
                loss, report = finish(index, part_of(output))
                return loss * num_microbatches, report  # the schedule takes the mean

            return output, loss_func

        return step

    is_packed = policy.packed_passes.is_enabled()
    forward: Callable = _forward_packed if is_packed else _forward_padded
    mode = evaluating if forward_only else without_dropout
    with mode(all_modules(policy)):
        if is_packed:
            results = policy.packed_passes.run(share.rows(), share.width, share.max_packs, step_for, forward_only)
            return [report for _, report in results]
        microbatches = list(enumerate(share.micro_batches()))
        step = step_for(len(microbatches))
        return passes.run_schedule(policy, step, microbatches, share.width, policy.cfg.micro_batch_size, forward_only)


def _forward_packed(
    policy: passes.PipelineModel, chunk: torch.nn.Module, pack: Pack, query: TableQuery | None
) -> tuple[_Index, torch.Tensor, Callable]:
    """Return a micro-batch's index, this stage's output, and the function that makes the last output a table's part."""
    pack_query = query.at(pack.in_batch) if query is not None and parallel_state.is_pipeline_last_stage() else None
    output = passes.forward_packed(policy, chunk, pack.to(current_device()), pack_query)
    return pack.in_batch, output, lambda output: output[:, None] if query is None else output


def _forward_padded(
    policy: passes.PipelineModel, chunk: torch.nn.Module, numbered: tuple[int, dict], query: TableQuery | None
) -> tuple[_Index, torch.Tensor, Callable]:
    """Return the same as `_forward_packed`, for a padded micro-batch with its number."""
    number, microbatch = numbered
    inputs = passes.stage_inputs(policy, microbatch)
    in_microbatch = microbatch["mask"].nonzero()
    index = in_microbatch[:, 0] + number * policy.cfg.micro_batch_size, in_microbatch[:, 1]

    def part_of(logits: torch.Tensor) -> torch.Tensor:
        rows, positions = to_device_async(in_microbatch, logits.device).unbind(dim=1)
        if query is None:
            return passes.target_logprobs(policy, logits, inputs["response_tokens"]).float()[rows, positions, None]
        return StatisticsOfLogits.apply(logits[rows, positions], query.at(index), policy.cfg.get("unpadded_vocab_size"))

    return index, passes.forward_padded(policy, chunk, inputs), part_of

"""The log-probability of whole responses, from forward passes in the layout of training."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.num_microbatches_calculator import get_num_microbatches

from nemo_aligner.device import current_device
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp, common_width, over_ranks
from nemo_aligner.layers.packing import Pack
from nemo_aligner.models.nlp.gpt.passes import (
    PackedPasses,
    PipelineModel,
    forward_packed,
    forward_padded,
    run_schedule,
    stage_inputs,
    target_logprobs,
)
from nemo_aligner.optim.gradients import set_eval, set_sync_funcs, set_train
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.tensors import round_up


@torch.no_grad()
def response_logprobs(policy: PipelineModel, packed: PackedPasses, rollouts: Sequence[Rollout]) -> list[float]:
    """Return each rollout's log-probability under the policy: the sum over the tokens that it sampled, in nats.

    It is computed at temperature 1 and without dropout. Collective over the job, each replica with its own rollouts;
    call it outside `prepare_for_inference`. A forward pass has no more tokens than a forward pass in training.
    """
    replicas, size = parallel_state.get_data_parallel_group(), policy.cfg.micro_batch_size
    # Replicas that share experts need as many passes, and virtual stages a multiple of those of a training step.
    num_rows = round_up(int(over_ranks("MAX", len(rollouts), replicas)), size * get_num_microbatches())
    if num_rows == 0:
        return []
    rows = [Rollout(Prompt(each.before), each.response, is_end=True, turns=each.turns) for each in rollouts]
    pad = torch.tensor([policy.tokenizer.eos_id])
    rows += [Rollout(Prompt(pad), pad, is_end=False)] * (num_rows - len(rows))
    multiple = parallel_state.get_tensor_model_parallel_world_size() if policy.trains_with_sequence_parallel else 1
    width = round_up(common_width((len(each.tokens) for each in rows), None, replicas), multiple)
    set_sync_funcs(policy, forward_only=True)
    set_eval(policy)
    try:
        sums = _of_packs(policy, packed, rows, width) if packed.is_enabled() else _of_padded_rows(policy, rows, width)
    finally:
        set_train(policy)
    return broadcast_tensor_within_pp(sums).tolist()[: len(rollouts)]


def _of_packs(policy: PipelineModel, packed: PackedPasses, rows: list[Rollout], width: int) -> torch.Tensor:
    """Return each response's total log-probability, float64 [rows], from forward passes with sequence packing.

    The result is valid only on the last pipeline stage.
    """
    # A token's weight in its pack is the number of its row, from 1, so that the sums can be split by row.
    numbered = [(each.tokens, each.loss_mask() * number) for number, each in enumerate(rows, start=1)]

    def forward(pack: Pack, chunk: torch.nn.Module) -> torch.Tensor:
        return forward_packed(policy, chunk, pack.to(current_device()))

    sums = torch.zeros(1 + len(rows), dtype=torch.float64)
    step, num_packs = _pipeline_step(forward), len(rows) // policy.cfg.micro_batch_size
    results = packed.run(numbered, width, num_packs, lambda _: step, True, collect_non_loss_data=True)
    for pack, logprobs_R in results:
        sums.index_add_(0, pack.weights_R.long(), logprobs_R.cpu().double())
    return sums[1:]


def _of_padded_rows(policy: PipelineModel, rows: list[Rollout], width: int) -> torch.Tensor:
    """Return each response's total log-probability, float64 [rows], from forward passes over padded micro-batches.

    The result is valid only on the last pipeline stage.
    """
    batch, size = RolloutBatch(rows, policy.tokenizer.eos_id, width), policy.cfg.micro_batch_size
    parts = zip(batch["response_tokens"].split(size), batch["mask"].split(size), strict=True)

    def forward(microbatch: dict, chunk: torch.nn.Module) -> torch.Tensor:
        inputs = stage_inputs(policy, microbatch)
        output = forward_padded(policy, chunk, inputs)
        if not parallel_state.is_pipeline_last_stage():
            return output
        logprobs = target_logprobs(policy, output, inputs["response_tokens"])
        return torch.where(inputs["mask"] != 0, logprobs, 0.0).sum(dim=1, dtype=torch.float64)

    microbatches = [{"response_tokens": tokens, "mask": mask} for tokens, mask in parts]
    step = _pipeline_step(forward)
    outputs = run_schedule(policy, step, microbatches, width, size, forward_only=True, collect_non_loss_data=True)
    return torch.cat(outputs) if outputs else torch.zeros(len(rows), dtype=torch.float64)


def _pipeline_step(forward: Callable[[Any, torch.nn.Module], torch.Tensor]) -> Callable:
    """Return a pipeline step function whose result on the last stage is what `forward` returns for the micro-batch."""

    def step(data_iterator: Iterator, chunk: torch.nn.Module) -> tuple[torch.Tensor, Callable]:
        return forward(next(data_iterator), chunk), lambda result, non_loss_data: result

    return step

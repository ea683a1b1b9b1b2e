"""Log-probabilities of given tokens, from forward passes in the layout of training.

Shapes: B sequences, S their padded length.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from megatron.core import parallel_state

from nemo_aligner.common.device import current_device
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.distributed.collectives import broadcast_tensor_within_pp, of_all_replicas
from nemo_aligner.layers.packing import Pack
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_share import BatchShare
from nemo_aligner.models.nlp.gpt.inference_mode import evaluating
from nemo_aligner.models.nlp.gpt.module_tree import all_modules
from nemo_aligner.optim.gradients import set_sync_funcs


def token_logprobs(policy: passes.PipelineModel, packed: passes.PackedPasses, batch: Mapping) -> torch.Tensor:
    """Return the log-probabilities of a batch's tokens, float32 [B, S - 1] on its mask's device; 0 where that is 0."""
    share = BatchShare(policy, {name: column for name, column in batch.items() if name != "weights"})
    return _of_share(policy, packed, share)[:, : share.batch["mask"].size(1)].to(batch["mask"].device)


def response_logprobs(
    policy: passes.PipelineModel, packed: passes.PackedPasses, rollouts: Sequence[Rollout]
) -> list[float]:
    """Return each rollout's log-probability under the policy: the sum over the tokens that it sampled, in nats."""
    rows = [Rollout(Prompt(each.before), each.response, is_end=True, turns=each.turns) for each in rollouts]
    share = BatchShare(policy, RolloutBatch(rows, policy.tokenizer.eos_id))
    return _of_share(policy, packed, share).sum(dim=1, dtype=torch.float64).tolist()


def mean_nll(policy: passes.PipelineModel, packed: passes.PackedPasses, batch: Mapping) -> float:
    """Return the negative log-likelihood per trained token of a global batch, in nats; 0 without such a token."""
    share = BatchShare(policy, batch)
    own = _of_share(policy, packed, share).sum(dtype=torch.float64).item()
    return -sum(of_all_replicas(own)) / (share.num_loss_tokens or 1)


@torch.no_grad()
def _of_share(policy: passes.PipelineModel, packed: passes.PackedPasses, share: BatchShare) -> torch.Tensor:
    """Return the trained tokens' log-probabilities, float32 [B, share.width - 1] on the CPU, and 0 for other tokens.

    They are computed at temperature 1 and without dropout. Collective over the job. A forward pass has no more tokens
    than a forward pass in training.
    """
    set_sync_funcs(policy, forward_only=True)
    with evaluating(all_modules(policy)):
        logprobs = _of_packs(policy, packed, share) if packed.is_enabled() else _of_padded_rows(policy, share)
    return broadcast_tensor_within_pp(logprobs).cpu()


def _of_packs(policy: passes.PipelineModel, packed: passes.PackedPasses, share: BatchShare) -> torch.Tensor:
    def forward(pack: Pack, chunk: torch.nn.Module) -> torch.Tensor:
        return passes.forward_packed(policy, chunk, pack.to(current_device()))

    step, logprobs = _pipeline_step(forward), torch.zeros(share.num_rows, share.width - 1)
    results = packed.run(share.rows(), share.width, share.max_packs, lambda _: step, True, collect_non_loss_data=True)
    for pack, logprobs_R in results:
        logprobs[pack.in_batch] = logprobs_R.cpu()
    return logprobs


def _of_padded_rows(policy: passes.PipelineModel, share: BatchShare) -> torch.Tensor | None:
    def forward(microbatch: dict, chunk: torch.nn.Module) -> torch.Tensor:
        inputs = passes.stage_inputs(policy, microbatch)
        output = passes.forward_padded(policy, chunk, inputs)
        if not parallel_state.is_pipeline_last_stage():
            return output
        logprobs = passes.target_logprobs(policy, output, inputs["response_tokens"]).float()
        return torch.where(inputs["mask"] != 0, logprobs, 0.0)

    step, size = _pipeline_step(forward), policy.cfg.micro_batch_size
    outputs = passes.run_schedule(
        policy, step, share.micro_batches(), share.width, size, forward_only=True, collect_non_loss_data=True
    )
    return torch.cat(outputs)[: share.num_rows] if outputs else None


def _pipeline_step(forward: Callable[[Any, torch.nn.Module], torch.Tensor]) -> Callable:
    """Return a pipeline step function whose result on the last stage is what `forward` returns for the micro-batch."""

    def step(data_iterator: Iterator, chunk: torch.nn.Module) -> tuple[torch.Tensor, Callable]:
        return forward(next(data_iterator), chunk), lambda result, non_loss_data: result

    return step

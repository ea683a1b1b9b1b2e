"""Runs micro-batches through Megatron's pipeline schedule, with smaller packs after an out-of-memory error."""

from collections.abc import Callable
from typing import Any, Protocol

import torch
from megatron.core import parallel_state
from megatron.core.pipeline_parallel.schedules import get_forward_backward_func
from megatron.core.utils import get_attr_wrapped_model, get_model_config

from nemo_aligner.common.device import current_device
from nemo_aligner.common.log import warn_once
from nemo_aligner.common.overrides import is_overridden
from nemo_aligner.common.tensors import round_up
from nemo_aligner.data.masks import attention_inputs, unusual_attention
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.out_of_memory import Backoff, OutOfMemoryOnAllRanks, is_out_of_memory, message_for
from nemo_aligner.generation.kv_cache import num_ranks_of_replica
from nemo_aligner.layers.hooks import has_hook_on_logits
from nemo_aligner.layers.logprobs import from_parallel_logits_to_logprobs, without_padding
from nemo_aligner.layers.packed_forward import packed_forward, unsupported_by_packing
from nemo_aligner.layers.packing import Pack, pack_batch
from nemo_aligner.layers.spec import fuses_all_layers
from nemo_aligner.layers.token_statistics import Query
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.settings import TrainingSettings
from nemo_aligner.optim.step import GRADIENT_RESET

Rows = list[tuple[torch.Tensor, torch.Tensor]]  # see `rows_of`
_PACKS_PER_STAGE = 4  # at least, so that the pipeline bubble is below a fifth of the time


class PipelineModel(Policy, Protocol):
    """The part of `MegatronGPTRSModel` that forward and backward passes use."""

    padded_vocab_size: int
    resets: dict[str, bool]
    trains_with_sequence_parallel: bool

    @property
    def packed_passes(self) -> "PackedPasses": ...

    def get_actor_forward_output_and_loss_func(self) -> Callable: ...


def run_schedule(
    policy: PipelineModel, step: Callable, microbatches: list, width: int, size: int, forward_only: bool
) -> list:
    """Run the micro-batches through Megatron's pipeline schedule, with a backward pass unless `forward_only`.

    On the last stage, return what the loss function of `step` reports for each micro-batch; on the others, an empty
    list.

    Args:
        width, size: tokens per row, and rows per micro-batch.
    """
    has_chunks = isinstance(policy.model, list) and len(policy.model) > 1
    # Backward in this thread: repeatedly handing over to autograd's GPU thread and back, an H100 host took 0.17 to
    # 0.20 s (medians) to launch what a single thread launches in 0.14 s (torch 2.11).
    with torch.autograd.set_multithreading_enabled(False):
        return get_forward_backward_func()(
            forward_step_func=step,
            data_iterator=[iter(microbatches) for _ in policy.model] if has_chunks else iter(microbatches),
            model=policy.model,
            num_microbatches=len(microbatches),
            forward_only=forward_only,
            seq_length=width,
            micro_batch_size=size,
        )


def stage_inputs(policy: PipelineModel, microbatch: dict) -> dict[str, Any]:
    """Return a padded micro-batch's inputs on this stage's device; an input that the stage does not need is None."""
    tokens = microbatch["response_tokens"].to(current_device(), non_blocking=True)
    attention_mask, position_ids = attention_inputs(policy, tokens)
    is_first, is_last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
    return {
        "attention_mask": attention_mask,
        "position_ids": position_ids if is_first else None,
        "response_tokens": tokens if is_first or is_last else None,
        "mask": microbatch["mask"].to(current_device(), non_blocking=True) if is_last else None,
    }


def forward_padded(policy: PipelineModel, chunk: Callable, inputs: dict[str, Any]) -> torch.Tensor:
    """Run a model chunk's forward pass on the padded `inputs` from `stage_inputs`, and return its output.

    The output is vocab-parallel logits [B, S, V / TP] on the last pipeline stage, and hidden states on the others.
    """
    output = chunk(inputs["response_tokens"], inputs["position_ids"], inputs["attention_mask"], labels=None)
    return _for_next_stage(policy, output)


def forward_packed(
    policy: PipelineModel, chunk: torch.nn.Module, pack: Pack, query: Query | None = None
) -> torch.Tensor:
    """Run a model chunk's forward pass on a pack, and return its output.

    On the last pipeline stage, the output is the log-probabilities of the pack's loss tokens, float32 [R], or with a
    `query` their table of statistics. On the others, it is hidden states.
    """
    return _for_next_stage(policy, packed_forward(chunk, pack, query))


def _for_next_stage(policy: PipelineModel, output: torch.Tensor) -> torch.Tensor:
    return output if parallel_state.is_pipeline_last_stage() else output.to(policy.model_parallel_config.pipeline_dtype)


def target_logprobs(policy: PipelineModel, logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    """Return the log-probability of each token but the first, [B, S - 1], from vocab-parallel logits."""
    logits = without_padding(logits, policy.cfg.get("unpadded_vocab_size"))
    return from_parallel_logits_to_logprobs(logits, tokens, higher_stability=True)


def vocab_size(policy: PipelineModel) -> int:
    """Return the number of token ids that the model has a logit for."""
    return policy.cfg.get("unpadded_vocab_size") or policy.cfg.get("override_vocab_size") or policy.padded_vocab_size


def is_loss_per_micro_batch(policy: PipelineModel) -> bool:
    """Return whether the loss is averaged within each micro-batch, so that no sequence may change its micro-batch."""
    return policy.cfg.rs.get("loss_normalization") == "micro_batch"


class PackedPasses:
    """Runs a policy's forward and backward passes with sequence packing.

    Attributes:
        affordable_tokens: a pack size that is known to fit in memory. Short rows are packed up to this size, unless
            a size is configured.
    """

    def __init__(self, policy: PipelineModel, settings: TrainingSettings):
        self._policy, self.settings = policy, settings
        self.affordable_tokens = 0
        self._backoff = Backoff(
            "training ran out of memory, and continues with smaller packs; the gradients stay the same. A lower "
            "model.rs.training.max_tokens_per_pack avoids the failed attempts",
            policy.learner.free_spare_memory,
        )
        self._packs: list[Pack] = []
        self._may_be_reducing = False

    def is_enabled(self) -> bool:
        """Return whether to use sequence packing instead of padding. Collective over the pipeline stages.

        Warn once if it is configured but unsupported.
        """
        if not self.settings.packing:
            return False
        if (reason := self._unsupported_feature()) is not None:
            warn_once(f"training: packing does not support {reason}; falling back to padded rows, which are slower")
        return reason is None

    def _unsupported_feature(self) -> str | None:
        policy = self._policy
        if is_overridden(policy.get_actor_forward_output_and_loss_func):
            return f"{type(policy).__name__}.get_actor_forward_output_and_loss_func"
        reason = unusual_attention(policy) or unsupported_by_packing(policy.get_model_module_list()[0])
        expects_logits = has_hook_on_logits(policy.get_model_module_list()[-1])
        if parallel_state.get_pipeline_model_parallel_world_size() > 1:
            stages = parallel_state.get_pipeline_model_parallel_group()
            expects_logits = bool(over_ranks("MAX", int(expects_logits), stages))
        return reason or ("a hook on the logits" if expects_logits else None)

    def run(
        self,
        rows: Rows,
        width: int,
        num_microbatches: int,
        step_for: Callable[[int], Callable],
        forward_only: bool,
    ) -> list[tuple[Pack, Any]]:
        """Pack the sequences `rows`, run the packs through the pipeline, and return each pack with its loss metrics.

        The list is empty on all stages but the last. After an out-of-memory error, the pass is repeated with smaller
        packs where that is possible. Collective over the job.

        Args:
            width: the length that the rows would have if they were padded.
            step_for: returns the pipeline step function for a number of packs.

        Raises:
            OutOfMemoryOnAllRanks: if the longest row does not fit on its own, and the replicas can agree on that.
        """

        def attempt(rows: Rows = rows) -> list[tuple[Pack, Any]]:
            self._packs = packs = self.pack(rows, width, num_microbatches)
            step = self._watched(step_for(len(packs)), forward_only)
            results = run_schedule(self._policy, step, packs, packs[0].tokens_1T.size(1), 1, forward_only)
            return list(zip(packs, results, strict=False))

        # Gradients that a caller has accumulated in earlier calls cannot be told from those of a failed attempt.
        reset = (lambda: None) if forward_only else GRADIENT_RESET.get()
        has_collectives = num_ranks_of_replica() > 1 or parallel_state.get_expert_model_parallel_world_size() > 1
        if reset is None or has_collectives:
            return attempt()

        def undo() -> None:
            if self._may_be_reducing:
                raise torch.OutOfMemoryError("while the gradients of the replicas were being reduced")
            reset()

        self._may_be_reducing, results = False, None
        try:
            results = self._backoff.retry(attempt, self._can_halve, undo)
        except RuntimeError as error:
            if not is_out_of_memory(error) or self._may_be_reducing or torch.distributed.get_world_size() == 1:
                raise
        if results is None:  # the other replicas wait for this one's gradients
            reset()
            attempt([(tokens, torch.zeros_like(weights)) for tokens, weights in rows])
        if torch.distributed.get_world_size() > 1 and over_ranks("MAX", int(results is None)):
            raise OutOfMemoryOnAllRanks(message_for("training"))
        assert results is not None
        return results

    def _can_halve(self) -> bool:
        """Return whether an attempt that ran out of memory can be retried with smaller packs of sequences.

        That requires a pack of several sequences, and a loss that is not averaged within each micro-batch.
        """
        return not is_loss_per_micro_batch(self._policy) and any(pack.num_rows > 1 for pack in self._packs)

    def _watched(self, step: Callable, forward_only: bool) -> Callable:
        """Return `step`, wrapped so that it records when the gradient reduction over replicas may have started.

        After that point, the attempt cannot be repeated on this rank alone.
        """
        config = get_model_config(self._policy.get_model_module_list()[0])
        if forward_only or parallel_state.get_data_parallel_world_size() == 1:
            return step
        finalize, num_left = config.finalize_model_grads_func, len(self._packs)

        def watched_step(*arguments: Any) -> Any:
            nonlocal num_left
            result, num_left = step(*arguments), num_left - 1
            if num_left == 0:
                self._may_be_reducing = config.no_sync_func is not None  # overlapped with the last backward pass
                config.finalize_model_grads_func = finalize and watched_finalize
            return result

        def watched_finalize(*arguments: Any) -> None:
            self._may_be_reducing = True
            finalize(*arguments)

        return watched_step

    def pack(self, rows: Rows, width: int, num_microbatches: int) -> list[Pack]:
        """Pack the sequences `rows`, whose padded length would be `width`, into micro-batches, and return these packs.

        If the loss is averaged within each micro-batch, each sequence stays in its micro-batch. With pipeline
        parallelism there are `num_microbatches` packs, unless there are fewer rows or a pack size is configured.
        """
        config = self._policy.model_parallel_config
        num_stages = parallel_state.get_pipeline_model_parallel_world_size()
        has_stages, in_order = num_stages > 1, is_loss_per_micro_batch(self._policy)
        max_tokens = None if has_stages else self._max_tokens(width)
        if max_tokens and self._backoff.num_halvings and not in_order:
            lengths = [len(tokens) for tokens, weights in rows if weights.any()]
            max_tokens = self._backoff.reduced(min(max_tokens, sum(lengths)) or 1)
            num_microbatches = len(rows)

        def packed(num_packs: int, most: int | None) -> list[Pack]:
            return pack_batch(
                rows,
                num_packs,
                max_tokens=most,
                in_order=in_order,
                equal_lengths=has_stages,
                multiple=config.tensor_model_parallel_size if config.sequence_parallel else 1,
                share_up_to=max_tokens if max_tokens and fuses_all_layers(self._gpt_model) else 0,
            )

        if has_stages and not in_order:  # an empty pack would take as long as the longest one
            num_rows = sum(bool(weights.any()) for _, weights in rows)
            num_microbatches = min(num_microbatches, round_up(max(1, num_rows), num_stages))
        if has_stages and self.settings.max_tokens_per_pack is not None:
            fewest = len(packed(num_microbatches, self.settings.max_tokens_per_pack))
            # Virtual stages need a multiple of the number of stages.
            num_microbatches = min(num_microbatches, round_up(max(fewest, _PACKS_PER_STAGE * num_stages), num_stages))
        packs = packed(num_microbatches, max_tokens)
        if config.expert_model_parallel_size > 1:  # these replicas exchange tokens in every layer
            most = int(over_ranks("MAX", len(packs), parallel_state.get_expert_model_parallel_group()))
            return packs if len(packs) == most else packed(most, None)
        return packs

    def _max_tokens(self, width: int) -> int:
        """Return the maximum number of tokens in a packed micro-batch.

        It is the configured size, if there is one. Otherwise it is the size of a padded micro-batch of this width,
        doubled if fused layers halve the memory per token, and at least `affordable_tokens`, which is known to fit.

        With fused layers a token in a pack takes about half of the memory of a padded one, or less if the latter had
        unfused attention or all logits (benchmarks/training/train_step.py). The layers' own modules save as much
        per token as without packing, and so do experts, and full recomputation, which keeps the input of each layer.
        """
        if self.settings.max_tokens_per_pack is not None:
            return self.settings.max_tokens_per_pack
        gpt_model = self._gpt_model
        keeps_as_much = gpt_model.config.recompute_granularity == "full" or gpt_model.config.num_moe_experts
        takes_half = fuses_all_layers(gpt_model) and not keeps_as_much
        return max(self.affordable_tokens, self._policy.cfg.micro_batch_size * (2 * width if takes_half else width))

    @property
    def _gpt_model(self) -> torch.nn.Module:
        return get_attr_wrapped_model(self._policy.get_model_module_list()[0], "pre_process", return_model_obj=True)

"""`MegatronGPTRSModel`, the policy, and its four capabilities. tests/models/test_rs_actor.py has a section for each.

1. Inference with length tracking. `infer` samples responses and reports where each one ended. The generation engine
   tracks the lengths itself. If a subclass overrides `generate`, `infer` calls that instead, with a
   `TrackLengthGPTModelTextGenerationStrategy`, which ends responses by the same rules.
2. The loss. `get_loss_and_metrics` runs `token_losses`, by default the negative log-likelihood, through Megatron's
   pipeline schedule.
3. Offloading. A distributed optimizer's Adam state moves to the host while the KV cache needs the GPU memory.
4. The lifecycle. Each operation enters the phase that it needs, and the six hooks do the same work early.

Shapes: B sequences, P the padded prompt length, S the padded sequence length, V the vocabulary size.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
from nemo.collections.nlp.models.language_modeling.megatron_gpt_model import MegatronGPTModel
from nemo.collections.nlp.parts.mixins.nlp_adapter_mixins import NLPAdapterModelMixin
from omegaconf import DictConfig, OmegaConf
from pytorch_lightning.trainer.trainer import Trainer

from nemo_aligner.common.device import current_device
from nemo_aligner.common.overrides import is_overridden, overridable
from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.data.masks import dense_attention_inputs
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.data.rollout_groups import Rollouts
from nemo_aligner.distributed.seeds import GeneratorStates, keeping_generators
from nemo_aligner.environments.pool import having_tools
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.reserved_memory import reserve
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.models import restore
from nemo_aligner.models.alignable_interface import AlignableGenerativeInterface
from nemo_aligner.models.nlp.gpt import (
    actor_config,
    direct_use,
    inference_limits,
    logprobs,
    loop_checkpoints,
    lora_setup,
    loss,
    module_tree,
    optimizer_setup,
    saving,
    state_dicts,
)
from nemo_aligner.models.nlp.gpt.batch_checks import checked_prompts
from nemo_aligner.models.nlp.gpt.direct_settings import DirectSettings
from nemo_aligner.models.nlp.gpt.inherited import get_attribute, refusing_unsupported_methods
from nemo_aligner.models.nlp.gpt.length_strategy import generate_arguments
from nemo_aligner.models.nlp.gpt.operations import allow_frozen_embedding_, operation
from nemo_aligner.models.nlp.gpt.passes import PackedPasses, is_loss_per_micro_batch, vocab_size
from nemo_aligner.models.nlp.gpt.randomness import Randomness
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from nemo_aligner.models.nlp.gpt.sampler import Sampler
from nemo_aligner.models.settings import ModelSettings, TrainingSettings
from nemo_aligner.optim import gradients
from nemo_aligner.optim.learner import Learner


@refusing_unsupported_methods
class MegatronGPTRSModel(NLPAdapterModelMixin, MegatronGPTModel, AlignableGenerativeInterface):
    """A Megatron GPT policy for rejection sampling. `cfg` is the section `model`; its `rs` may be partial.

    Its `sampler` owns the state of inference, and its `learner` that of training. `AlignableGenerativeInterface` has
    the docstrings that are missing here.
    """

    def __init__(self, cfg: DictConfig, trainer: Trainer):
        given_lengths = dict(OmegaConf.select(cfg, "rs.length_params") or {})
        cfg = actor_config.prepared(cfg, trainer.world_size)
        with keeping_generators(), virtual_stages.built_without_O2(self, cfg):
            super().__init__(cfg, trainer=trainer)
            self.randomness = Randomness(ModelSettings.view(self.cfg).seed, after_build=GeneratorStates())
        settings = ModelSettings.view(self.cfg)
        training = TrainingSettings.of(cfg.rs.get("training"))
        validation = cfg.rs.get("val_sampling_params") or {}
        self.automatic_optimization = False
        self.forward_micro_batch_size = cfg.rs.forward_micro_batch_size
        self.trains_with_sequence_parallel = bool(settings.sequence_parallel)  # inference switches it off in `cfg`
        self.resets = {key: getattr(settings.data, key) for key in ("reset_position_ids", "reset_attention_mask")}
        self.fixed_settings = actor_config.values_at(self.cfg, actor_config.READ_AT_BUILD)
        self.val_sampling_params = {key: value for key, value in validation.items() if value is not None}
        self.direct_settings = DirectSettings.without(given_lengths, self.cfg.rs.length_params)
        self.sampler = Sampler(self, GenerationSettings.of(cfg.rs.get("generation")))
        self.learner = Learner(self, self.sampler, streams_state=training.stream_adam_states)
        self.learner.dither_seed = optimizer_setup.dither_seed(self.cfg)
        self.to_offload_adam_states = cfg.rs.offload_adam_states
        self.packed_passes = PackedPasses(self, training)
        self.reference_weights: ReferenceWeights | None = None
        self.weight_rms: float | None = None
        self.base_checksums: list[int] | None = None  # of the weights to which LoRA adapters were added
        self.whole_archives: set[str] = set()  # and exports that it has written; adapters may not replace them
        self.loop_id: str | None = None  # tells the script's own checkpoints from those of another loop
        self.is_saving_archive = False
        self.is_building_optimizer = False
        self.rs_trainer_state: dict[str, int] | None = None  # these three are stored by `on_save_checkpoint`
        self.rs_extra_state: dict[str, str] = {}
        self.rs_settings: dict | None = None
        reserve(self, OmegaConf.select(cfg, "rs.memory.reserved_gib"))
        allow_frozen_embedding_(self)

    # 1. Inference with length tracking

    _sampling_params = actor_config.SectionAttribute("sampling_params")
    _length_params = actor_config.SectionAttribute("length_params")

    @overridable
    def infer(self, inference_batch: dict, check: Callable[[], object] | None = None) -> dict[str, torch.Tensor]:
        """Generate one response per prompt. All ranks of a replica call it together, with the same batch.

        It samples with the current values of `cfg.rs.sampling_params` and `cfg.rs.length_params`.

        Args:
            inference_batch: `text` int64 [B, at least P], right-padded prompts, and `length` int64 [B], on any device.
                The optional `rollout_id`, int64 [B, any], selects each sequence's random stream on any rank.
            check: called between tokens, so that it can raise, but only for models that the engine does not support.

        Returns:
            On every rank's device: `response_tokens` int64 [B, S], each a prompt, its response and padding;
            `prompt_lengths` int64 [B]; `response_lengths` int64 [B], which include the prompt and the EOS token; and
            `is_end` bool [B], false for a response that was truncated at `max_length` tokens.

        Raises:
            ValueError: for a malformed batch; if a prompt is empty, or too long for a learned position table.
            ConfigError: for a wrong value in those two sections.
            FloatingPointError: if logits are NaN or infinite.
        """
        prompts = list(map(Prompt, checked_prompts(inference_batch, self.tokenizer, vocab_size(self))))
        response_ids = inference_batch["rollout_id"].tolist() if "rollout_id" in inference_batch else None
        batch = RolloutBatch(self.sampler.respond(prompts, response_ids, check), self.tokenizer.eos_id)
        names = ("response_tokens", "response_lengths", "prompt_lengths", "is_end")
        return {name: batch[name].to(current_device()) for name in names}

    def infer_each(self, batches: Iterable, check: Callable | None = None) -> Iterator[dict[str, torch.Tensor]]:
        return map(self.infer if is_overridden(self.infer) else functools.partial(self.infer, check=check), batches)

    def begin_rollouts(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable | None = None
    ) -> RolloutStream:
        return self.sampler.begin(batches, needs, check)

    @overridable
    def generate(self, inputs: Any, length_params: Any, sampling_params: Any = None, *, strategy: Any = None) -> Any:
        """Call NeMo's `generate`. Texts are tokenized like a dataset's prompts, whatever `add_BOS` says."""
        with self.sampler.sampling(), self.randomness.agreed_within_replica():
            inputs, strategy = generate_arguments(self, inputs, length_params, strategy)
            return super().generate(inputs, length_params, sampling_params, strategy=strategy)

    def longest_prompt(self, max_length: int) -> int:
        """Return the number of prompt tokens that leaves room for a response of `max_length` tokens."""
        return inference_limits.longest_prompt(self.cfg, max_length)

    def sampling_by(self, changes: Mapping[str, object]) -> AbstractContextManager[None]:  # type: ignore[override]
        return self.sampler.changing({"params": changes})

    def seed_sampling(self, *key: int) -> None:
        self.randomness.seed_sampling(*key)
        self.sampler.restart_streams()

    # 2. The loss, through Megatron's pipeline schedule

    @overridable
    def token_losses(self, logprobs: torch.Tensor, columns: Mapping[str, torch.Tensor]) -> loss.TokenLosses:
        """Return the loss of each trained token of a micro-batch; override this to train with a loss of your own.

        It runs on the last pipeline stage, packed or padded, and never without a token. A sequence's tokens are
        consecutive, and all in one call. Which sequences share a call varies, so one's losses must not depend on
        another's; see `token_logprobs` for that. It may use parameters that a subclass has added, but no collectives.

        Args:
            logprobs: float32 [T] on the device, in nats at temperature 1, with gradients.
            columns: the batch's other entries, each as [T] on the device. They may have one value per sequence, [B] or
                [B, 1], or the shape of the mask. `response_tokens` has the ids of the trained tokens.

        Returns:
            The losses [T], or a pair of these and a dict of metrics, each [T] or a mean over these tokens. The library
            multiplies the losses by the mask and the weights, and averages all over the global batch's trained tokens.
        """
        return -logprobs

    @overridable
    def get_loss_and_metrics(self, batch: Mapping | Rollouts, forward_only: bool) -> tuple[float, dict]:
        """Run forward, and backward unless `forward_only`, over this replica's share of a global batch. Collective.

        Args:
            batch: right-padded `response_tokens` int64 [B, S], and `mask` [B, S - 1], which is 1 where the next token
                is trained on. B is any number, also 0, and may differ between replicas. Optional `weights`, float [B]
                of either sign, scale each sequence's terms of the loss, but not the denominator. Other entries are
                columns for `token_losses`. Rollouts stand for their `as_batch`.

        Returns:
            The mean loss per trained token of the global batch, and a dict with the same as "loss" and with the metrics
            of an override; equal on all ranks. With weights or another loss, "nll" is the mean negative log-likelihood
            of the trained tokens. The gradients are added to `grad`, and reduced over the ranks.

        Raises:
            ValueError: for a malformed batch, weights with a loss per micro-batch, or a `token_losses` that couples
                sequences.
            ConfigError: if the config's adapters have not been added, or a gradient would be lost in another way.
            torch.OutOfMemoryError: without a retry, which would discard the gradients that the caller has accumulated.
        """
        batch = direct_use.batch_of(self, batch)
        with operation(self, changes_or_saves=not forward_only), self.randomness.agreed_within_replica():
            metrics = loss.run_batch(self, batch, forward_only)
        return metrics["loss"], metrics

    @overridable
    def get_actor_forward_output_and_loss_func(self) -> Callable:
        """Return the pipeline step `f(data_iterator, model) -> (output, loss_func)`; override it to get all logits.

        `next(data_iterator)` is a padded micro-batch of M = `cfg.micro_batch_size` rows: a dict with its rows of each
        column, and with `response_tokens` int64 [M, S] and `mask` float32 [M, S - 1] on the CPU. The mask includes the
        batch's weights. Rows after the first `num_rows` are fillers, whose mask is 0.

        The output is vocab-parallel logits [M, S, V / TP] on the last pipeline stage, else hidden states. On that
        stage, `loss_func(output)` returns a scalar loss and a dict of scalar metrics, which are averaged over the
        micro-batches of all replicas. For a mean over the global batch's tokens, multiply a masked sum by the
        micro-batch's `loss_scale`, and divide it by its `num_loss_tokens`.
        """
        return functools.partial(loss.padded_step, self)

    @overridable
    def get_ltor_masks_and_position_ids(self, tokens: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the attention mask bool [B, 1, S, S] (True = blocked), ones [B, S], and position ids int64 [B, S]."""
        mask, position_ids = dense_attention_inputs(tokens, self.tokenizer.eos_id, **self.resets)
        return mask, torch.ones_like(tokens, dtype=torch.float32), position_ids

    token_logprobs = logprobs.token_logprobs
    as_batch = direct_use.as_batch

    def mean_nll(self, batch: Mapping) -> float:
        return logprobs.mean_nll(self, batch)

    def response_logprobs(self, rollouts: Sequence[Rollout]) -> list[float]:
        return logprobs.response_logprobs(self, rollouts)

    def reference_logprobs(self, rollouts: Sequence[Rollout]) -> list[float]:
        if (reference := self.reference_weights) is None:
            raise RuntimeError("there is no reference policy: set model.rs.selection.kl_penalty before training starts")
        with contextlib.ExitStack() as stack:
            self.learner.loading_backoff.retry(lambda: stack.enter_context(reference.in_use()))
            return self.response_logprobs(rollouts)

    @property
    def trains_on_packs(self) -> bool:  # type: ignore[override]  # subclasses of the interface may assign it
        needs_fixed_batches = is_loss_per_micro_batch(self) or is_overridden(self.get_loss_and_metrics)
        return self.packed_passes.is_enabled() and not needs_fixed_batches

    @property
    def has_own_loss(self) -> bool:  # type: ignore[override]
        return is_overridden(self.token_losses, self.get_loss_and_metrics, self.get_actor_forward_output_and_loss_func)

    # 3. Offloading of the Adam state

    @property
    def distributed_adam_offload_manager(self) -> AbstractContextManager | None:
        """Return the context manager that keeps the state on the host; None while it is on the GPU."""
        return self.learner.placement.manager

    @distributed_adam_offload_manager.setter
    def distributed_adam_offload_manager(self, manager: AbstractContextManager | None) -> None:
        self.learner.placement.manager = manager

    def offload_adam_states(self) -> None:
        """Move a distributed optimizer's state to the host, if `rs.offload_adam_states` is set. May be repeated."""
        self.learner.offload()

    def onload_adam_states(self) -> None:
        """Move the state back to the GPU, or wait for a prefetch. May be repeated."""
        self.learner.onload()

    def prefetch_adam_states(self, beside_rollouts: bool = False) -> None:
        self.learner.prefetch(beside_rollouts)

    def saving_adam_states(self, rollouts_follow: bool) -> AbstractContextManager[None]:  # type: ignore[override]
        return self.learner.saving_state(rollouts_follow)

    # 4. The lifecycle

    def prepare_for_inference(self) -> None:
        """Switch off dropout, activation checkpointing and sequence parallelism, and offload. May be repeated."""
        self.sampler.prepare()

    def finish_inference(self) -> None:
        """Restore the modes and the training settings, and free the KV cache. The Adam state stays on the host."""
        self.sampler.leave()

    def prepare_for_training(self) -> None:
        """End inference, and reload the Adam state unless `rs.training.stream_adam_states` is set."""
        self.learner.open()

    def prepare_for_training_step(self) -> None:
        """Switch to training mode. The caller zeroes the gradients."""
        gradients.prepare_for_training_step(self, zero_grad=False)

    def finish_training_step(self) -> None:
        """Reduce the gradients of a subclass's own pipeline schedule, and wait for a prefetched Adam state."""
        self.learner.prepare_for_update()

    def finish_training(self) -> None:
        """Finish the parameter all-gather. The Adam state stays on the GPU until inference needs the memory."""
        self.learner.kind.finish_param_sync()

    get_optimizer = optimizer_setup.get_optimizer

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all parameters, as the optimizer's `zero_grad` does."""
        self.learner.zero_grad(set_to_none)

    def seed_step(self, step: int) -> None:
        """Reseed Python, NumPy and torch, so that dropout and rewards draw the same numbers in a resumed run."""
        self.randomness.seed_step(step)

    # Responses and updates without a trainer

    def respond(self, prompts: Iterable, n: int = 1, **settings: Any) -> list[list[str]]:
        """Return the texts of `n` responses to each prompt. Arguments and errors are those of `sample`."""
        return [[rollout.text for rollout in group] for group in self.sample(prompts, n, **settings)]

    def sample(
        self,
        prompts: Iterable,
        n: int = 1,
        *,
        max_length: int | None = None,
        seed: int | None = None,
        environment: type | str | None = None,
        tools: Sequence[Callable | str] = (),
        max_turns: int = 8,
        tools_timeout_s: float = 60,
        **sampling: Any,
    ) -> Iterator[list[Rollout]]:
        """Yield `n` rollouts of each prompt. Collective over the replica, and over replicas that share its experts.

        If the iterator of an earlier call is unfinished, its remaining rollouts are sampled first, and kept for it.

        Args:
            prompts: questions, chats or dataset rows, in a list, an array, pandas or a `datasets.Dataset`. They get
                the model's chat template, if it has one, except for a row {"text": ...}.
            max_length: maximum number of tokens per response; by default that of `load_policy`, or 256.
            seed: with one, equal calls give equal responses; without, each call draws new ones.
            environment, tools: a class and functions that the model may call, or their names.
            max_turns, tools_timeout_s: maximum assistant turns per episode, and seconds for one turn's tool calls.
            sampling: keys of `rs.sampling_params`, such as temperature, top_p, use_greedy and end_strings.

        Raises:
            TypeError, ConfigError: for an unknown sampling parameter; for a wrong value or an unusable prompt.
        """
        tokenized = direct_use.tokenized_prompts(prompts, self.tokenizer, self.direct_settings.form)
        changes = direct_use.call_settings(self, sampling, max_length, seed)
        with_tools = functools.partial(having_tools, environment, tools, max_turns=max_turns, timeout_s=tools_timeout_s)
        detokenizer = Detokenizer(self.tokenizer, changes["params"]["end_strings"])
        return direct_use.with_texts(self.sampler.groups(tokenized, n, changes, with_tools), detokenizer)

    def learn(
        self,
        prompts: Iterable,
        responses: Iterable[str | Rollout] | None = None,
        lr: float | None = None,
        max_norm: float = 1.0,
        *,
        relative_lr: float | None = None,
    ) -> float:
        """Take one optimizer step on rollouts or on texts, and return the loss before it. Collective.

        Args:
            prompts: rollouts of `sample`, which are trained as they were sampled; or the prompts of `responses`. Each
                replica passes its own.
            responses: a text for each prompt, with any reasoning in a `<think>` block.
            lr: the learning rate; None keeps the last one, at first `optim.lr`.
            max_norm: the gradient is clipped to this norm.
            relative_lr: in place of `lr`, the rate as a multiple of the weights' RMS; `megatron-rs train` uses 1e-4.

        Raises:
            ValueError: if no replica has a response, or both rates are given.
            ConfigError: if the chat template refuses the batch.
        """
        batch = direct_use.training_batch(self, prompts, responses)
        return direct_use.learn(self, batch, lr=lr, relative_lr=relative_lr, max_norm=max_norm)

    def save_pretrained(self, folder: str | Path, merge_adapters: bool = True) -> None:
        """Write a Hugging Face folder in the weights' precision, or with False only the LoRA adapters. Collective.

        Raises:
            ConfigError: if the folder has files that this method has not written, or the model cannot be exported.
            NotFinite, OSError: as in `save_to`.
        """
        from nemo_aligner.run.export_policy import export_policy  # the exporter builds on this package

        export_policy(self, Path(folder), merge_adapters)

    # LoRA: the methods of NeMo's adapter mixin

    def add_adapter(self, peft_cfgs: Any) -> None:
        """Freeze the model and add the LoRA adapters of a `LoraPEFTConfig`, from `cfg.peft.restore_from_path` if set.

        Raises:
            ConfigError: for another PEFT method, or settings that do not suit the model.
            RuntimeError: if the model has adapters already.
        """
        lora_setup.add_adapters_(self, lora_setup.peft_section(self, peft_cfgs))

    def load_adapters(self, filepath: str | Path, peft_cfgs: Any = None, map_location: Any = None) -> None:
        """Load the adapters of a `.nemo` archive from any parallel layout, and add them first if the model has none.

        `map_location` has no effect. Raises ConfigError for other adapters than the model has, or another base model.
        """
        lora_setup.restore_adapters_(self, str(filepath), peft_cfgs)

    def get_peft_state_dict(self) -> dict:
        return self.state_dict() if self.use_peft else {}

    # Further methods, each of which is defined beside its subject

    __getattr__ = get_attribute
    __setattr__ = module_tree.set_attribute
    _apply = module_tree.apply_to_tensors
    forward = module_tree.forward
    get_submodule = module_tree.get_submodule
    train = module_tree.train
    parameters = torch.nn.Module.parameters
    state_dict = state_dicts.state_dict
    load_state_dict = state_dicts.load_state_dict
    restore_from = classmethod(restore.restore_from)  # type: ignore[var-annotated]
    save_to = saving.save_to
    save_checkpoint = loop_checkpoints.save_checkpoint
    load_checkpoint = loop_checkpoints.load_checkpoint
    sharded_state_dict = saving.sharded_state_dict
    on_restore = saving.on_restore
    on_save_checkpoint = saving.on_save_checkpoint
    on_load_checkpoint = saving.on_load_checkpoint
    configure_optimizers = optimizer_setup.configure_optimizers
    setup_optimization = optimizer_setup.setup_optimization
    setup_mcore_distributed_parallel = optimizer_setup.setup_mcore_distributed_parallel
    setup_megatron_optimization = optimizer_setup.setup_megatron_optimization
    setup_optimizer_param_groups = optimizer_setup.setup_optimizer_param_groups
    _build_tokenizer = actor_config.build_tokenizer

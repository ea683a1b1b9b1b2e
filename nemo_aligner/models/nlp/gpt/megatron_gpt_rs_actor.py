"""The rejection-sampling policy: a Megatron GPT model that generates rollouts and is trained on selected ones.

Legend: B rows of a batch, S padded token width, P padded prompt width, V vocabulary, TP/PP/DP parallel sizes.
"""

import contextlib
import functools
import random
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.dist_checkpointing.mapping import ShardedStateDict
from megatron.core.num_microbatches_calculator import get_num_microbatches
from megatron.core.utils import get_attr_wrapped_model
from nemo.collections.nlp.models.language_modeling.megatron_gpt_model import MegatronGPTModel
from nemo.collections.nlp.modules.common.lm_utils import pad_batch
from nemo.collections.nlp.modules.common.text_generation_utils import get_default_length_params
from nemo.collections.nlp.parts.mixins.nlp_adapter_mixins import NLPAdapterModelMixin
from nemo.utils.exp_manager import StatelessTimer
from omegaconf import DictConfig, OmegaConf, open_dict
from pytorch_lightning.trainer.trainer import Trainer

from nemo_aligner import device
from nemo_aligner.checkpoint.in_flight import failing_on_all_ranks
from nemo_aligner.compat.megatron.checkpoint_writer import saving_temporary_files
from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.data.nlp.prompt_tokens import beginning_in_words, prompt_ids
from nemo_aligner.device import current_device
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.out_of_memory import Backoff
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.ends import check_end_strings
from nemo_aligner.generation.kv_cache import usable_memory
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.rollouts import RolloutGenerator
from nemo_aligner.generation.sampling import random_streams
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.layers.config import check_longest
from nemo_aligner.layers.logprobs import from_parallel_logits_to_logprobs, without_padding
from nemo_aligner.layers.masks import (
    attention_inputs,
    attention_mask_and_position_ids,
    blocked_later,
    unusual_attention,
)
from nemo_aligner.layers.mixture_layer import check_gathered, mixtures_of
from nemo_aligner.layers.packed_forward import packed_forward, unsupported_by_packing
from nemo_aligner.layers.packing import Pack, rows_of
from nemo_aligner.log import log, warn_once
from nemo_aligner.models.alignable_interface import AlignableGenerativeInterface
from nemo_aligner.models.nlp.gpt import direct_use
from nemo_aligner.models.nlp.gpt.direct_settings import DirectSettings
from nemo_aligner.models.nlp.gpt.hf_tokenizer import build_packed_tokenizer, set_end_ids
from nemo_aligner.models.nlp.gpt.inference_mode import InferenceMode, fill_missing_keys, switch_off_O2_in_float32
from nemo_aligner.models.nlp.gpt.length_strategy import respond_by_generate
from nemo_aligner.models.nlp.gpt.lora import adapter_state, sharded_adapters
from nemo_aligner.models.nlp.gpt.passes import PackedPasses, run_schedule
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from nemo_aligner.models.nlp.gpt.response_logprobs import response_logprobs
from nemo_aligner.models.settings import ModelSettings, TrainingSettings
from nemo_aligner.optim.gradients import (
    configure_batch_sizes,
    grad_reductions,
    optimizer_of,
    prepare_for_training_step,
    set_sync_funcs,
)
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.optim.settings import kind_of
from nemo_aligner.overrides import is_overridden, overridable
from nemo_aligner.package_info import __version__
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch, is_intact, sequence_weights


class MegatronGPTRSModel(NLPAdapterModelMixin, MegatronGPTModel, AlignableGenerativeInterface):
    """A Megatron GPT model for rejection sampling. `cfg` is the `model` section of the run's configuration.

    Overriding `infer`, `generate` or `get_ltor_masks_and_position_ids` makes sampling slower. Overriding
    `get_ltor_masks_and_position_ids` or `get_actor_forward_output_and_loss_func` turns packing off. If both the loss
    and the trainer's rows are overridden, `distance_from_start` is not measured. `generate` is NeMo's, which ignores
    `repetition_penalty`; episodes with tools do not use it.

    Raises:
        ConfigError: if `cfg` has no section `rs`, as in the archive of a converted model.
    """

    def __init__(self, cfg: DictConfig, trainer: Trainer):
        if cfg.get("rs") is None:
            raise ConfigError("model.rs is missing; take this section from configs/gpt_rs_actor.yaml")
        fill_missing_keys(cfg)
        switch_off_O2_in_float32(cfg)
        virtual_stages.choose_messages(cfg)
        with virtual_stages.built_without_O2(self, cfg):
            super().__init__(cfg, trainer=trainer)
        self.automatic_optimization = False
        self.resets = {key: getattr(self._settings.data, key) for key in ("reset_position_ids", "reset_attention_mask")}
        self._length_params = OmegaConf.to_container(cfg.rs.length_params, resolve=True)
        self._sampling_params = OmegaConf.to_container(cfg.rs.sampling_params, resolve=True)
        # where validation samples otherwise than training
        self.val_sampling_params = {
            key: value for key, value in (cfg.rs.get("val_sampling_params") or {}).items() if value is not None
        }
        self.to_offload_adam_states = cfg.rs.offload_adam_states
        self.forward_micro_batch_size = cfg.rs.forward_micro_batch_size
        # Saved here because the config's own key is switched off during inference.
        self.trains_with_sequence_parallel = self._settings.sequence_parallel
        self._optimizer_offload = OptimizerOffload(lambda: optimizer_of(self).state_tensors())
        self.distributed_adam_offload_manager: contextlib.AbstractContextManager | None = None
        self._is_prefetching_states = False
        self._inference_mode = InferenceMode(self)
        self._rollout_generator = RolloutGenerator(self, GenerationSettings.of(cfg.rs.get("generation")))
        self._training = TrainingSettings.of(cfg.rs.get("training"))
        self._packed_passes = PackedPasses(self)
        self._loading_backoff = Backoff(
            "loading the optimizer state or the reference policy ran out of memory; retrying without the CUDA graphs",
            self.free_spare_memory,
        )
        self.seed_sampling()
        self.rs_trainer_state: dict[str, int] | None = None
        self.rs_extra_state: dict[str, str] = {}  # see `checkpoint/extra_state.py`
        self.rs_settings: dict | None = None  # settings that determine the run's results; set by `init_using_ptl`
        self.direct_settings = DirectSettings()
        self._is_saving_archive = False
        self._reference: ReferenceWeights | None = None

    @property
    def _settings(self) -> ModelSettings:
        return ModelSettings.view(self.cfg)

    @property
    def has_time_limit_per_run(self) -> bool:
        """Whether NeMo's exp_manager was given `max_time_per_run`."""
        return any(isinstance(each, StatelessTimer) for each in getattr(self._trainer, "callbacks", ()))

    def _build_tokenizer(self):
        if self.cfg.tokenizer.get("files") is None:
            super()._build_tokenizer()
        else:
            self.tokenizer = build_packed_tokenizer(self)
        set_end_ids(self.tokenizer, self.cfg)
        log.info(beginning_in_words(self.tokenizer))
        end_strings = self.cfg.rs.sampling_params.end_strings
        check_end_strings(end_strings, self.tokenizer, key="model.rs.sampling_params.end_strings")

    def setup_mcore_distributed_parallel(self) -> None:
        """NeMo has two names for one option."""
        with open_dict(self.cfg):
            self.cfg.optim.setdefault("overlap_param_gather", self.cfg.optim.get("overlap_param_sync", False))
        super().setup_mcore_distributed_parallel()

    def setup_megatron_optimization(self, optim_config: dict):
        """Configure megatron-core's optimizer; gradients are clipped outside it, as for all other optimizers."""
        settings = super().setup_megatron_optimization(optim_config)
        settings.clip_grad = 0.0
        settings.adam_eps = optim_config.get("eps", settings.adam_eps)
        return settings

    def setup_optimizer_param_groups(self) -> None:
        """Parallel experts stay among the other matrices, so that a checkpoint resumes in any layout."""
        super().setup_optimizer_param_groups()
        first, *others = self._optimizer_param_groups
        first["params"] += [x for group in others if group.get("is_expert") for x in group["params"]]
        self._optimizer_param_groups = (first, *(group for group in others if not group.get("is_expert")))

    def configure_optimizers(self):
        # Here the adapters exist, and a checkpoint has not yet replaced the starting weights.
        if OmegaConf.select(self.cfg, "rs.selection.kl_penalty") and self._reference is None:
            self._reference = ReferenceWeights(x for chunk in self.get_model_module_list() for x in chunk.parameters())
        # NeMo waits for gradients in flight by synchronizing CUDA only, and would mix those of different experts
        if device.on_cpu() or parallel_state.get_expert_model_parallel_world_size() > 1:
            with open_dict(self.cfg):
                self.cfg.async_grad_allreduce = False
        streams = self._training.stream_adam_states
        with optimizer_of(self).being_built(streams):
            optimizers = super().configure_optimizers()
            optimizer_of(self).complete(self._optimizer_offload, streams)
        if self._optimizer_offload.num_bytes_away:
            self.offload_adam_states()  # it was created on the host
        if self._offloads():
            self._optimizer_offload.pin_in_background()
        return optimizers

    def on_save_checkpoint(self, checkpoint: dict) -> None:
        """Add the trainer's counters, which the caller has stored in `rs_trainer_state`, and the run's settings."""
        super().on_save_checkpoint(checkpoint)
        checkpoint["rs_trainer"] = self.rs_trainer_state
        checkpoint["rs_extra_state"] = self.rs_extra_state
        checkpoint["rs_settings"] = self.rs_settings
        checkpoint["rs_version"] = __version__

    def sharded_state_dict(self, prefix: str = "") -> ShardedStateDict | None:
        """Content of a distributed checkpoint: with adapters, only those; None while an archive of them is written."""
        if not (self.use_peft and self.setup_complete):
            return super().sharded_state_dict(prefix=prefix)
        return None if self._is_saving_archive else sharded_adapters(self)

    def get_peft_state_dict(self) -> dict:
        """NeMo's takes any list of chunks for virtual stages, but megatron-core's optimizer keeps a list of one."""
        return adapter_state(self)

    def save_to(self, save_path: str) -> None:
        """Write a `.nemo` archive: the whole model, or, with adapters, only those, in NeMo's format.

        The write is atomic. Collective over the job.

        Raises:
            OSError: the archive could not be written: on every rank.
        """
        final = Path(save_path)
        # NeMo writes weights next to the archive, where there must be no leftovers of a process that was killed
        folder = final.with_name(f".partial-{final.name}")
        is_first_rank = torch.distributed.get_rank() == 0
        try:
            with failing_on_all_ranks():
                if is_first_rank:
                    shutil.rmtree(folder, ignore_errors=True)
                    folder.mkdir(parents=True)
                    # torch.save writes the first, small file on rank 0 alone, and hides a full disk in a RuntimeError.
                    (folder / "room").write_bytes(bytes(2**16))
                    (folder / "room").unlink()
            self._is_saving_archive = True
            with failing_on_all_ranks(), saving_temporary_files():
                super().save_to(str(folder / final.name))
        except OSError:
            if is_first_rank:
                shutil.rmtree(folder, ignore_errors=True)
            raise
        finally:
            self._is_saving_archive = False
        if is_first_rank:
            (folder / final.name).replace(final)
            shutil.rmtree(folder)
        torch.distributed.barrier()

    # Training

    @overridable
    def get_loss_and_metrics(self, batch: Mapping, forward_only: bool) -> tuple[float, dict]:
        """Run forward, and backward unless `forward_only`, over this replica's rows of one global batch.

        Args:
            batch: a `RolloutBatch`, or a mapping with `response_tokens` int64 [rows, S] and `mask` float [rows, S - 1],
                on the CPU. The rows are split in order into `get_num_microbatches()` micro-batches of
                `cfg.micro_batch_size`. With packing, unless there are pipeline stages or the loss is per micro-batch,
                each replica uses as few as its tokens need, with at most `max_tokens_per_pack` tokens each; a
                `RolloutBatch` may then have any number of rows. Optional `weights`, float [rows] of either sign,
                multiply the rows' terms of the loss; the denominator remains the sum of the mask.

        Returns:
            The loss over the global batch and {"loss": the same}, equal on all ranks. Gradients are left accumulated.
            With weights there is also "nll", the unweighted loss, to which rows of weight 0 add nothing.

        Raises:
            ValueError: if the rows do not make up that many micro-batches, the mask has a negative value, or the
                weights are malformed or combined with `rs.loss_normalization=micro_batch`.
            torch.OutOfMemoryError: without a retry, which would have to discard the caller's accumulated gradients.
        """
        num_microbatches, rows, is_packing = get_num_microbatches(), rows_of(batch), self._is_packing()
        may_differ = is_packing and isinstance(batch, RolloutBatch)
        if len(rows) != num_microbatches * self.cfg.micro_batch_size and not may_differ:
            raise ValueError(
                f"a batch of {len(rows)} rows cannot be split into {num_microbatches} micro-batches of "
                f"model.micro_batch_size={self.cfg.micro_batch_size}"
            )
        set_sync_funcs(self, forward_only)
        num_loss_tokens, weights = _global_token_count(rows), sequence_weights(batch)
        is_weighted = over_ranks("MAX", int(weights is not None), parallel_state.get_data_parallel_group())
        if is_weighted and self._is_loss_per_micro_batch():
            raise ValueError("a batch with weights needs model.rs.loss_normalization=global_batch")
        if is_packing:
            width = batch.width if is_intact(batch) else batch["response_tokens"].size(1)
            if weights is not None:
                rows = [(tokens, mask * weight) for (tokens, mask), weight in zip(rows, weights, strict=True)]
            step_for = functools.partial(self._packed_forward_output_and_loss_func, num_loss_tokens)
            results = self._packed_passes.run(rows, width, num_microbatches, step_for, forward_only)
            losses = [reported for _, reported in results]
        else:
            masks = batch["mask"] if weights is None else batch["mask"].cpu() * weights[:, None]
            parts = zip(batch["response_tokens"].chunk(num_microbatches), masks.chunk(num_microbatches), strict=True)
            of_batch = {
                "num_loss_tokens": num_loss_tokens,
                "num_microbatches": num_microbatches,
                "is_weighted": is_weighted,
            }
            microbatches = [{"response_tokens": tokens, "mask": mask, **of_batch} for tokens, mask in parts]
            step, width = self.get_actor_forward_output_and_loss_func(), batch["response_tokens"].size(1)
            losses = run_schedule(self, step, microbatches, width, self.cfg.micro_batch_size, forward_only)
        metrics = {name: _global_mean(losses, name) for name in (("loss", "nll") if is_weighted else ("loss",))}
        return metrics["loss"], metrics

    response_logprobs = response_logprobs

    def reference_logprobs(self, rollouts: Sequence[Rollout]) -> list[float]:
        """Raises RuntimeError unless `rs.selection.kl_penalty` was set when the optimizer was built."""
        if self._reference is None:
            raise RuntimeError("there is no reference policy: set model.rs.selection.kl_penalty before training starts")
        with contextlib.ExitStack() as stack:
            reference = self._reference
            self._with_room(lambda: stack.enter_context(reference.in_use()))
            return self.response_logprobs(rollouts)

    def _with_room(self, load: Callable[[], object]) -> None:
        """Copy tensors to the GPU with `load`; after an out-of-memory error, once more with all spare memory."""
        self._loading_backoff.retry(load, can_halve=lambda: False, undo=lambda: None)

    def _is_packing(self) -> bool:
        """Whether to train on packs instead of padded rows; logs once if packing is configured but unsupported."""
        if not self._training.packing:
            return False
        reason = self._why_not_packed()
        if reason is not None:
            message = f"training: packing does not support {reason}; falling back to padded rows, which are slower"
            warn_once(message)
        return reason is None

    def _why_not_packed(self) -> str | None:
        if is_overridden(self.get_actor_forward_output_and_loss_func):
            return f"{type(self).__name__}.get_actor_forward_output_and_loss_func"
        return unusual_attention(self) or unsupported_by_packing(self.get_model_module_list()[0])

    @property
    def trains_on_packs(self) -> bool:
        may_differ = not (self._is_loss_per_micro_batch() or is_overridden(self.get_loss_and_metrics))
        return self._is_packing() and may_differ

    @property
    def has_own_loss(self) -> bool:
        return is_overridden(self.get_loss_and_metrics, self.get_actor_forward_output_and_loss_func)

    @property
    def _gpt_model(self) -> torch.nn.Module:
        return get_attr_wrapped_model(self.get_model_module_list()[0], "decoder", return_model_obj=True)

    def _packed_forward_output_and_loss_func(self, num_loss_tokens: torch.Tensor, num_microbatches: int) -> Callable:
        """As `get_actor_forward_output_and_loss_func`, over packs; the last stage's output is log-probabilities [R].

        The reported loss is this replica's share, as the sum is not needed before the last micro-batch.
        """

        def forward_output_and_loss_func(data_iterator: Iterator[Pack], model):
            pack = next(data_iterator).to(current_device())
            output = packed_forward(model, pack)
            if not parallel_state.is_pipeline_last_stage():
                output = output.to(self.model_parallel_config.pipeline_dtype)

            def loss_func(logprobs_R: torch.Tensor):
                total = (logprobs_R * pack.weights_R).sum()
                loss = self._normalized_loss(total, pack.weights_R, num_loss_tokens, num_microbatches)
                nll = self._normalized_loss(
                    logprobs_R.detach().sum(), pack.weights_R, num_loss_tokens, num_microbatches
                )
                return loss, {"loss": loss.detach().clone(), "nll": nll}

            return output, loss_func

        return forward_output_and_loss_func

    @overridable
    def get_actor_forward_output_and_loss_func(self) -> Callable:
        """The pipeline step `f(data_iterator, model) -> (output, loss_func)` over one micro-batch.

        The output is vocab-parallel logits [mbs, S, V/TP] on the last stage, hidden states on the others. The loss is
        normalized over the global batch, whose numbers of tokens and micro-batches `get_loss_and_metrics` puts into
        each micro-batch; without them, over the micro-batch, summed over the data-parallel group.
        """

        def forward_output_and_loss_func(data_iterator: Iterator[dict], model):
            microbatch = next(data_iterator)
            batch = self._stage_inputs(microbatch)
            output = model(batch["response_tokens"], batch["position_ids"], batch["attention_mask"], labels=None)
            if not parallel_state.is_pipeline_last_stage():
                output = output.to(self.model_parallel_config.pipeline_dtype)

            def loss_func(logits: torch.Tensor):
                loss, nll = self._loss(
                    logits, batch, microbatch.get("num_loss_tokens"), microbatch.get("num_microbatches", 1)
                )
                metrics = {"loss": _mean_over_replicas(loss.detach().clone())}
                return loss, {**metrics, "nll": nll} if microbatch.get("is_weighted") else metrics

            return output, loss_func

        return forward_output_and_loss_func

    def _loss(self, logits, batch, num_loss_tokens, num_microbatches) -> list[torch.Tensor]:
        """Negative masked mean of the response tokens' log-probabilities, weighted and unweighted; fp32 scalars."""
        logits = without_padding(logits, self.cfg.get("unpadded_vocab_size"))
        logprobs = from_parallel_logits_to_logprobs(logits, batch["response_tokens"], higher_stability=True).float()
        mask = batch["mask"].float()
        # where, not a product alone: an infinite log-probability outside the mask must not matter
        totals = (torch.where(mask != 0, terms, 0.0).sum() for terms in (logprobs * mask, logprobs.detach()))
        return [self._normalized_loss(total, mask, num_loss_tokens, num_microbatches) for total in totals]

    def _normalized_loss(self, total, mask, num_loss_tokens, num_microbatches) -> torch.Tensor:
        """The loss of a micro-batch, given the sum `total` of its masked log-probabilities.

        Megatron divides it by the number of micro-batches, and gradients are averaged over the data-parallel ranks; the
        factors here undo both, which leaves one mean over the tokens of the global batch.
        """
        if self._is_loss_per_micro_batch():
            return -total / mask.sum().clamp(min=1)
        if num_loss_tokens is None:
            num_loss_tokens = _global_token_count([(None, mask)])
        scale = num_microbatches * parallel_state.get_data_parallel_world_size()
        return -total * scale / num_loss_tokens.clamp(min=1)

    def _is_loss_per_micro_batch(self) -> bool:
        return self.cfg.rs.get("loss_normalization") == "micro_batch"

    def _stage_inputs(self, microbatch: dict) -> dict:
        """The inputs of a micro-batch that this pipeline stage needs, on its device; None for the rest."""
        tokens = microbatch["response_tokens"].to(current_device(), non_blocking=True)
        attention_mask, position_ids = attention_inputs(self, tokens)
        is_first, is_last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
        return {
            "attention_mask": attention_mask,
            "position_ids": position_ids if is_first else None,
            "response_tokens": tokens if is_first or is_last else None,
            "mask": microbatch["mask"].to(current_device(), non_blocking=True) if is_last else None,
        }

    def prepare_for_training(self) -> None:
        """Set batch sizes for training and bring the optimizer states back to the device.

        After `prefetch_adam_states` the copies may still be in flight: only `finish_training_step` waits for them, so
        that they overlap with forward and backward. With `rs.training.stream_adam_states` the states stay on the host,
        or are offloaded to it.
        """
        configure_batch_sizes(
            mbs=self.cfg.micro_batch_size,
            gbs=self.cfg.global_batch_size,
            dp=parallel_state.get_data_parallel_world_size(),
        )
        if self._training.stream_adam_states:
            self.offload_adam_states()
        elif self._is_prefetching_states:
            self.prefetch_adam_states()  # retry: there may have been too little memory before
        else:
            self.onload_adam_states()

    def prepare_for_training_step(self) -> None:
        prepare_for_training_step(self, zero_grad=False)

    def finish_training_step(self) -> None:
        grad_reductions(self)
        if not self._training.stream_adam_states:
            self.onload_adam_states()

    def finish_training(self) -> None:
        """Finish parameter synchronization. Optimizer states stay on the device until inference needs the memory."""
        optimizer_of(self).finish_param_sync()

    # Inference

    def prepare_for_inference(self) -> None:
        """Switch off what only training needs. A second call before `finish_inference` changes nothing."""
        self._inference_mode.enter()
        self.offload_adam_states()
        for mixture in mixtures_of(self.get_model_module_list()):
            mixture.gather()

    def finish_inference(self) -> None:
        """Restore what `prepare_for_inference` switched off, and free the KV caches.

        Optimizer states come back in `prepare_for_training`.
        """
        self._rollout_generator.release()
        self._inference_mode.leave()

    def seed_step(self, step: int) -> None:
        """Reseed every random generator of this process from the model's seed, the step and the rank.

        Dropout uses them, and a user's reward function may. A resumed run thereby draws the same numbers as an
        uninterrupted one, on any number of replicas, without saving generator states.
        """
        stage, replica = parallel_state.get_pipeline_model_parallel_rank(), parallel_state.get_data_parallel_rank()
        key = np.random.SeedSequence([self._settings.seed, step, stage, replica])
        for_python, for_numpy, for_torch = key.generate_state(3).tolist()
        random.seed(for_python)
        np.random.seed(for_numpy)
        torch.manual_seed(for_torch)
        tensor_parallel.model_parallel_cuda_manual_seed(for_torch)

    def seed_sampling(self, *key: int) -> None:
        """Reseed the random streams of `infer` from the model's seed and `key`.

        Called with the step, it makes a resumed run sample what an uninterrupted one would have sampled.
        """
        self._sampling_key = (self._settings.seed, *key)
        self._num_rows_sampled = 0

    respond, sample, learn = direct_use.respond, direct_use.sample, direct_use.learn
    sampling = direct_use.sampling

    @overridable
    def generate(self, inputs, length_params, sampling_params=None, *, strategy=None):
        """NeMo's `generate`, except that texts begin like the prompts of a dataset, whatever `add_BOS` says."""
        check_gathered(self.get_model_module_list())
        if isinstance(inputs, list) and all(isinstance(text, str) for text in inputs):
            num_new = (length_params or get_default_length_params())["max_length"]
            prompts = [prompt_ids(text, self.tokenizer) for text in inputs]
            columns = pad_batch(prompts, self.tokenizer.eos_id, num_new)
            inputs = tuple(torch.tensor(column, device=current_device()) for column in columns)
        return super().generate(inputs, length_params, sampling_params, strategy=strategy)

    @overridable
    @torch.no_grad()
    def infer(self, inference_batch: dict, check: Callable[[], object] | None = None) -> dict[str, torch.Tensor]:
        """Generate one response for each row. All ranks of a replica call it together with the same batch.

        Args:
            inference_batch: `text` int64 [B, at least P], prompts right-padded with the end-of-document id, and
                `length` int64 [B], on either device and not modified. Optionally `rollout_id` int64 [B, any], which
                determines a row's random stream on whichever rank it is sampled; else a row counter of the replica
                does. Other keys are ignored. Consecutive rows with the same prompt share its prefill.
            check: see `infer_each`; only called while the model's own modules generate.

        Returns:
            On the device of every rank of the replica: `response_tokens` int64 [B, S], each row its prompt, response,
            ending token and padding, S the longest row; `response_lengths` int64 [B], counting all but the padding;
            `prompt_lengths` int64 [B]; `is_end` bool [B], whether the row ended within its own budget of tokens.

        Raises:
            ValueError: if a prompt is empty, or if one and `max_length` more tokens exceed a learned position table.
            FloatingPointError: if a row's logits are NaN or infinite.
        """
        lengths = inference_batch["length"].tolist()
        prompts = [Prompt(ids[:length]) for ids, length in zip(inference_batch["text"].cpu(), lengths, strict=True)]
        if "rollout_id" in inference_batch:
            row_ids = inference_batch["rollout_id"].tolist()
        else:
            replica = parallel_state.get_data_parallel_rank()
            row_ids = [(replica, self._num_rows_sampled + row) for row in range(len(prompts))]
        self._num_rows_sampled += len(prompts)
        self._check_lengths(prompts)
        if is_overridden(self.generate):
            rollouts = respond_by_generate(self, prompts)
        else:
            rollouts = self._rollout_generator.respond(prompts, self._random_numbers(row_ids), check)
        batch = RolloutBatch(rollouts, self.tokenizer.eos_id)
        names = ("response_tokens", "response_lengths", "prompt_lengths", "is_end")
        return {name: batch[name].to(current_device()) for name in names}

    def infer_each(
        self,
        batches: Iterable[dict],
        check: Callable[[], object] | None = None,
        on_last_rows: Callable[[], object] | None = None,
    ) -> Iterator[dict[str, torch.Tensor]]:
        return map(self.infer if is_overridden(self.infer) else functools.partial(self.infer, check=check), batches)

    def begin_rollouts(
        self,
        batches: Sequence[Sequence[Prompt]],
        needs: Mapping[Prompt, Need],
        check: Callable[[], object] | None = None,
    ) -> RolloutStream:
        """Begin to sample as many rollouts of each prompt as it needs.

        In the engine, rows of all batches take the slots of finished ones, so the cost follows the number of tokens,
        not the longest row of each batch.
        """

        def random_numbers(prompt: Prompt, *number: int) -> torch.Tensor:
            return self._random_numbers([(prompt.index, *number)])[0]

        has_engine = not is_overridden(self.infer) and self._rollout_generator.has_engine()
        if self.environments is not None:
            if is_overridden(self.infer):
                raise ConfigError("model.rs.environment: tool calling cannot use an override of `infer`; remove it")
            if not has_engine or self._has_position_table:
                raise ConfigError(
                    "model.rs.environment: tool calling requires model.rs.generation.backend=engine, and a model with "
                    "rotary position embeddings that the engine supports"
                )
            if is_overridden(self.generate):
                warn_once(f"episodes with tools are sampled by the engine, not by {type(self).__name__}.generate")
            longest = min(self.cfg.data.seq_length, self.cfg.encoder_seq_length)
            return self._rollout_generator.converse(needs, self.environments, longest, random_numbers)
        if not has_engine or is_overridden(self.generate):
            return super().begin_rollouts(batches, needs, check)
        self._check_lengths(list(needs))
        return self._rollout_generator.begin(needs, random_numbers)

    def _random_numbers(self, row_ids: Iterable) -> torch.Tensor:
        """float64 [rows, max_length] on the CPU, the same on every rank of the replica."""
        return random_streams(self._sampling_key, row_ids, self._length_params["max_length"])

    def longest_prompt(self, max_length: int) -> int:
        """Tokens of a prompt that the model can read and answer with up to `max_length` tokens."""
        context, scaling = self.cfg.encoder_seq_length, self.cfg.get("rope_scaling") or {}
        if scaling.get("rope_type") == "longrope":  # see `check_longest`
            return self.cfg.data.seq_length - max_length
        return context - max_length if self._has_position_table else context - 1

    @property
    def _has_position_table(self) -> bool:
        return self._settings.position_embedding_type == "learned_absolute"

    def _check_lengths(self, prompts: Sequence[Prompt]) -> None:
        lengths, max_length = [len(prompt.tokens) for prompt in prompts], self._length_params["max_length"]
        shortest, longest, context = min(lengths), max(lengths), self.cfg.encoder_seq_length
        if shortest < 1:
            raise ValueError("an empty prompt cannot be continued: every prompt needs at least one token")
        if self._has_position_table and longest + max_length > context:
            raise ValueError(
                f"a prompt of {longest} tokens and rs.length_params.max_length={max_length} exceed the model's "
                f"{context} positions; lower max_length or model.data.seq_length"
            )
        check_longest(self.transformer_config, longest + max_length, self.cfg.data.seq_length)

    @overridable
    def get_ltor_masks_and_position_ids(self, tokens: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Attention mask bool [B, 1, S, S] (True = blocked), loss mask of ones [B, S] and position ids int64 [B, S]."""
        mask, position_ids = attention_mask_and_position_ids(tokens, self.tokenizer.eos_id, **self.resets)
        if mask is None:
            mask = blocked_later(tokens.size(1), tokens.device).expand(tokens.size(0), -1, -1, -1)
        return mask, torch.ones_like(tokens, dtype=torch.float32), position_ids

    # Optimizer states

    def offload_adam_states(self) -> None:
        """Offload a distributed optimizer's states to the host. No-op without one, or if they are offloaded already."""
        if self.distributed_adam_offload_manager is None:
            self.distributed_adam_offload_manager = (
                self._optimizer_offload if self._offloads() else contextlib.nullcontext()
            )
        self.distributed_adam_offload_manager.__enter__()
        self._is_prefetching_states = False

    def prefetch_adam_states(self, beside_rollouts: bool = False) -> None:
        """Start copying offloaded optimizer states back to the device.

        To be called when rollouts are complete: the KV caches are freed first. If there still is too little memory, the
        states stay on the host. They must not be read before `onload_adam_states` or `finish_training_step`.

        Args:
            beside_rollouts: rollouts are still in flight; prefetch only if there is memory for both.
        """
        if self._training.stream_adam_states:
            return
        if not beside_rollouts:
            self._rollout_generator.release()
        elif self._optimizer_offload.num_bytes_away > usable_memory(current_device()):
            return
        self._is_prefetching_states = True
        if self.distributed_adam_offload_manager is not None:
            with contextlib.suppress(torch.OutOfMemoryError):
                self._optimizer_offload.start_onload()

    def free_spare_memory(self) -> None:
        """After an out-of-memory error: undo `prefetch_adam_states`, and free the engine's graphs and buffers."""
        self._rollout_generator.release(with_graphs=True)
        if self._is_prefetching_states:
            self.offload_adam_states()

    def onload_adam_states(self) -> None:
        """Bring offloaded optimizer states back to the device."""
        if (manager := self.distributed_adam_offload_manager) is not None:
            self._with_room(lambda: manager.__exit__(None, None, None))
            self.distributed_adam_offload_manager = None
        self._is_prefetching_states = False

    @property
    def saved_offload(self) -> OptimizerOffload | None:
        """That whose copy on the host checkpoints are written from; None if they are written from the device."""
        is_saved = self._offloads() and kind_of(self.cfg.optim.name).saves_from_host and not device.on_cpu()
        return self._optimizer_offload if is_saved else None

    @contextlib.contextmanager
    def saving_adam_states(self, rollouts_follow: bool) -> Iterator[None]:
        if self.saved_offload is None:
            self.onload_adam_states()
        else:  # as the next rollouts would have it
            self.offload_adam_states()
        yield
        if not rollouts_follow and not self._training.stream_adam_states:
            self.onload_adam_states()

    def _offloads(self) -> bool:
        return self.to_offload_adam_states and self.with_distributed_adam and self._optimizer is not None


def _global_mean(losses: list[dict[str, torch.Tensor]], name: str) -> float:
    """Mean of the last stage's values over micro-batches and replicas; NaN if a subclass's loss does not report it."""
    mean = torch.zeros((), dtype=torch.float32, device=current_device())
    if losses:
        missing = mean + torch.nan
        mean = torch.stack([part.get(name, missing).reshape(()) for part in losses]).mean()
    mean = _mean_over_replicas(mean)
    torch.distributed.broadcast(mean, torch.distributed.get_world_size() - 1)
    return mean.item()


def _mean_over_replicas(value: torch.Tensor) -> torch.Tensor:
    """Mean over the data-parallel group, all of whose ranks must call it; reduces `value` in place."""
    torch.distributed.all_reduce(value, group=parallel_state.get_data_parallel_group())
    return value / parallel_state.get_data_parallel_world_size()


def _global_token_count(rows: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> torch.Tensor:
    """Sum of the loss weights over all replicas, fp32 scalar on the device."""
    own = sum(weights.sum(dtype=torch.float64).item() for _, weights in rows)
    count = torch.tensor(own, dtype=torch.float64, device=current_device())
    torch.distributed.all_reduce(count, group=parallel_state.get_data_parallel_group())
    return count.float()

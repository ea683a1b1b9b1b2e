"""Settings that need each other, and sizes that must divide each other."""

import importlib.util
import math
from collections.abc import Mapping

from omegaconf import DictConfig

from nemo_aligner.algorithms.progress import check_sizes
from nemo_aligner.common.flag_names import assigned, named
from nemo_aligner.common.settings import check_multiple, check_needs
from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.errors import ConfigError
from nemo_aligner.layers.overrides import all_values, has_recurrent_layers, pipeline_problem
from nemo_aligner.optim.settings import APEX, check_rounding, kind_of
from nemo_aligner.rewards.names import is_majority_vote

TP, PP = "model.tensor_model_parallel_size", "model.pipeline_model_parallel_size"
VPP, EP = "model.virtual_pipeline_model_parallel_size", "model.expert_model_parallel_size"


def check_combinations(cfg: DictConfig, run: RunSettings) -> None:
    """Refuse settings that are right on their own, but not together.

    Args:
        cfg: the resolved configuration, for keys of the checkpoint's own config.

    Raises:
        ConfigError: one line with the keys, their values and what must hold.
    """
    _check_parallel_sizes(cfg.model, run)
    _check_model(cfg.model, run)
    _check_rollouts(cfg.model, run)
    _check_responses(cfg.model, run)
    _check_majority_vote(run)


def has_package(name: str) -> bool:
    """A mere folder of that name is none."""
    return getattr(importlib.util.find_spec(name), "origin", None) is not None


def _check_majority_vote(run: RunSettings) -> None:
    rs, name = run.model.rs, "the reward majority_vote"
    votes = any(is_majority_vote(reward.target) for reward in (rs.reward, *(rs.rewards or {}).values()))
    validates = votes and run.trainer.rs.val_check_interval > 0
    check_needs(
        (name, votes, "a fixed number of samples: max_rollouts_per_prompt=null", rs.max_rollouts_per_prompt is None),
        (name, votes, "model.rs.num_rollouts_per_prompt of 2 or more", rs.num_rollouts_per_prompt > 1),
        (name, validates, "model.rs.num_val_rollouts_per_prompt of 2 or more", rs.num_val_rollouts_per_prompt > 1),
        (name, votes, "model.rs.sft_steps=0", rs.sft_steps == 0),
    )


def _check_responses(model: DictConfig, run: RunSettings) -> None:
    by_loss = "model.data.validation_impl=rollouts", run.model.data.validation_impl == "rollouts"
    is_token_mean, stop_at = run.model.rs.loss_normalization == "global_batch", run.trainer.rs.stop_at_reward
    is_sft = model.data.data_impl == "rollouts"
    check_needs(
        (*by_loss, "model.data.data_impl=rollouts", is_sft),
        ("model.data.drop_last=False", not run.model.data.drop_last, "model.data.data_impl=rollouts", is_sft),
        (*by_loss, "model.rs.loss_normalization=global_batch", is_token_mean),
        (f"trainer.rs.stop_at_reward={stop_at}", stop_at is not None, "a --reward to validate with", not by_loss[1]),
    )
    if not is_sft:
        return
    if run.model.data.every_turn:
        raise ConfigError(
            "model.data.every_turn (--every-turn) applies to --prompts; to train on every turn of --rollouts, give "
            "--assistant-turns all"
        )
    if run.model.rs.max_rollouts_per_prompt is not None:
        raise ConfigError(
            "model.rs.max_rollouts_per_prompt: a file of responses (model.data.data_impl=rollouts) has no more than "
            "it has; set it to null"
        )
    for name in ("kl_penalty", "train_on_truncated"):
        if getattr(run.model.rs.selection, name):
            raise ConfigError(
                f"model.rs.selection.{name} (--{name.replace('_', '-')}) applies to responses that the run samples, "
                "not to a file of responses (--rollouts); leave it out"
            )
    if run.model.rs.sft_steps > 0:
        raise ConfigError(
            f"model.rs.sft_steps={run.model.rs.sft_steps}: all steps on responses from a file "
            "(model.data.data_impl=rollouts) are supervised fine-tuning; set it to 0"
        )
    if run.trainer.rs.val_check_interval > 0 and run.model.data.validation_impl is None:
        raise ConfigError(
            f"trainer.rs.val_check_interval={run.trainer.rs.val_check_interval}: a run on responses from a file "
            "(model.data.data_impl=rollouts) has no reward for new ones; set it to 0, validate on prompts, with a "
            "reward and model.data.validation_impl=jsonl, or by the loss, with model.data.validation_impl=rollouts"
        )


def _check_parallel_sizes(model: DictConfig, run: RunSettings) -> None:
    trainer, ours, rs = run.trainer, run.model, run.model.rs
    tensor, stages = {TP: ours.tensor_model_parallel_size}, {PP: ours.pipeline_model_parallel_size}
    chunks = {**stages, VPP: virtual_stages.count(model)}
    check_multiple({"trainer.devices": trainer.devices, "trainer.num_nodes": trainer.num_nodes}, tensor | stages)
    num_replicas = trainer.devices * trainer.num_nodes // (tensor[TP] * stages[PP])
    replicas = {"data-parallel replicas": num_replicas}
    _check_parallel_experts(model, run, tensor | stages)
    check_sizes(
        num_rollouts_per_prompt=rs.max_rollouts_per_prompt or rs.num_rollouts_per_prompt,
        top_n_rollouts=rs.top_n_rollouts,
        num_rollout_samples=rs.num_rollout_samples,
        rollout_micro_batch_size=rs.rollout_micro_batch_size,
        global_batch_size=ours.global_batch_size,
        micro_batch_size=ours.micro_batch_size,
        data_parallel_size=num_replicas,
    )
    val_rows = {"model.rs.val_rollout_micro_batch_size": rs.val_rollout_micro_batch_size or rs.rollout_micro_batch_size}
    check_multiple({"model.rs.num_val_samples": rs.num_val_samples}, val_rows | replicas)
    _check_tensor_size(model, tensor[TP])
    num_layers = {"model.num_layers": model.get("num_layers") or 0}
    check_multiple(num_layers, chunks)
    if (problem := pipeline_problem(model, stages[PP] * chunks[VPP])) is not None:
        raise ConfigError(f"{assigned(PP, stages[PP])} is not possible: {problem}; use fewer stages")
    if chunks[VPP] > 1:
        rows = {"model.micro_batch_size": ours.micro_batch_size}
        check_multiple({"model.global_batch_size": ours.global_batch_size}, rows | replicas | stages)
    if ours.activations_checkpoint_granularity == "full" and ours.activations_checkpoint_method == "uniform":
        recomputed = {"model.activations_checkpoint_num_layers": ours.activations_checkpoint_num_layers or 1}
        check_multiple(num_layers, recomputed | chunks)


def split_sizes(model: Mapping) -> list[tuple[str, int]]:
    """The sizes of a model that tensor parallelism must divide, each with its name for a message."""
    keys = "num_attention_heads", "num_query_groups", "ffn_hidden_size", "expert_ffn_size", "shared_expert_size"
    sizes = [
        (f"model.{key}" if size == model.get(key) else f"some layers' {key}", size)
        for key in (*keys, "override_vocab_size")
        for size in all_values(model, key)
    ]
    if has_recurrent_layers(model.get("sublayers")):
        sizes.append(("model.recurrence.num_groups", model["recurrence"]["num_groups"]))
    return sizes


def _check_tensor_size(model: Mapping, tensor_size: int) -> None:
    sizes = split_sizes(model)
    for name, size in sizes:
        if size % tensor_size:
            meaning = " (these are the key-value heads)" * name.endswith("num_query_groups")
            common = math.gcd(*(size for _, size in sizes))
            valid = ", ".join(str(each) for each in range(1, common + 1) if common % each == 0)
            raise ConfigError(
                f"{name}={size} must be a multiple of {assigned(TP, tensor_size)}{meaning}; for this model, these "
                f"tensor-parallel sizes work: {valid}"
            )


def _check_parallel_experts(model: DictConfig, run: RunSettings, of_replica: dict[str, int]) -> None:
    ours, size = run.model, run.model.expert_model_parallel_size or 1
    if size == 1:
        return
    key, in_bf16 = f"{EP}={size}", "bf16" in str(run.trainer.precision)
    is_split, is_of_apex = ours.tensor_model_parallel_size > 1, ours.optim.name == "distributed_fused_adam"
    check_needs(
        (key, True, "an MoE model, but this one is dense", model.get("num_moe_experts")),
        (key, True, "mcore_distributed_optim or adamw as model.optim.name", not is_of_apex),
        (f"{key} with {named(TP)}", is_split, "model.sequence_parallel=True", ours.sequence_parallel),
        (f"{key} in bf16", in_bf16, "model.megatron_amp_O2=True", ours.megatron_amp_O2),
    )
    check_multiple({"model.num_moe_experts": model.num_moe_experts}, {EP: size})
    processes = {"trainer.devices": run.trainer.devices, "trainer.num_nodes": run.trainer.num_nodes}
    check_multiple(processes, {**of_replica, EP: size})


def uses_transformer_engine(model: Mapping) -> bool:
    """Whether a run with this section `model` gets NeMo's layers on a GPU, provided that they can represent it."""
    return bool(model.get("transformer_engine")) and not model.get("own_layers") and has_package("transformer_engine")


def _check_model(model: DictConfig, run: RunSettings) -> None:
    ours, precision = run.model, f"trainer.precision={run.trainer.precision}"
    on_gpu, in_bf16 = run.trainer.accelerator == "gpu", "bf16" in precision
    uses_te = on_gpu and uses_transformer_engine(model)
    num_ranks, num_stages = ours.tensor_model_parallel_size, ours.pipeline_model_parallel_size
    is_virtual, is_initialized = virtual_stages.count(model) > 1, model.get("perform_initialization") is not False
    overlaps, is_unbatched = model.get("overlap_p2p_comm"), not model.get("batch_p2p_comm")
    granularity = f"model.activations_checkpoint_granularity={ours.activations_checkpoint_granularity}"
    in_full, method = "=full" in granularity, ours.activations_checkpoint_method
    some_layers = ours.activations_checkpoint_num_layers
    check_needs(
        (f"{precision} on a CPU", in_bf16 and not on_gpu, "model.megatron_amp_O2=True", ours.megatron_amp_O2),
        # Transformer Engine's causal attention reads no mask
        ("model.data.reset_attention_mask", ours.data.reset_attention_mask, "transformer_engine=False", not uses_te),
        ("model.sequence_parallel=True", ours.sequence_parallel, f"{named(TP)} of 2 or more", num_ranks > 1),
        # otherwise Megatron takes the gradient norm of one part of the model
        (assigned(TP, num_ranks), num_ranks > 1, "model.perform_initialization=True", is_initialized),
        (VPP, is_virtual, f"{PP} of 2 or more", num_stages > 1),
        (f"{VPP} with {precision}", is_virtual and in_bf16, "model.megatron_amp_O2=True", ours.megatron_amp_O2),
        # otherwise activations and gradients are confused
        (f"{VPP} with {PP}=2", is_virtual and num_stages == 2, "model.batch_p2p_comm=False", is_unbatched),
        ("model.overlap_p2p_comm=True", overlaps, "trainer.accelerator=gpu", on_gpu),
        ("model.overlap_p2p_comm=True", overlaps, "model.batch_p2p_comm=False", is_unbatched),
        (granularity, in_full, "activations_checkpoint_method=uniform or block", method in ("uniform", "block")),
        (granularity, in_full, "activations_checkpoint_num_layers of 1 or more", some_layers),
        (granularity, "=selective" in granularity, "activations_checkpoint_num_layers=null", some_layers is None),
    )


def _check_rollouts(model: DictConfig, run: RunSettings) -> None:
    rs, optim = run.model.rs, model.optim
    repeats = rs.num_val_rollouts_per_prompt > 1
    streams, stream = rs.training.stream_adam_states, "model.rs.training.stream_adam_states=True"
    has_apex, kind = has_package(APEX), kind_of(optim.name)
    has_wandb = has_package("wandb")
    check_rounding(rs.rounding, run.trainer.precision, run.model.megatron_amp_O2)
    for key, source in (("model_gbs", "global_batch_size"), ("model_mbs", "micro_batch_size")):
        given, size = getattr(run.trainer.rs, key), getattr(run.model, source)
        check_needs((f"trainer.rs.{key}={given}", given is not None, f"to be model.{source}={size}", given == size))
    check_needs(
        ("exp_manager.create_wandb_logger", run.exp_manager.create_wandb_logger, "the package wandb", has_wandb),
        # as all greedy responses to a prompt are the same
        (
            "model.rs.num_val_rollouts_per_prompt",
            repeats,
            "val_sampling_params.use_greedy=False",
            not rs.val_sampling_params.use_greedy,
        ),
        (f"model.optim.name={optim.name}", kind.needs_apex, "Apex; use mcore_distributed_optim or adamw", has_apex),
        (stream, streams, "a distributed optimizer as model.optim.name", kind.is_distributed),
        (stream, streams, "model.megatron_amp_O2=True", run.model.megatron_amp_O2),
        (stream, streams, "trainer.precision=bf16", "bf16" in str(run.trainer.precision)),
        (stream, streams, "no model.optim.param_sync_dtype", optim.get("param_sync_dtype") is None),
        (stream, streams, "model.rs.offload_adam_states=True", rs.offload_adam_states),
    )

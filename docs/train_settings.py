"""Says how `megatron-rs train` treats each setting, for settings.md. A test compares this with a resolved run."""

from nemo_aligner.configuration.flags import DECLARED, spelled

_CHECKPOINTS = "exp_manager.checkpoint_callback_params"
_LORA = "model.peft.lora_tuning"
_AUTOMATIC = "automatic"
_SAMPLING = ("repetition_penalty", "temperature", "top_k", "top_p", "use_greedy")

# The page lists these with their flags only, since flags.md describes them.
SET_BY_FLAGS = {
    "pretrained_checkpoint.restore_from_path": "MODEL",
    "exp_manager.explicit_log_dir": "--run",
    "model.data.data_prefix": "--prompts",
    "model.data.columns": "--columns",
    "model.data.response_format": "--response-format",
    "model.rs.reward.target": "--reward",
    "model.rs.reward.kwargs": "--kwargs",
    "model.rs.reward.weight": "--weight",
    "model.rs.reward.sees": "--reward-sees",
    "model.rs.reward.completions": "--completions",
    "model.rs.reward.timeout_s": "--timeout",
    "model.rs.accept.at_least": "--min-reward",
    "model.rs.num_rollouts_per_prompt": "-n",
    "model.rs.sampling_params.temperature": "--temperature",
    "model.rs.sampling_params.end_strings": "--end",
    "trainer.rs.max_epochs": "--epochs",
    "model.peft.peft_scheme": "--lora",
    "exp_manager.create_wandb_logger": "--wandb",
    **{flag.key: spelled(name) for name, flag in DECLARED.items() if flag.key is not None},
}

# The defaults of `train` that are not those of configs/gpt_rs_actor.yaml, as Markdown.
CHOSEN_BY_TRAIN = {
    "model.rs.max_rollouts_per_prompt": "[automatic](training.md#how-many-responses-are-sampled)",
    "model.rs.num_val_samples": "all",
    "model.rs.offload_adam_states": "[automatic](parallelism.md#optimizers-and-offloading)",
    "model.rs.rollout_micro_batch_size": "up to 8",
    "model.rs.val_rollout_micro_batch_size": "up to 8",
    "model.rs.sft_batch_size": "[16](training.md#sft-warm-up)",
    "model.rs.sft_lr": "[automatic](training.md#learning-rate)",
    "model.rs.generation.max_rows_in_flight": "`null` on GPUs, `256` on a CPU",
    "model.rs.generation.speculative_samples": "`true`, except with `judge`",
    "model.rs.memory.longest_prompt": "counted in the data",
    "model.rs.memory.reserved_gib": "[measured](parallelism.md#the-memory-plan)",
    **{f"model.rs.val_sampling_params.{name}": "as in training" for name in _SAMPLING},
    "model.rs.retry.rounds": "[automatic](training.md#retries-and-skipped-prompts)",
    "model.rs.selection.skip_failed": "`true`",
    "model.rs.selection.skip_unsolved": "`true` without `-n`",
    "model.rs.training.max_tokens_per_pack": "[automatic](parallelism.md#packs)",
    "model.rs.training.stream_adam_states": "[automatic](parallelism.md#the-memory-plan)",
    "trainer.rs.best_can_resume": "`false`",
    "trainer.rs.max_idle_steps": "`5`",
    "trainer.rs.val_greedy": "[automatic](evaluation.md#greedy-scores)",
    "model.data.held_out": "[automatic](prompts.md#validation-set)",
    "model.data.drop_last": "`true`, except with `--rollouts`",
    "model.data.seq_length": "the model's context",
    "model.data.skip_validation_prompts": "`true`",
    "model.optim.name": "[automatic](parallelism.md#optimizers-and-offloading)",
    f"{_LORA}.target_modules": "`[all]`",
    "model.activations_checkpoint_granularity": "[automatic](parallelism.md#the-memory-plan)",
    "model.expert_model_parallel_size": _AUTOMATIC,
    "model.pipeline_model_parallel_size": _AUTOMATIC,
    "model.global_batch_size": "[automatic](training.md#batch-size)",
    "model.megatron_amp_O2": "`true` in bf16",
    "trainer.accelerator": _AUTOMATIC,
    "trainer.num_nodes": "those of the job",
    "exp_manager.name": "that of `--run`",
    f"{_CHECKPOINTS}.monitor": "the validation's reward or loss",
    f"{_CHECKPOINTS}.mode": _AUTOMATIC,
}

# Settings that `train` derives or finds in the data, that have no effect, or that allow only one value.
NOT_FOR_TRAIN = {
    "model.rs.forward_micro_batch_size", "trainer.rs.model_gbs", "trainer.rs.model_mbs",
    "model.data.accepted_answers", "model.data.added_prompt", "model.data.allow_empty_prompts",
    "model.data.answer_marks", "model.data.data_impl", "model.data.label_set", "model.data.labelled_column",
    "model.data.several_answers", "model.data.validation_impl", "model.data.whole_lists",
    "model.optim.overlap_param_gather_with_optimizer_step",
    f"{_LORA}.position_embedding_strategy", f"{_LORA}.variant", f"{_LORA}.weight_tying",
    "model.context_parallel_size", "model.dist_ckpt_format", "model.encoder_seq_length",
    "model.max_position_embeddings", "model.mcore_gpt", "model.overwrite_base_config", "model.position_embedding_type",
    "model.precision", "model.reward_model_type", "model.window_size",
    "trainer.callbacks", "trainer.enable_checkpointing", "trainer.fast_dev_run", "trainer.logger", "trainer.max_epochs",
    "trainer.max_steps", "trainer.plugins", "trainer.strategy", "trainer.use_distributed_sampler",
    "exp_manager.ema.enable", "exp_manager.exp_dir", "exp_manager.log_tflops_per_sec_per_gpu",
    "exp_manager.resume_from_checkpoint", "exp_manager.resume_if_exists", "exp_manager.resume_ignore_no_checkpoint",
    f"{_CHECKPOINTS}.filename", f"{_CHECKPOINTS}.model_parallel_size", f"{_CHECKPOINTS}.save_weights_only",
    "remote_rm.pad_to_length",
}  # fmt: skip

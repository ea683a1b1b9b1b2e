# The keys and defaults of the original's configuration file; none of the keys that this library adds.
defaults:
  - optional tp_overlap@model.ub_tp_comm_overlap_cfg:

trainer:
  num_nodes: 8
  devices: 8
  accelerator: gpu
  precision: bf16
  rs:
    max_epochs: 1
    max_steps: -1
    val_check_interval: 10
    save_interval: ${.val_check_interval}
    gradient_clip_val: 1.0
    model_gbs: ${model.global_batch_size}
    model_mbs: ${model.micro_batch_size}
    rollout_batch_seq_length: null
  logger: False
  enable_checkpointing: False
  use_distributed_sampler: False
  max_time: null
  max_epochs: ${.rs.max_epochs}
  max_steps: ${.rs.max_steps}

remote_rm:
  pad_to_length: ${model.encoder_seq_length}
  reward_model:
    name: reward_model
    ip: localhost
    port: 5555

exp_manager:
  explicit_log_dir: /results
  exp_dir: null
  name: megatron_gpt_rs_actor
  create_wandb_logger: False
  wandb_logger_kwargs:
    project: nemo_aligner_rs
    name: gpt3_rs_2b
  resume_from_checkpoint: null
  resume_if_exists: True
  resume_ignore_no_checkpoint: True
  create_checkpoint_callback: True
  checkpoint_callback_params:
    monitor: val_global_rewards
    save_top_k: 1
    mode: max
    always_save_nemo: False
    save_nemo_on_train_end: True
    filename: "megatron_gpt-{step}-{consumed_samples}-{rs_optimization_step}-{epoch}-{val_global_rewards:.3f}"
    model_parallel_size: ${multiply:${model.tensor_model_parallel_size}, ${model.pipeline_model_parallel_size}}

pretrained_checkpoint:
  restore_from_path: null

model:
  rs:
    rollout_micro_batch_size: 8
    num_rollout_samples: 512
    forward_micro_batch_size: ${.rollout_micro_batch_size}
    num_rollouts_per_prompt: 4
    top_n_rollouts: 1
    val_rollout_micro_batch_size: ${.rollout_micro_batch_size}
    num_val_samples: ${.num_rollout_samples}
    offload_adam_states: True
    sampling_params:
      use_greedy: False
      temperature: 1.0
      top_k: 0
      top_p: 1.0
      repetition_penalty: 1.0
      add_BOS: False
      all_probs: False
      compute_logprob: False
      end_strings: ["<|endoftext|>", "<extra_id_1>"]
    length_params:
      max_length: ${int_div:${model.encoder_seq_length}, 2}
      min_length: 1
  peft:
    peft_scheme: "none"
    restore_from_path: null
    restore_from_ckpt:
      checkpoint_dir: null
      checkpoint_name: null
    lora_tuning:
      target_modules: ["attention_qkv"]
      adapter_dim: 32
      adapter_dropout: 0.0
      column_init_method: "xavier"
      row_init_method: "zero"
      layer_selection: null
      weight_tying: False
      position_embedding_strategy: null
  mcore_gpt: True
  megatron_amp_O2: True
  sequence_parallel: False
  micro_batch_size: 1
  global_batch_size: 64
  encoder_seq_length: 4096
  max_position_embeddings: ${model.encoder_seq_length}
  seed: 1234
  optim:
    name: distributed_fused_adam
    bucket_cap_mb: 200
    overlap_grad_sync: False
    contiguous_grad_buffer: True
    lr: 9e-7
    weight_decay: 0.1
    betas: [0.9, 0.98]
    sched:
      name: CosineAnnealing
      warmup_steps: 10
      constant_steps: 1000
      min_lr: 9e-8
  precision: ${trainer.precision}
  data:
    data_impl: jsonl
    splits_string: null
    seq_length: ${model.encoder_seq_length}
    data_prefix: null
    num_workers: 0
    skip_warmup: True
    dataloader_type: single
    index_mapping_dir: null
    reset_position_ids: False
    reset_attention_mask: False
    eod_mask_loss: False
  overwrite_base_config:
    data:
      data_prefix: True

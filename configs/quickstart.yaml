# For the training script: train SmolLM2-135M-Instruct, on a laptop's CPU, to give short and cheerful answers.
defaults:
  - gpt_rs_actor
  - _self_

trainer:
  num_nodes: 1
  devices: 1
  accelerator: cpu
  precision: 32
  rs:
    max_epochs: 1
    max_steps: 10
    val_check_interval: 10 # score held-out prompts before the first step and after the last
    val_at_start: True

exp_manager:
  explicit_log_dir: runs/quickstart
  name: smollm2-135m-cheerful
  resume_if_exists: False
  create_checkpoint_callback: True
  checkpoint_callback_params:
    save_top_k: 0 # keep only the trained .nemo
    save_last: False

pretrained_checkpoint:
  restore_from_path: HuggingFaceTB/SmolLM2-135M-Instruct

model:
  rs:
    rollout_micro_batch_size: 8
    num_rollout_samples: 16
    num_rollouts_per_prompt: 4
    top_n_rollouts: 1
    val_rollout_micro_batch_size: 32
    num_val_samples: 128
    reward:
      target: examples/sentiment/reward.py:sentiment
    sampling_params:
      temperature: 1.0
      end_strings: ["<|endoftext|>"]
    length_params:
      max_length: 32

  megatron_amp_O2: False
  micro_batch_size: 4
  global_batch_size: 16
  encoder_seq_length: 8192
  seed: 1234

  optim:
    name: adamw
    lr: 2e-5
    weight_decay: 0.0
    betas: [0.9, 0.98]
    sched:
      warmup_steps: 0
      constant_steps: 0
      min_lr: 2e-6

  data:
    seq_length: 128
    data_prefix:
      train: [examples/sentiment/prompts_train.jsonl]
      validation: [examples/sentiment/prompts_heldout.jsonl]
      test: [examples/sentiment/prompts_heldout.jsonl]

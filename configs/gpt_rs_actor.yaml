# Rejection-sampling (RS) fine-tuning of a GPT model.
#
# num_rollout_samples * top_n_rollouts must be a multiple of global_batch_size. With DP data-parallel replicas,
# global_batch_size must be one of micro_batch_size * DP, and num_rollout_samples one of rollout_micro_batch_size * DP.
#
# `make settings` writes what follows the first empty line.
defaults:
  - optional tp_overlap@model.ub_tp_comm_overlap_cfg:
  - _self_

trainer: # hardware and the training loop
  num_nodes: 8 # number of nodes
  devices: 8 # GPUs per node, or CPU processes
  accelerator: gpu # gpu or cpu
  precision: bf16 # bf16 or 32
  logger: false # must be false: exp_manager creates the loggers
  enable_checkpointing: false # must be false: exp_manager handles checkpoints
  use_distributed_sampler: false # not needed: the library shards the prompts itself
  max_epochs: ${.rs.max_epochs} # derived from trainer.rs.max_epochs; do not override
  max_steps: ${.rs.max_steps} # derived from trainer.rs.max_steps; do not override
  max_time: null # ignored; use exp_manager.max_time_per_run instead; days:hours:minutes:seconds in quotes

  rs: # the training loop
    max_epochs: 1 # number of passes over the training set
    max_steps: -1 # maximum number of RS steps, not counting model.rs.sft_steps; -1: limited by max_epochs
    max_minutes: null # time budget of each start: the run finishes with the last step that fits, and takes at least one
    val_check_interval: 10 # RS steps between validations; 0: never validate
    val_at_start: true # also validate before the first step, unless val_check_interval is 0
    val_greedy: false # also score one greedy response per validation prompt, before the first step and after the last
    # RS steps between checkpoints, a multiple of val_check_interval; 0: one at the end
    save_interval: ${.val_check_interval}
    stop_at_reward: null # early stopping: end the run at this mean validation reward
    patience: null # early stopping: end the run after this many validations without improvement
    best_can_resume: true # the best checkpoint includes the optimizer state; False: only weights, a third of the size
    check_disk: true # refuse a run whose final model does not fit on the disk, and skip checkpoints that need its space
    disk_wait_minutes: 30.0 # how long a run waits for disk space at its end, if its weights are only in memory
    max_idle_steps: null # fail if this many steps from the start, or all steps, have trained on nothing; null: never
    # how long a rank waits for the others in a collective before it fails; it must exceed the longest wait for a
    # reward, a checkpoint or a slower replica
    collective_timeout_minutes: 30.0
    report: true # write <log dir>/report.html at each validation and at the end
    # true: trace one RS step, after one warm-up step, into <log dir>/profile; 2 to 5: trace that many steps
    profile: false
    gradient_clip_val: 1.0 # maximum 2-norm of the gradient; null or 0: no clipping
    model_gbs: ${model.global_batch_size} # derived from model.global_batch_size; do not override
    model_mbs: ${model.micro_batch_size} # derived from model.micro_batch_size; do not override
    rollout_batch_seq_length: null # minimum padded width of training rows, to keep shapes constant

exp_manager: # the run's folder, logs and checkpoints
  explicit_log_dir: /results # the run's folder
  exp_dir: null # with explicit_log_dir=null: the run's folder is in <exp_dir>/<name>
  name: megatron_gpt_rs_actor # file name of the trained model's archive
  resume_if_exists: true # resume from the last checkpoint in the run's folder
  resume_ignore_no_checkpoint: true # start a new run if there is no checkpoint
  resume_from_checkpoint: null # path of a checkpoint to resume from
  # save a checkpoint and stop this long after the process has started, days:hours:minutes:seconds in quotes
  max_time_per_run: null
  create_wandb_logger: false # also log to Weights & Biases
  log_tflops_per_sec_per_gpu: false # measures Lightning's training loop, which RS does not use
  create_checkpoint_callback: true # false: save no checkpoints and no model

  wandb_logger_kwargs:
    project: nemo_aligner_rs # Weights & Biases project
    name: gpt3_rs_2b # Weights & Biases run name

  checkpoint_callback_params:
    monitor: val_global_rewards # the name of the metric that ranks checkpoints
    mode: max # whether a higher (max) or a lower (min) value of monitor is better
    save_top_k: 1 # number of best checkpoints to keep, in addition to the last one; -1: all
    always_save_nemo: false # also write a .nemo archive at each checkpoint
    save_nemo_on_train_end: true # writes <log dir>/checkpoints/<name>.nemo
    save_best_model: false # the final .nemo holds the best model, not the last
    # name pattern of checkpoints, without a slash
    filename: megatron_gpt-{step}-{consumed_samples}-{rs_optimization_step}-{epoch}-{val_global_rewards:.3f}
    # derived from the tensor and pipeline parallel sizes; do not override
    model_parallel_size: ${multiply:${model.tensor_model_parallel_size}, ${model.pipeline_model_parallel_size}}

pretrained_checkpoint:
  restore_from_path: null # required: the model to start from, its path or its name on the Hugging Face hub
  base_model: null # if that model is a PEFT adapter, the model to merge it into; null: the one that it names
  chat_template: null # a Jinja file or a model, whose chat template the model gets; null: its own
  expert_lora_layout: null # the order of the columns of a PEFT adapter on MoE experts; null: as its config shows

remote_rm: # a reward server, used if neither model.rs.reward.target nor model.rs.rewards is set
  pad_to_length: ${model.encoder_seq_length} # tokens per row of a request; null: as many as its rollouts need
  wait_for_server_s: 5 # seconds to wait for the server to start
  request_timeout_s: 600 # timeout in seconds for the first attempt, including queueing; doubled after each timeout
  retry_deadline_s: 3600 # seconds to keep retrying a request; then the run stops

  reward_model:
    name: reward_model # the model's name on the server
    ip: localhost # a host name or IPv4 address
    port: 5555 # the server's port

model: # keys that are not listed here come from the checkpoint's own config
  micro_batch_size: 1 # sequences per micro-batch on each replica; rs.training.packing may combine more
  global_batch_size: 64 # sequences per optimizer step, over all replicas
  encoder_seq_length: 4096 # context length, in tokens
  max_position_embeddings: ${model.encoder_seq_length} # size of the learned position table
  seed: 1234 # random seed for shuffling and sampling
  precision: ${trainer.precision} # derived from trainer.precision; do not override
  megatron_amp_O2: true # with precision=bf16: model weights in bf16, master weights in float32
  tensor_model_parallel_size: 1 # tensor parallelism: GPUs per layer
  pipeline_model_parallel_size: 1 # pipeline parallelism: number of stages
  virtual_pipeline_model_parallel_size: null # split each pipeline rank's layers into this many chunks
  sequence_parallel: false # with tensor parallelism: split norms and dropout along the sequence
  mcore_gpt: true # use Megatron-Core layers; NeMo's legacy layers are not supported
  # keys to remove from the checkpoint's config before these settings are merged into it
  overwrite_base_config: {"data": {"data_prefix": true}}

  data: # dataset settings
    data_impl: jsonl # jsonl or json: prompt files, any format; mmap: tokenized files; rollouts: responses with rewards
    data_prefix: null # {train: [file], validation: [file], test: [file]}; to blend files: [weight, file, weight, file]
    held_out: null # size of the validation set, sampled at random, if data_prefix is a list of files
    # alternative to held_out: consecutive train, validation and test shares of each file, as "98,1,1"
    splits_string: null
    # if data_prefix names each split's files: do not train on the validation files' prompts
    skip_validation_prompts: false
    # with data_impl=rollouts, what the validation files hold; jsonl: prompts to sample and score; rollouts: responses,
    # whose loss is measured
    validation_impl: null
    seq_length: ${model.encoder_seq_length} # maximum tokens of prompt and response together
    in_order: null # train in file order instead of shuffling, as for a curriculum
    # leave out the rows of an epoch that fill no whole step. SFT (data_impl=rollouts) chooses false, and trains on them
    # in a smaller step
    drop_last: true
    columns: null # dataset column mapping, such as {messages: question, answer: solution}
    # the labels of a classification dataset, as in --labels, or none; null: megatron-rs train finds them in the data
    labels: null
    label_set: null # written by megatron-rs train: the labels that it has found, with their column and counts
    # a ClassLabel column whose rows without a label (-1) are left out; "": none; null: megatron-rs train takes the
    # column of the references
    labelled_column: null
    # true: SFT learns the name of each row's label, not its number; null: true with the grader label, or if --labels
    # gives names to numbers
    sft_on_labels: null
    first_choice: null # number of the first option, if answers are numbers of options; null: as each file shows
    # example turns and text around the user's message, as JSON text; null: megatron-rs train takes those that the
    # starting model carries
    added_prompt: null
    # an assistant turn's header, the markup after it and its end token, at which whole chats in raw text are split;
    # null: megatron-rs train takes them from the model's template if the data has such chats
    answer_marks: null
    system_prompt: null # system message for chats that have none
    # variables of the chat template, such as {enable_thinking: false}; a row's own column wins
    chat_template_kwargs: null
    # the JSON Schema that answers must satisfy, as JSON text, or none; null: megatron-rs train takes it from an OpenAI
    # job that is the reward
    response_format: null
    system_column: true # use a column named system or system_prompt as the system message; false: ordinary data
    # a question that columns maps to messages also gets its row's context and input; false: only its options
    context_columns: true
    # which turns of a conversation --rollouts trains on; last: those after the last user message. SFT chooses all for
    # files without rewards
    assistant_turns: last
    every_turn: false # make a prompt of every assistant turn in a prompt file, with the turns before it as context
    # true: SFT learns only the first entry of a list of reference answers; null: true if a reward is exact_match or
    # math
    accepted_answers: null
    # true: accepted_answers also applies to a list of numbers, and to a list that is written as text; null: true if a
    # reward has this option
    several_answers: null
    # true: SFT learns a list of reference answers whole, as JSON, unless accepted_answers is true; null: true if a
    # reward is json_match
    whole_lists: null
    allow_empty_prompts: false # accept records without a prompt, for an environment whose reset gives the task
    encoding: null # encoding of text files that are not UTF-8, such as cp1252
    delimiter: null # CSV delimiter, or unquoted-tab for TSV without quoting; null: auto-detect
    num_workers: 0 # data loader worker processes
    reset_position_ids: false # restart positions after each EOS token
    reset_attention_mask: false # block attention across EOS tokens
    eod_mask_loss: false # ignored
    skip_warmup: true # ignored
    dataloader_type: single # ignored
    index_mapping_dir: null # ignored

  optim: # optimizer settings
    name: distributed_fused_adam # distributed_fused_adam needs Apex; mcore_distributed_optim and adamw work everywhere
    lr: 9e-07 # learning rate; megatron-rs train chooses one by the size of the weights
    weight_decay: 0.1 # AdamW weight decay
    betas: [0.9, 0.98] # AdamW betas
    bucket_cap_mb: 200 # gradient bucket size of a distributed optimizer, in MB
    overlap_grad_sync: false # reduce gradients during the backward pass
    contiguous_grad_buffer: true # distributed_fused_adam: keep gradients in one contiguous buffer
    contiguous_param_buffer: true # distributed_fused_adam: all-gather parameters in place

    sched: # learning rate schedule, in optimizer steps; constant by default
      name: CosineAnnealing # learning rate scheduler
      warmup_steps: 0 # number of warmup steps
      constant_steps: 0 # number of final steps at min_lr
      min_lr: ${..lr} # final learning rate

  peft:
    peft_scheme: none # none: full fine-tuning; lora: LoRA, with any optim.name except distributed_fused_adam
    restore_from_path: null # initial LoRA weights: the .nemo archive of an earlier LoRA run

    restore_from_ckpt:
      checkpoint_dir: null # ignored
      checkpoint_name: null # ignored

    lora_tuning: # LoRA settings
      # layers to apply LoRA to: attention_qkv, attention_dense, mlp_fc1, mlp_fc2, attention, mlp, all
      target_modules: ["attention_qkv"]
      adapter_dim: 32 # LoRA rank
      alpha: null # adapter outputs are scaled by alpha / adapter_dim; null: alpha = adapter_dim
      adapter_dropout: 0.0 # LoRA dropout probability
      column_init_method: xavier # initialization of the LoRA A matrix
      row_init_method: zero # initialization of the LoRA B matrix; with zero, training starts from the base model
      layer_selection: null # layers to adapt, numbered from 1; null: all
      weight_tying: false # NeMo 2.0 cannot build tied adapters
      position_embedding_strategy: null # unsupported; applies to tied adapters

  rs: # rejection sampling
    num_rollout_samples: 512 # prompts per RS step
    num_rollouts_per_prompt: 4 # responses to sample per prompt
    top_n_rollouts: 1 # responses per prompt to train on
    # sampling budget per prompt for adaptive sampling, in place of num_rollouts_per_prompt. Sampling stops once
    # top_n_rollouts responses reach accept.at_least. The reward must score each response independently
    max_rollouts_per_prompt: null
    sft_steps: 0 # SFT steps on the reference answers, before rejection sampling
    sft_batch_size: null # most prompts per optimizer update in the SFT warm-up; null: as in the other steps
    sft_lr: null # learning rate of the SFT warm-up, on the same schedule; null: model.optim.lr
    # megatron-rs train sets model.optim.lr to this multiple of the RMS of the model's weights; a script reads only
    # model.optim.lr
    relative_lr: null
    rollout_micro_batch_size: 8 # prompts whose responses are scored together; it does not size the engine's batch
    forward_micro_batch_size: ${.rollout_micro_batch_size} # has no effect
    val_rollout_micro_batch_size: ${.rollout_micro_batch_size} # validation prompts whose responses are scored together
    num_val_samples: ${.num_rollout_samples} # prompts per validation
    # more than 1: also report pass@1 and pass@k (a reward of 1 passes, or of accept.at_least)
    num_val_rollouts_per_prompt: 1
    offload_adam_states: true # keep a distributed optimizer's state in host memory while generating
    # global_batch: mean over all response tokens; micro_batch: mean of the micro-batch means
    loss_normalization: global_batch
    # how weights are rounded to bf16 when they are loaded, updated and exported. stochastic keeps small updates, and is
    # chosen wherever the optimizer allows it; nearest loses them
    rounding: nearest
    # instead of reward, a weighted sum of several, each logged under its name: {<name>: {weight: 1.0, target: ...,
    # kwargs: ...}, <name>: {weight: 0.5, remote_rm: {...}}}. A remote_rm here has the keys of the top-level section
    # remote_rm, or is "${remote_rm}" itself
    rewards: null

    # a built-in grader, or a Python function whose parameters name its inputs: prompts, responses (or completions),
    # dataset columns and more. For example: def reward(completions, answer, **kwargs)
    reward:
      target: null # a built-in grader such as math, package.module.function or path/to/file.py:function
      kwargs: null # constant keyword arguments of the function, {name: value}
      # timeout in seconds for one call. After it, the responses are scored one by one, and those that time out again
      # stay unscored
      timeout_s: 600
      first_timeout_s: 1200 # timeout in seconds for importing the function, and for its first call
      total_timeout_s: 3600 # time limit in seconds for one batch, including all retries
      # answer: responses without their reasoning; full or full_with_tag: with it, and with an opening tag that the
      # prompt wrote; full_without_tag: without that tag, as in TRL; auto: as in the resumed run, otherwise the
      # function's attribute reward_sees, otherwise answer
      sees: auto
      weight: 1.0 # factor of the reward, before any threshold applies; -1 negates it
      num_workers: 1 # reward worker processes per replica
      # text: completions and prompts are strings that can also be indexed like a chat; messages: they are plain lists
      # of messages, as in TRL
      completions: text

    environment: # tools and environments for multi-turn episodes; only the model's own tokens are trained on
      # environment class, factory function, or dict of these by name: package.module.Name or path/to/file.py:Name
      target: null
      # standalone tools: package.module.function, path/to/file.py:one,two, or an MCP server as mcp:COMMAND or mcp:URL
      tools: null
      max_turns: 8 # maximum assistant turns per episode, including tool calls
      max_tokens: null # maximum tokens after the prompt, including tool results; null: limited by model.data.seq_length
      reward_weight: 1.0 # weight of get_reward in the sum of rewards; 0 leaves it out
      # whether get_reward is added to the reward functions. With null, it is added, but a function that takes
      # environments needs a choice, and a resumed run keeps its own
      add_reward: null
      timeout_s: 60.0 # timeout in seconds for the tool calls of one turn, reset, reply_to or get_reward
      first_timeout_s: 1200.0 # timeout in seconds for importing the code and creating the first instance
      num_at_once: 256 # maximum concurrent episodes per replica; each has an environment instance in its own process

    accept: # train only on accepted responses; prompts without one are skipped
      # acceptance threshold: the lowest reward to train on; null: train on each prompt's best responses, whatever their
      # reward
      at_least: null
      reward: null # with several model.rs.rewards: the one that the threshold applies to, or a list with one per task

    retry: # further samples for unsolved prompts with short responses, such as labels
      rounds: 0 # further rounds of samples for an unsolved prompt, each as large as the first; 0: off
      # retry only prompts whose responses have at most this many tokens on average. If another prompt of the step got
      # one of these responses too, repeated responses count as 0 tokens; null: 8, or 6 with a threshold
      max_tokens: null
      # multiplies the temperature, with top_k at most 16, if at least half of the prompt's responses are duplicates; 1:
      # off
      temperature_factor: 3.0

    selection: # how responses are selected for training
      distinct: false # with top_n_rollouts > 1: deduplicate the responses to a prompt
      # with accept: skip prompts whose responses are all correct, as in DAPO; not with max_rollouts_per_prompt
      skip_always_solved: false
      # without a threshold: skip prompts whose responses all tie below the step's highest reward. If 6 prompts have low
      # partial credit and 4 do better, the lowest 2 are skipped too
      skip_unsolved: false
      # without a threshold: train on no response with its step's lowest reward, unless all rewards of the step are
      # equal and positive; binary: only if all its rewards are 0 or 1, and not in the SFT warm-up
      skip_failed: false
      # control experiment: train on the same number of randomly chosen responses; not with max_rollouts_per_prompt
      at_random: false
      # raft: train on the best or the correct responses; maxrl: also penalize wrong responses, which needs
      # accept.at_least and top_n_rollouts of 2 or more
      method: raft
      # also train on responses that the length limit truncated; no end token is added, so the model does not learn to
      # stop there
      train_on_truncated: false
      # rank responses by their reward minus this coefficient times their KL from the starting model, in nats per
      # response; 0: off
      kl_penalty: 0.0

    sampling_params: # sampling parameters
      use_greedy: false # greedy decoding; only repetition_penalty still applies
      temperature: 1.0 # sampling temperature; for greedy decoding set use_greedy
      top_k: 0 # sample from the k most probable tokens; 0: off
      top_p: 1.0 # nucleus sampling threshold; 0 and 1: off
      repetition_penalty: 1.0 # penalty for repeated tokens; 1.0: off
      # stop strings. Each is either plain text or one special token, because text is matched after special tokens are
      # removed. The response includes the whole token that completes a stop string, such as ">\n" for "</answer>". \n
      # is a newline, also on the command line. The EOS tokens of the tokenizer and of the model's generation config
      # always end a response, except those that an export made from stop strings
      end_strings: ["<|endoftext|>", "<extra_id_1>"]
      add_BOS: false # ignored
      all_probs: false # ignored
      compute_logprob: false # ignored

    val_sampling_params: # sampling parameters for validation; null: as in sampling_params
      use_greedy: null # greedy decoding; only repetition_penalty still applies
      temperature: null # sampling temperature; for greedy decoding set use_greedy
      top_k: null # sample from the k most probable tokens; 0: off
      top_p: null # nucleus sampling threshold; 0 and 1: off
      repetition_penalty: null # penalty for repeated tokens; 1.0: off

    length_params:
      max_length: ${int_div:${model.encoder_seq_length}, 2} # maximum number of tokens per response
      min_length: 1 # minimum number of tokens per response; less than max_length

    generation:
      backend: engine # engine: continuous batching; nemo: the slower reference, using Megatron's modules
      # maximum number of concurrent sequences; lowered if the KV cache does not fit in memory; null: 512 to 2,048, as
      # many as fit
      max_rows_in_flight: 256
      speculative_samples: true # adaptive sampling starts surplus samples to save time; False saves reward calls

    training:
      packing: true # sequence packing; False: padded batches, the slower reference
      # token budget of a packed micro-batch. null: the size of a padded micro-batch, or twice that with fused layers
      # and no activation checkpointing, which takes about the same memory. Lower values need less memory; higher values
      # improve GPU utilization
      max_tokens_per_pack: null
      # keep the optimizer state on the host and stream it through the GPU; less memory, slower
      stream_adam_states: false

    memory: # inputs of the memory plan
      # GiB of each GPU that the plan and the KV cache leave to other processes, such as a reward model
      reserved_gib: null
      longest_prompt: null # tokens of the longest prompt, with its response if the data has responses; null: max_length

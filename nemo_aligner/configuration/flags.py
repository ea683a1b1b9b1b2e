"""Declares every flag of `train`, `generate`, `evaluate` and `score`, once. Imports nothing slow.

A flag with a `key` needs nothing else: `commands/flag_options.py` adds it to its commands, `train` sets that key of the
run's config, and messages call the key by the flag's name.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal

from nemo_aligner.checkpoint.hf_weights.adapter_files import ExpertLayout
from nemo_aligner.common.precision import O2, PRECISION, ROUNDING, Rounding
from nemo_aligner.rewards.names import GRADERS

FUNCTION = "path/to/file.py:function or package.module.function"
REWARD_SEES = (
    "What a reward gets: answer, or full for the response with its reasoning; full_without_tag leaves out an opening "
    "tag that the prompt wrote, as TRL does (default: the function's attribute reward_sees, or else answer)"
)
_TRAIN, _OFFLINE = ("train",), ("generate", "evaluate")
_SAMPLING = (*_TRAIN, *_OFFLINE)
_ALL = (*_SAMPLING, "score")

MAX_STEPS, MAX_EPOCHS, SFT_STEPS = "trainer.rs.max_steps", "trainer.rs.max_epochs", "model.rs.sft_steps"
BUDGET, SPLIT = "model.rs.max_rollouts_per_prompt", ("model.data.held_out", "model.data.splits_string")
RETRY_ROUNDS, SKIP_UNSOLVED = "model.rs.retry.rounds", "model.rs.selection.skip_unsolved"
LR, RELATIVE_LR = "model.optim.lr", "model.rs.relative_lr"
SFT_LR, SFT_BATCH_SIZE = "model.rs.sft_lr", "model.rs.sft_batch_size"
COLLECTIVE_TIMEOUT = "trainer.rs.collective_timeout_minutes"
TRAINING_LENGTH = 256  # the default of --max-length in `train`
SAMPLING_PLAN = (BUDGET, RETRY_ROUNDS, SKIP_UNSOLVED)
_BATCHES = ("model.global_batch_size", "model.rs.rollout_micro_batch_size")
_FILES = ("model.data.data_prefix", "model.data.data_impl", "model.data.validation_impl")


@dataclass(frozen=True)
class Flag:
    """The declaration of one command-line flag: its help, its commands and the setting that it sets.

    Attributes:
        panel: its heading in `--help`.
        key: the setting that it sets in `train`. Without one, `train_request.py` says what it does.
        stands_for_key: whether messages about `key` name this flag instead. False if the flag has other effects, too.
        replaces: keys of a `--config` file that no longer fit once it is given; they are chosen again.
        default_in_train: its default in `train`, in words, if the field's default holds only for the other commands.
        names: its spellings, if they do not follow from the field's name.
        options: further arguments of `typer.Option`, such as `min`.
    """

    panel: str | None
    help: str
    commands: tuple[str, ...] = _TRAIN
    key: str | None = None
    stands_for_key: bool = True
    replaces: tuple[str, ...] = ()
    default_in_train: str | None = None
    names: tuple[str, ...] = ()
    metavar: str = "N"
    required_in: tuple[str, ...] = ()
    help_in: Mapping[str, str] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)


def flag(default: Any, panel: str | None, help: str, **more: Any) -> Any:
    """Return a dataclass field that declares a command-line flag, with its default, help panel and help text.

    `more` holds further attributes of `Flag`; all other entries become arguments of `typer.Option`.
    """
    own = {each.name: more.pop(each.name) for each in fields(Flag) if each.name in more}
    return field(default=default, metadata={"flag": Flag(panel, help, **own, options=more)})


# fmt: off
@dataclass(frozen=True, kw_only=True)
class Flags:
    """The values of a command's flags. `given` has the field names of the flags that are on the command line."""

    given: frozenset[str] = frozenset()

    config: Path | None = flag(
        None, None, "YAML file of settings, such as the runs/NAME.yaml that a run leaves, or a part of it. Flags win",
        commands=("train", "evaluate"), metavar="FILE", exists=True, dir_okay=False, is_eager=True,
        help_in={
            "evaluate": "A run's runs/NAME.yaml: use its reward, columns, system prompt, template variables, response "
            "length, stop strings and tools. Flags win",
        },
    )
    dry_run: bool = flag(False, None, "Print the settings, one prompt and the memory estimate, without training")

    base_model: str | None = flag(
        None, "Model", "For a PEFT adapter: the model to merge it into (default: the one that it names)",
        commands=(*_SAMPLING, "convert", "doctor"), key="pretrained_checkpoint.base_model", metavar="MODEL",
    )
    expert_lora_layout: ExpertLayout | None = flag(
        None, "Model",
        "For a PEFT adapter on MoE experts: the order of its columns, rank_major as in PEFT or grouped_by_expert as in "
        "older versions of Unsloth (default: as its config shows)",
        commands=(*_SAMPLING, "convert"), key="pretrained_checkpoint.expert_lora_layout", metavar="LAYOUT",
    )
    chat_template: str | None = flag(
        None, "Model", "Chat template to give the model: a Jinja file, or another model (default: its own)",
        commands=(*_SAMPLING, "convert", "doctor"), key="pretrained_checkpoint.chat_template", metavar="FILE|MODEL",
    )

    prompts: list[str] | None = flag(
        None, "Data",
        "Prompt dataset: a file (JSON Lines, CSV, Parquet, ...), folder, glob pattern or Hugging Face dataset; may be "
        "repeated",
        commands=_SAMPLING, required_in=_OFFLINE, replaces=_FILES, metavar="PATH",
    )
    rollouts: list[str] | None = flag(
        None, "Data", "Instead of --prompts: train on existing responses (SFT)", replaces=_FILES, metavar="PATH"
    )
    validation: list[str] | None = flag(
        None, "Data",
        "Validation set (default: up to a fifth of --prompts). With --rollouts and no --reward, its loss is measured",
        replaces=("model.data.data_prefix", "model.data.validation_impl", *SPLIT), metavar="PATH",
    )
    columns: str | None = flag(
        None, "Data", "Dataset column mapping, as YAML: '{messages: question, answer: label}'",
        commands=_ALL, replaces=("model.data.columns",), metavar="YAML",
    )
    labels: str | None = flag(
        None, "Data",
        "Labels of a classification dataset, as yes,no or 0=no,1=yes; none turns them off (default: found in the data)",
        commands=_ALL, key="model.data.labels", replaces=("model.data.sft_on_labels",), metavar="LIST",
    )
    first_choice: int | None = flag(
        None, "Data", "Number of the first option, if answers are numbers: 0 or 1 (default: as each file shows)",
        commands=_ALL, key="model.data.first_choice", min=0, max=1,
    )
    system_prompt: str | None = flag(
        None, "Data", "System prompt for chats that have none",
        commands=_SAMPLING, key="model.data.system_prompt", metavar="TEXT",
    )
    plain_prompt: bool = flag(
        False, "Data",
        "Do not use the prompt and stop strings that a trained model carries, and build no prompt into an export",
        commands=(*_SAMPLING, "convert"),
    )
    chat_template_kwargs: str | None = flag(
        None, "Data",
        "Variables of the chat template, as YAML: '{enable_thinking: false}'. A row's chat_template_kwargs win",
        commands=_ALL, key="model.data.chat_template_kwargs", metavar="YAML",
    )
    every_turn: bool = flag(
        False, "Data",
        "Split each conversation into one prompt per assistant turn, with that turn as the reference answer (default: "
        "only the last turn)",
        commands=_SAMPLING, key="model.data.every_turn",
    )
    assistant_turns: Literal["last", "all"] | None = flag(
        None, "Data",
        "Assistant turns that --rollouts trains on: those after the last user message, or all (default: all for "
        "files without rewards, otherwise last)",
        key="model.data.assistant_turns", metavar="last|all",
    )
    response_format: str | None = flag(
        None, "Data",
        "JSON Schema that answers must satisfy; it is added to the system message (default: that of an OpenAI job "
        "given as --reward)",
        commands=_ALL, replaces=("model.data.response_format",), metavar="FILE|none",
    )
    encoding: str | None = flag(
        None, "Data", "Text encoding of the data files, such as cp1252 (default: UTF-8)",
        commands=_ALL, key="model.data.encoding", metavar="NAME",
    )
    delimiter: str | None = flag(
        None, "Data", "CSV delimiter, or unquoted-tab for TSV in which quotes are text (default: auto-detect)",
        commands=_ALL, key="model.data.delimiter", metavar="CHARACTER",
    )

    reward: list[str] | None = flag(
        None, "Reward",
        f"A built-in grader ({', '.join(GRADERS)}), your function as {FUNCTION}, the file of an OpenAI grader or job, "
        "a Hugging Face reward model by name or folder, or a reward server as http://host:port. Repeat it to add "
        "rewards up",
        commands=_ALL, required_in=("evaluate", "score"), metavar="NAME",
        replaces=("model.rs.reward.target", "model.rs.reward.kwargs", "model.rs.rewards"),
    )
    kwargs: list[str] | None = flag(
        None, "Reward", "Keyword arguments of the reward, as YAML: '{normalize: true}'. One per --reward",
        commands=_ALL, metavar="YAML",
    )
    weight: list[float] | None = flag(
        None, "Reward", "Weight of a reward in the sum; -1 negates a single one (default: 1). One per --reward",
        commands=_ALL,
    )
    reward_sees: list[str] | None = flag(
        None, "Reward", f"{REWARD_SEES}. Give one for all rewards, or one per reward", commands=_ALL, metavar="VIEW"
    )
    completions: Literal["text", "messages"] | None = flag(
        None, "Reward",
        "How reward functions get chats: as text that can be indexed like messages, or as TRL's lists of messages "
        "(default: text)",
        commands=_ALL, metavar="text|messages",
    )
    environment_weight: float | None = flag(
        None, "Reward",
        "Weight of the environment's get_reward in the sum; 0 leaves it out (default: 1; needed if a reward function "
        "takes environments)",
        commands=_ALL, key="model.rs.environment.reward_weight", stands_for_key=False,
        help_in={"score": "Add the environment's saved reward, the column reward_environment, with this weight"},
    )
    timeout: float | None = flag(
        None, "Reward",
        "Time limit in seconds for one reward call (default: 600). The first call may load a model, "
        "and has at least 1200",
        commands=_ALL, min=1, metavar="SECONDS",
    )
    reward_workers: int | None = flag(
        None, "Reward", "Worker processes for each reward (default: 1, or up to 8 for a built-in grader)",
        commands=_ALL, key="model.rs.reward.num_workers", stands_for_key=False, min=1,
    )
    min_reward: str | None = flag(
        None, "Reward",
        "Acceptance threshold: the lowest reward to keep. Several rewards need NAME=VALUE for one of them, or `none` "
        "to rank by their sum (default: 1 with --keep or a built-in grader; otherwise the lowest reward fails)",
        commands=("train", "generate"), metavar="[NAME=]VALUE",
    )

    n: int = flag(
        1, "Sampling", "Responses to sample for each prompt",
        commands=_SAMPLING, names=("-n", "--samples-per-prompt"), replaces=SAMPLING_PLAN, min=1,
        default_in_train="8; a built-in grader samples as with --keep 1. "
        "Unsolved prompts with short answers get up to 32",
    )
    keep: int | None = flag(
        None, "Sampling",
        "Adaptive sampling: sample until a prompt has K accepted responses, at most -n times. -n then defaults to "
        "4 x K in train, and 32 x K in generate",
        commands=("train", "generate"), key="model.rs.top_n_rollouts", stands_for_key=False,
        replaces=(*_BATCHES, *SAMPLING_PLAN), min=1, metavar="K",
    )
    max_length: int = flag(
        4096, "Sampling", "Maximum response length in tokens",
        commands=_SAMPLING, default_in_train=str(TRAINING_LENGTH),
        key="model.rs.length_params.max_length", min=1, metavar="TOKENS",
    )
    temperature: float = flag(
        1.0, "Sampling", "Sampling temperature; 0 is greedy decoding",
        commands=_SAMPLING, default_in_train="1.0", min=0, metavar="NUMBER",
    )
    top_p: float | None = flag(
        None, "Sampling", "Nucleus sampling probability (default: 1, off)",
        commands=_SAMPLING, key="model.rs.sampling_params.top_p", min=0, max=1, metavar="NUMBER",
    )
    end: list[str] | None = flag(
        None, "Sampling", r"Stop string, with \n for a newline; may be repeated", commands=_SAMPLING, metavar="TEXT"
    )
    seed: int = flag(0, "Sampling", "Random seed", commands=_SAMPLING, key="model.seed", default_in_train="1234", min=0)

    lr: float | None = flag(
        None, "Training", "Learning rate (default: by the size of the weights and of the batch; --dry-run shows why)",
        key=LR, replaces=(RELATIVE_LR,), names=("--lr", "--learning-rate"), min=0, metavar="NUMBER",
    )
    relative_lr: float | None = flag(
        None, "Training",
        "In place of --lr: the learning rate as a multiple of the RMS of the model's weights, such as 1e-4, so that "
        "a command suits other models too. It is not scaled for the batch size, SFT or LoRA",
        key=RELATIVE_LR, replaces=(LR,), min=0, metavar="NUMBER",
    )
    max_steps: int | None = flag(
        None, "Training", "Number of sample-and-train steps (default: 20; 10 after the warm-up of --reward label)",
        key=MAX_STEPS, replaces=(MAX_EPOCHS,), min=-1,
    )
    epochs: int | None = flag(None, "Training", "Passes over the training set", replaces=(MAX_STEPS,), min=1)
    max_minutes: float | None = flag(
        None, "Training", "Time budget: take as many steps as fit, within --max-steps and --epochs if given",
        key="trainer.rs.max_minutes",
    )
    batch_size: int | None = flag(
        None, "Training", "Prompts per step, over all GPUs (default: 64 to 128 x GPUs x --updates; 16 to 32 on a CPU)",
        key="model.rs.num_rollout_samples", replaces=(*_BATCHES, MAX_EPOCHS), min=1,
    )
    updates: int | None = flag(
        None, "Training", "Optimizer updates per step (default: 1; up to 4 for adaptive sampling on GPUs)",
        replaces=("model.global_batch_size",), min=1,
    )
    kl_penalty: float | None = flag(
        None, "Training",
        "Rank responses by reward - BETA x KL from the starting model, against reward hacking (default: 0)",
        key="model.rs.selection.kl_penalty", min=0, metavar="BETA",
    )
    train_on_truncated: bool = flag(
        False, "Training", "Also train on responses that reach --max-length, without teaching a stop there",
        key="model.rs.selection.train_on_truncated",
    )
    sft_epochs: int = flag(
        0, "Training",
        "Epochs of SFT on the reference answers, before rejection sampling; 0 turns SFT off (default: a short "
        "warm-up with --reward label, otherwise 0)",
        replaces=(SFT_STEPS, MAX_EPOCHS), min=0, show_default=False,
    )
    lora: bool = flag(False, "Training", "Train LoRA adapters instead of all weights")
    lora_rank: int | None = flag(
        None, "Training", "LoRA rank; implies --lora (default: 32)", key="model.peft.lora_tuning.adapter_dim", min=1
    )

    environment: str | None = flag(
        None, "Tools", "Environment class whose methods are tools: path/to/file.py:Class or package.module.Class",
        commands=_SAMPLING, key="model.rs.environment.target", stands_for_key=False, metavar="NAME", is_eager=True,
    )
    tools: list[str] | None = flag(
        None, "Tools",
        f"Function that the model can call ({FUNCTION}), or an MCP server (mcp:COMMAND, mcp:URL); may be repeated",
        commands=_SAMPLING, key="model.rs.environment.tools", stands_for_key=False, metavar="NAME",
    )
    max_turns: int = flag(
        8, "Tools", "Maximum assistant turns per episode, including tool calls",
        commands=_SAMPLING, key="model.rs.environment.max_turns", min=1,
    )
    tools_timeout: float = flag(
        60, "Tools", "Time limit in seconds for the tool calls of one turn",
        commands=_SAMPLING, key="model.rs.environment.timeout_s", min=0.1, metavar="SECONDS",
    )

    precision: Literal["bf16", "float32", "32"] | None = flag(
        None, "Hardware", "Precision of the model's weights (default: bf16 on GPUs that support it, otherwise float32)",
        commands=_SAMPLING, key=PRECISION, replaces=(O2, "model.rs.training.stream_adam_states"),
        metavar="bf16|float32",
    )
    rounding: Rounding | None = flag(
        None, "Hardware", "How weights are rounded to bf16; nearest loses small updates (default: stochastic)",
        commands=(*_SAMPLING, "convert"), key=ROUNDING, metavar="stochastic|nearest",
    )
    devices: int | None = flag(
        None, "Hardware", "GPUs per node, or CPU processes (default: all GPUs, or 1)",
        commands=_SAMPLING, key="trainer.devices", min=1,
    )
    tensor_parallel: int | None = flag(
        None, "Hardware", "Tensor-parallel size: GPUs that share each layer",
        commands=_SAMPLING, key="model.tensor_model_parallel_size", min=1,
    )
    pipeline_parallel: int | None = flag(
        None, "Hardware", "Pipeline-parallel size: stages that split the layers", commands=_OFFLINE, min=1
    )
    collective_timeout: float = flag(
        30.0, "Hardware", "Minutes that a rank waits for the others, at the start or in a collective, before it fails",
        commands=_SAMPLING, key=COLLECTIVE_TIMEOUT, metavar="MINUTES", min=0.1,
    )

    concurrency: int = flag(16, "Endpoint", "Maximum number of requests in flight", commands=_OFFLINE, min=1)
    api_key_env: str | None = flag(
        None, "Endpoint",
        "Environment variable that has the API key (default: OPENAI_API_KEY for OpenAI or OPENAI_BASE_URL, else none)",
        commands=_OFFLINE, metavar="NAME",
    )
    extra_body: str | None = flag(
        None, "Endpoint", "Further fields of each request, as YAML or JSON: '{reasoning_effort: high}'",
        commands=_OFFLINE, metavar="YAML",
    )
    token_budget: int | None = flag(
        None, "Endpoint", "Stop once an endpoint has used this many prompt and completion tokens; raise it to continue",
        commands=_OFFLINE, min=1,
    )

    run: Path = flag(
        Path("runs/rs"), "Output", "Folder for logs, rollouts and checkpoints; a run in it is resumed", metavar="FOLDER"
    )
    output_format: Literal["rollouts", "sft", "preference"] | None = flag(
        None, "Output",
        "rollouts: every response. sft: chats with the kept responses. preference: chosen/rejected pairs (default: sft "
        "with --keep or --min-reward, otherwise rollouts)",
        commands=("generate",), names=("--format",), metavar="FORMAT",
    )
    no_reasoning: bool = flag(
        False, "Output", "Leave the responses' reasoning out of the SFT or preference dataset", commands=("generate",)
    )
    all_stop_strings: bool = flag(
        False, "Output",
        "Export all stop strings in the generation config; transformers' generate then needs the tokenizer",
        commands=("train", "convert"),
    )
    with_prompt: bool = flag(
        False, "Output",
        "Have the export also add the system message and example turns that all training rows share, so that a client "
        "sends only its own message",
        commands=("train", "convert"),
    )
    best: bool = flag(
        False, "Output", "Keep the best model on the validation set, not the last",
        key="exp_manager.checkpoint_callback_params.save_best_model",
    )
    wandb: str | None = flag(
        None, "Output", "Log to this Weights & Biases project",
        key="exp_manager.wandb_logger_kwargs.project", stands_for_key=False, metavar="PROJECT",
    )
# fmt: on


DECLARED: dict[str, Flag] = {each.name: each.metadata["flag"] for each in fields(Flags) if each.metadata}


def spellings(name: str) -> tuple[str, ...]:
    """Return all command-line spellings of the flag for a field of `Flags`, such as `-n` and `--samples-per-prompt`."""
    return DECLARED[name].names or (f"--{name.replace('_', '-')}",)


def spelled(name: str) -> str:
    """Return the first long spelling of the flag for a field of `Flags`, such as `--max-steps` for `max_steps`."""
    return next(each for each in spellings(name) if each.startswith("--"))

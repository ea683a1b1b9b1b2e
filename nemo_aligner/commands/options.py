"""The options that several commands share. Imports nothing slow, so that help and mistakes answer at once."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.names import GRADERS

DATA, REWARD, SAMPLING, TRAINING, TOOLS, HARDWARE, SERVER, OUTPUT = (
    partial(typer.Option, rich_help_panel=title)
    for title in ("Data", "Reward", "Sampling", "Training", "Tools", "Hardware", "Endpoint", "Output")
)

MODEL = "A name on the Hugging Face hub, a Hugging Face folder, a GGUF file, a .nemo archive or a run's folder"
ENDPOINT = "an OpenAI-compatible endpoint, as http://host:8000/v1 or URL#model-name"
TOKENIZER = "a folder with the tokenizer, or a name on the Hugging Face hub"
FUNCTION = "path/to/file.py:function or package.module.function"
_FILES = "a file (JSON Lines, CSV, Parquet, ...), folder, glob pattern or Hugging Face dataset; may be repeated"
PROMPTS = f"Prompt dataset: {_FILES}"
REWARDS = (
    f"A built-in grader ({', '.join(GRADERS)}), your function as {FUNCTION}, a Hugging Face reward model by name or "
    "folder, or a reward server as http://host:port. Repeat it to add rewards up"
)
SAMPLES = "Responses to sample for each prompt"
MAX_LENGTH = "Maximum response length in tokens"
TEMPERATURE = "Sampling temperature; 0 is greedy decoding"
SEED = "Random seed"
MAX_TURNS = "Maximum assistant turns per episode, including tool calls"
TOOLS_TIMEOUT = "Time limit in seconds for the tool calls of one turn"


def _as_bad_parameter(check: Callable[[str], object], value: str) -> None:
    try:
        check(value)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None


def check_sources(sources: list[str] | None) -> list[str] | None:
    """Reject data files that do not exist."""
    from nemo_aligner.data.files.sources import find_files

    for source in sources or ():
        _as_bad_parameter(find_files, source)
    return sources and [str(Path(source)) for source in sources]


def check_model(given: str) -> str:
    """Reject a model that is neither a path nor a possible name on the hub."""
    from nemo_aligner.convert.hub import check_given

    _as_bad_parameter(check_given, given)
    return given


Model = Annotated[str, typer.Argument(callback=check_model, help=MODEL)]

Prompts = Annotated[list[str], DATA(callback=check_sources, help=PROMPTS)]
Columns = Annotated[str | None, DATA(help="Dataset column mapping, as YAML: '{messages: question, answer: label}'")]
SystemPrompt = Annotated[str | None, DATA(help="System prompt for chats that have none")]
Encoding = Annotated[str | None, DATA(help="Text encoding of the data files, such as cp1252 (default: UTF-8)")]
Delimiter = Annotated[str | None, DATA(help="CSV delimiter (default: auto-detect)")]

Reward = Annotated[list[str], REWARD(help=REWARDS)]
OptionalReward = Annotated[list[str] | None, REWARD(help=REWARDS)]
Kwargs = Annotated[
    list[str] | None, REWARD(help="Keyword arguments of the reward, as YAML: '{normalize: true}'. One per --reward")
]
Timeout = Annotated[float | None, REWARD(min=1, help="Time limit in seconds for one reward call (default: 600)")]
RewardWorkers = Annotated[
    int | None, REWARD(min=1, help="Worker processes for each reward (default: 1, or up to 8 for a built-in grader)")
]
Weight = Annotated[
    list[float] | None,
    REWARD(help="Weight of a reward in the sum; -1 negates a single one (default: 1). One per --reward"),
]
REWARD_SEES = (
    "Whether a reward gets only the answer, or the full response with its reasoning "
    "(default: full if the function's code mentions a reasoning tag)"
)
RewardSees = Annotated[
    list[str] | None, REWARD(metavar="answer|full", help=f"{REWARD_SEES}. One for all rewards, or one per --reward")
]
Completions = Annotated[
    Literal["text", "messages"] | None,
    REWARD(
        help="How reward functions get chats: as text that can be indexed like messages, or as TRL's lists of "
        "messages (default: text)"
    ),
]
EnvironmentWeight = Annotated[
    float | None,
    REWARD(
        help="Weight of the environment's get_reward in the sum; 0 leaves it out "
        "(default: 1, or 0 if a reward function calls it)"
    ),
]
MinReward = Annotated[
    str | None,
    REWARD(
        metavar="[NAME=]VALUE",
        help="Acceptance threshold: the lowest reward to keep, or with NAME= that of one of several rewards "
        "(default: 1 with --keep or a built-in grader)",
    ),
]
Keep = Annotated[
    int | None,
    SAMPLING(
        min=1,
        metavar="K",
        help="Adaptive sampling: sample until a prompt has K accepted responses, at most -n times "
        "(default: 4 x K in train, 32 x K in generate)",
    ),
]

Samples = Annotated[int, SAMPLING("-n", "--samples-per-prompt", min=1, help=SAMPLES)]
MaxLength = Annotated[int, SAMPLING(min=1, help=MAX_LENGTH)]
Temperature = Annotated[float, SAMPLING(min=0, help=TEMPERATURE)]
TopP = Annotated[float | None, SAMPLING(min=0, max=1, help="Nucleus sampling probability (default: 1, off)")]
End = Annotated[list[str] | None, SAMPLING(help=r"Stop string, with \n for a newline; may be repeated")]
Seed = Annotated[int, SAMPLING(min=0, help=SEED)]


def _make_reward_optional(context: typer.Context, environment: str | None) -> str | None:
    """An environment may have a reward of its own."""
    if environment is not None and context.command.name == "evaluate":
        from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD

        context.default_map = {"reward": [ENVIRONMENT_REWARD]}
    return environment


Environment = Annotated[
    str | None,
    TOOLS(
        is_eager=True,
        callback=_make_reward_optional,
        help="Environment class whose methods are tools: path/to/file.py:Class or package.module.Class",
    ),
]
Tools = Annotated[
    list[str] | None,
    TOOLS(
        help=f"Function that the model can call ({FUNCTION}), or an MCP server (mcp:COMMAND, mcp:URL); may be repeated"
    ),
]
MaxTurns = Annotated[int, TOOLS(min=1, help=MAX_TURNS)]
ToolsTimeout = Annotated[float, TOOLS(min=0.1, help=TOOLS_TIMEOUT)]

AllStopStrings = Annotated[
    bool,
    OUTPUT(
        "--all-stop-strings",
        help="Export all stop strings in the generation config; transformers' generate then needs the tokenizer",
    ),
]

Devices = Annotated[int | None, HARDWARE(min=1, help="GPUs per node, or CPU processes (default: all GPUs, or 1)")]
TensorParallel = Annotated[int | None, HARDWARE(min=1, help="Tensor-parallel size: GPUs that share each layer")]
PipelineParallel = Annotated[int | None, HARDWARE(min=1, help="Pipeline-parallel size: stages that split the layers")]

Concurrency = Annotated[int, SERVER(min=1, help="Maximum number of requests in flight")]
ApiKeyEnv = Annotated[str, SERVER(metavar="NAME", help="Environment variable that holds the API key")]
ExtraBody = Annotated[
    str | None,
    SERVER(metavar="YAML", help="Further fields of each request, as YAML or JSON: '{reasoning_effort: high}'"),
]
TokenBudget = Annotated[
    int | None,
    SERVER(min=1, help="Stop once an endpoint has used this many prompt and completion tokens; raise it to continue"),
]

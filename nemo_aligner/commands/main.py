"""The commands of `megatron-rs`. Each imports what it needs when it runs, so help and mistakes answer at once."""

import contextlib
import subprocess
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import urlsplit

import typer

from nemo_aligner.commands import options
from nemo_aligner.commands.help import GroupWithPlaceholders
from nemo_aligner.commands.options import DATA, OUTPUT, SAMPLING, TOOLS, TRAINING
from nemo_aligner.commands.other_names import CommandWithPointers
from nemo_aligner.launch.fast_imports import long_lived_objects, owning_the_process
from nemo_aligner.package_info import __version__

app = typer.Typer(
    help="Rejection-sampling fine-tuning and dataset generation for GPT models, on Megatron-Core.",
    cls=GroupWithPlaceholders,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
command = partial(app.command, cls=CommandWithPointers)
_TAKES_SETTINGS = {"ignore_unknown_options": False, "allow_extra_args": True}
_APPLY_TO_FILES = {
    "model", "output", "output_format", "keep", "min_reward", "reward", "columns", "system_prompt", "encoding",
    "delimiter", "no_reasoning",
}  # fmt: skip


@owning_the_process()
def main() -> None:
    """The entry point of the installed command. Programs call `app`."""
    app()


def _print_version(is_asked: bool) -> None:
    if is_asked:
        typer.echo(f"megatron-rs {__version__}")
        raise typer.Exit


@app.callback()
def _check_installation(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    from nemo_aligner.compat.megatron.install import MISSING, is_installed
    from nemo_aligner.launch.launcher import is_first_process
    from nemo_aligner.terminal import console

    console.quiet = not is_first_process()  # or every rank would print its progress lines
    if context.invoked_subcommand != "install-megatron" and not is_installed():
        typer.echo(f"error: {MISSING}", err=True)
        raise typer.Exit(2)


def _take_model_from(context: typer.Context, config: Path | None) -> Path | None:
    """Make the model of a config file the default of the first argument."""
    from nemo_aligner.configuration.command_line import exit_on_config_error, read_config_file

    if config is not None:
        with exit_on_config_error():
            section = read_config_file(config).get("pretrained_checkpoint")
        if isinstance(section, dict) and section.get("restore_from_path"):
            context.default_map = {"model": str(section["restore_from_path"])}
    return config


@command(
    context_settings=_TAKES_SETTINGS,
    epilog="Example: megatron-rs train Qwen/Qwen2.5-0.5B-Instruct --prompts gsm8k.jsonl --reward math "
    "--max-length 512 --max-steps 50 --lora",
)
def train(
    context: typer.Context,
    model: Annotated[str, typer.Argument(help=f"{options.MODEL}. Optional if --config names one")],
    config: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            is_eager=True,
            callback=_take_model_from,
            help="YAML file of settings, such as the runs/NAME.yaml that a run leaves, or a part of it. Flags win",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Print the settings, one prompt and the memory estimate, without training"),
    ] = False,
    prompts: Annotated[list[str] | None, DATA(callback=options.check_sources, help=options.PROMPTS)] = None,
    rollouts: Annotated[
        list[str] | None,
        DATA(callback=options.check_sources, help="Instead of --prompts: train on existing responses (SFT)"),
    ] = None,
    validation: Annotated[
        list[str] | None,
        DATA(callback=options.check_sources, help="Validation set (default: up to a fifth of --prompts)"),
    ] = None,
    columns: options.Columns = None,
    system_prompt: options.SystemPrompt = None,
    encoding: options.Encoding = None,
    delimiter: options.Delimiter = None,
    reward: options.OptionalReward = None,
    kwargs: options.Kwargs = None,
    weight: options.Weight = None,
    reward_sees: options.RewardSees = None,
    completions: options.Completions = None,
    environment_weight: options.EnvironmentWeight = None,
    timeout: options.Timeout = None,
    reward_workers: options.RewardWorkers = None,
    min_reward: options.MinReward = None,
    n: Annotated[
        int | None,
        SAMPLING(
            "-n",
            "--samples-per-prompt",
            min=1,
            help=f"{options.SAMPLES} (default: 8; with a built-in grader, as with --keep 1)",
        ),
    ] = None,
    keep: options.Keep = None,
    max_length: Annotated[int | None, SAMPLING(min=1, help=f"{options.MAX_LENGTH} (default: 256)")] = None,
    temperature: Annotated[float | None, SAMPLING(min=0, help=f"{options.TEMPERATURE} (default: 1)")] = None,
    top_p: options.TopP = None,
    end: options.End = None,
    seed: Annotated[int | None, SAMPLING(min=0, help=f"{options.SEED} (default: 1234)")] = None,
    lr: Annotated[
        float | None, TRAINING("--lr", "--learning-rate", min=0, help="Learning rate (default: by model size)")
    ] = None,
    max_steps: Annotated[
        int | None, TRAINING(min=-1, help="Number of sample-and-train steps (default: 20, or as --epochs needs)")
    ] = None,
    epochs: Annotated[int | None, TRAINING(min=1, help="Passes over the training set")] = None,
    max_minutes: Annotated[
        float | None, TRAINING(help="Time budget: take as many steps as fit, within --max-steps and --epochs if given")
    ] = None,
    batch_size: Annotated[
        int | None,
        TRAINING(
            min=1, help="Prompts per step, over all GPUs (default: 64 to 128 x GPUs x --updates; 16 to 32 on a CPU)"
        ),
    ] = None,
    updates: Annotated[
        int | None,
        TRAINING(min=1, help="Optimizer updates per step (default: 1; up to 4 for adaptive sampling on GPUs)"),
    ] = None,
    kl_penalty: Annotated[
        float | None,
        TRAINING(
            min=0,
            metavar="BETA",
            help="Rank responses by reward - BETA x KL from the starting model, against reward hacking (default: 0)",
        ),
    ] = None,
    train_on_truncated: Annotated[
        bool,
        TRAINING(
            "--train-on-truncated",
            help="Also train on responses that reach --max-length, without teaching a stop there",
        ),
    ] = False,
    sft_epochs: Annotated[
        int, TRAINING(min=0, help="Epochs of SFT on the reference answers, before rejection sampling")
    ] = 0,
    lora: Annotated[bool, TRAINING("--lora", help="Train LoRA adapters instead of all weights")] = False,
    lora_rank: Annotated[int | None, TRAINING(min=1, help="LoRA rank; implies --lora (default: 32)")] = None,
    environment: options.Environment = None,
    tools: options.Tools = None,
    max_turns: Annotated[int | None, TOOLS(min=1, help=f"{options.MAX_TURNS} (default: 8)")] = None,
    tools_timeout: Annotated[float | None, TOOLS(min=0.1, help=f"{options.TOOLS_TIMEOUT} (default: 60)")] = None,
    devices: options.Devices = None,
    tensor_parallel: options.TensorParallel = None,
    run: Annotated[Path, OUTPUT(help="Folder for logs, rollouts and checkpoints; a run in it is resumed")] = Path(
        "runs/rs"
    ),
    output: Annotated[
        Path | None, OUTPUT(help="Also write the trained model here: NAME.nemo, or a Hugging Face folder")
    ] = None,
    all_stop_strings: options.AllStopStrings = False,
    best: Annotated[bool, OUTPUT("--best", help="Keep the best model on the validation set, not the last")] = False,
    wandb: Annotated[str | None, OUTPUT(metavar="PROJECT", help="Log to this Weights & Biases project")] = None,
) -> None:
    """Fine-tune a model by rejection sampling.

    Any other setting can follow as key=value, such as trainer.rs.patience=3.
    """
    flags, settings = _given_flags(context), _settings(context)
    if "=" in model and not Path(model).exists() and context.default_map:  # the model is in the config file
        model, settings = context.default_map["model"], [model, *settings]
    from nemo_aligner.commands.train_request import flags_by_key
    from nemo_aligner.flag_names import naming_flags

    with naming_flags(flags_by_key(flags, settings)):
        _check_and_train(model, flags, settings, run, output, dry_run)


def _check_and_train(
    model: str, flags: dict[str, Any], settings: list[str], run: Path, output: Path | None, dry_run: bool
) -> None:
    """The cheapest checks come first, and each slow import only when it is needed."""
    from nemo_aligner.commands.train_request import run_folder, train_request
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.loading.pretrained import before_long_preparation, check_model_for_run, is_run, preparing_for_run
    from nemo_aligner.run.first_checks import check_files_and_rewards
    from nemo_aligner.run.user_code import UserCode
    from nemo_aligner.storage.claim import explaining_a_full_disk
    from nemo_aligner.storage.run_folder import RunFolder
    from nemo_aligner.terminal import console, waiting

    with exit_on_config_error(), explaining_a_full_disk("repeat the command"), contextlib.ExitStack() as stack:
        run = run_folder(flags, run)
        beside = Path(flags["config"]).with_suffix("") if "config" in flags and "run" not in flags else run
        if is_run(beside) and beside.resolve() != run.resolve():
            console.print(f"warning: {flags['config']} names the run {run}; to use {beside}, pass --run {beside}")
        check_model_for_run(model, run)
        folder = None if dry_run else stack.enter_context(RunFolder(run, output, "all_stop_strings" in flags))
        user_code = stack.enter_context(UserCode())
        request = train_request(model, flags, settings, run)
        data = request.data
        with waiting("checking the data and the reward"):
            check_files_and_rewards(request.cfg, user_code, data.trained, data.validation, data.sft_epochs > 0)
        if folder is None:
            from nemo_aligner.commands.dry_run import dry_run as show

            return show(request, user_code)
        if (config := before_long_preparation(model, request.folder)) is not None:
            with waiting("checking that the model fits"), long_lived_objects():
                from nemo_aligner.commands.train import check_fits

                check_fits(request, config)
        with preparing_for_run(model, request.folder), waiting("loading"), long_lived_objects():
            from nemo_aligner.commands.train import train

        train(request, user_code, folder)


def _check_source(context: typer.Context, given: str) -> str:
    """A file of responses has its own prompts, so it makes --prompts optional."""
    from nemo_aligner.data.files.sources import is_data_file

    if is_data_file(given):
        context.default_map = {"prompts": [given]}
    return given


@command(
    epilog="Example: megatron-rs generate http://localhost:8000/v1 --prompts gsm8k.jsonl --reward math --keep 2 "
    "--max-length 1024 --output sft.parquet"
)
def generate(
    context: typer.Context,
    model: Annotated[
        str,
        typer.Argument(
            callback=_check_source,
            is_eager=True,
            help=f"{options.MODEL}; {options.ENDPOINT}; or a file of scored responses, without --prompts",
        ),
    ],
    prompts: options.Prompts,
    output: Annotated[
        Path, OUTPUT(dir_okay=False, help="File to write: JSON Lines, or Parquet if it ends in .parquet")
    ],
    output_format: Annotated[
        Literal["rollouts", "sft", "preference"] | None,
        OUTPUT(
            "--format",
            help="rollouts: every response. sft: chats with the kept responses. preference: chosen/rejected pairs "
            "(default: sft with --keep or --min-reward, otherwise rollouts)",
        ),
    ] = None,
    no_reasoning: Annotated[
        bool, OUTPUT("--no-reasoning", help="Leave the responses' reasoning out of the SFT or preference dataset")
    ] = False,
    columns: options.Columns = None,
    system_prompt: options.SystemPrompt = None,
    encoding: options.Encoding = None,
    delimiter: options.Delimiter = None,
    reward: options.OptionalReward = None,
    kwargs: options.Kwargs = None,
    weight: options.Weight = None,
    reward_sees: options.RewardSees = None,
    completions: options.Completions = None,
    environment_weight: options.EnvironmentWeight = None,
    timeout: options.Timeout = None,
    reward_workers: options.RewardWorkers = None,
    min_reward: options.MinReward = None,
    n: options.Samples = 1,
    keep: options.Keep = None,
    max_length: options.MaxLength = 256,
    temperature: options.Temperature = 1.0,
    top_p: options.TopP = None,
    end: options.End = None,
    seed: options.Seed = 0,
    environment: options.Environment = None,
    tools: options.Tools = None,
    max_turns: options.MaxTurns = 8,
    tools_timeout: options.ToolsTimeout = 60,
    devices: options.Devices = None,
    tensor_parallel: options.TensorParallel = None,
    pipeline_parallel: options.PipelineParallel = None,
    concurrency: options.Concurrency = 16,
    api_key_env: options.ApiKeyEnv = "OPENAI_API_KEY",
    extra_body: options.ExtraBody = None,
    token_budget: options.TokenBudget = None,
) -> None:
    """Sample responses, and build an SFT or preference dataset from the accepted ones.

    If the command is interrupted, run it again: it continues from the saved responses.
    """
    from nemo_aligner.commands.offline_request import generate_settings
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import is_data_file

    given, is_file = _given_flags(context), is_data_file(model)
    for name in sorted(given.keys() - _APPLY_TO_FILES) if is_file else ():
        flag = next(parameter.opts[0] for parameter in context.command.params if parameter.name == name)
        raise typer.BadParameter(f"{flag} does not apply to a file of responses, as nothing is sampled")
    with exit_on_config_error():
        settings = generate_settings(context.params, "n" in given, is_file)
    _prepare_sources([model])
    with long_lived_objects():
        from nemo_aligner.commands import generation

    (generation.select if is_file else generation.generate)(model, settings, output)


@command(
    epilog="Example: megatron-rs evaluate Qwen/Qwen2.5-0.5B-Instruct runs/rs --prompts test.jsonl --reward math -n 4"
)
def evaluate(
    context: typer.Context,
    models: Annotated[
        list[str],
        typer.Argument(help=f"{options.MODEL}; {options.ENDPOINT}; or a file of responses. The first is the baseline"),
    ],
    prompts: options.Prompts,
    reward: options.Reward,
    kwargs: options.Kwargs = None,
    weight: options.Weight = None,
    min_reward: Annotated[
        float | None,
        options.REWARD(help="The lowest reward that passes, for pass@k (default: 1 for graders and rewards of 0 or 1)"),
    ] = None,
    reward_sees: options.RewardSees = None,
    completions: options.Completions = None,
    environment_weight: options.EnvironmentWeight = None,
    timeout: options.Timeout = None,
    reward_workers: options.RewardWorkers = None,
    columns: options.Columns = None,
    system_prompt: options.SystemPrompt = None,
    encoding: options.Encoding = None,
    delimiter: options.Delimiter = None,
    n: options.Samples = 1,
    max_length: options.MaxLength = 256,
    temperature: options.Temperature = 1.0,
    top_p: options.TopP = None,
    end: options.End = None,
    seed: options.Seed = 0,
    environment: options.Environment = None,
    tools: options.Tools = None,
    max_turns: options.MaxTurns = 8,
    tools_timeout: options.ToolsTimeout = 60,
    devices: options.Devices = None,
    tensor_parallel: options.TensorParallel = None,
    pipeline_parallel: options.PipelineParallel = None,
    concurrency: options.Concurrency = 16,
    api_key_env: options.ApiKeyEnv = "OPENAI_API_KEY",
    extra_body: options.ExtraBody = None,
    token_budget: options.TokenBudget = None,
    output: Annotated[
        Path | None,
        OUTPUT(
            help="Folder for the responses and the report; an unfinished one is continued (default: runs/evaluation)"
        ),
    ] = None,
) -> None:
    """Score models on the same prompts, and report paired differences with standard errors."""
    from nemo_aligner.commands.offline_request import evaluate_settings, passing_reward
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import is_data_file

    with exit_on_config_error():
        settings = evaluate_settings(context.params, samples=not all(map(is_data_file, models)))
        threshold = passing_reward(settings.rewards, min_reward)
    _prepare_sources(models)
    with long_lived_objects():
        from nemo_aligner.commands import evaluation

    evaluation.evaluate(models, settings, output, threshold)


@command(epilog="Example: megatron-rs score responses.jsonl --reward exact_match --kwargs '{normalize: true}'")
def score(
    context: typer.Context,
    rollouts_file: Annotated[
        Path, typer.Argument(exists=True, dir_okay=False, help="JSON Lines or Parquet file of responses")
    ],
    reward: options.Reward,
    kwargs: options.Kwargs = None,
    weight: options.Weight = None,
    reward_sees: options.RewardSees = None,
    completions: options.Completions = None,
    environment_weight: Annotated[
        float | None,
        options.REWARD(help="Add the environment's saved reward, the column reward_environment, with this weight"),
    ] = None,
    timeout: options.Timeout = None,
    reward_workers: options.RewardWorkers = None,
    columns: options.Columns = None,
    encoding: options.Encoding = None,
    delimiter: options.Delimiter = None,
    output: Annotated[
        Path | None,
        OUTPUT(
            dir_okay=False,
            help="New file to write: JSON Lines, or Parquet if it ends in .parquet (default: rewrite the input)",
        ),
    ] = None,
) -> None:
    """Score a file of responses, adding or replacing their rewards."""
    from nemo_aligner.commands.offline_request import form_of, rewards_of
    from nemo_aligner.configuration.command_line import exit_on_config_error

    with exit_on_config_error():
        rewards, form = rewards_of(context.params), form_of(context.params)
    with long_lived_objects():
        from nemo_aligner.commands.scoring import score_file

    score_file(rollouts_file, rewards, form, output)


@command(context_settings=_TAKES_SETTINGS)
def serve(
    context: typer.Context,
    reward: Annotated[
        str, typer.Argument(help=f"A reward model (hub name or path), a built-in grader, or {options.FUNCTION}")
    ],
    tokenizer: Annotated[
        str | None, typer.Option(help=f"For a grader or function: the policy, or {options.TOKENIZER}")
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on")] = 5555,
    address: Annotated[
        str, typer.Option(help="Address to listen on; 0.0.0.0 accepts connections from any machine")
    ] = "127.0.0.1",
    reward_sees: Annotated[Literal["answer", "full"] | None, typer.Option(help=options.REWARD_SEES)] = None,
    kwargs: Annotated[
        str | None, typer.Option(help="Options of the reward model or function, as YAML: '{truncate: true}'")
    ] = None,
) -> None:
    """Serve a reward over HTTP to trainers on other machines.

    Other settings can follow as key=value.
    """
    is_function = not Path(reward).exists() and (":" in reward or "/" not in reward)
    if is_function == (tokenizer is None):
        raise typer.BadParameter(
            f"{reward} needs --tokenizer"
            if is_function
            else "--tokenizer is only for graders and functions, not reward models"
        )
    if reward_sees and not is_function:
        raise typer.BadParameter("--reward-sees is only for graders and functions; give it to the client instead")
    if is_function:
        tokenizer = str(_fetch(tokenizer, needs_weights=False))
    else:
        _fetch(reward, needs_weights=False)
    settings = [f"inference.port={port}", f"inference.address={address}", *_settings(context)]
    settings += [f"reward.sees={reward_sees}"] if reward_sees else []
    from nemo_aligner.configuration.command_line import exit_on_config_error, mapping
    from nemo_aligner.terminal import waiting

    with exit_on_config_error():
        given = mapping("--kwargs", kwargs)
    with waiting("loading"), long_lived_objects():
        from nemo_aligner.commands.serve import serve

    serve(reward, tokenizer, settings, given)


@command()
def convert(
    context: typer.Context,
    source: options.Model,
    target: Annotated[Path, typer.Argument(help="Where to write it: NAME.nemo, or a Hugging Face folder")],
    precision: Annotated[str, typer.Option(help="Precision of the written weights: 32 or bf16")] = "32",
    tokenizer: Annotated[str | None, typer.Option(help=f"For a model without a tokenizer: {options.TOKENIZER}")] = None,
    lora: Annotated[
        Path | None, typer.Option(help=".nemo archive of LoRA adapters to merge into the exported model")
    ] = None,
    original: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="The Hugging Face model that training started from, by name or folder. The export is then a copy of "
            "it with the trained weights, including its vision encoder and config",
        ),
    ] = None,
    all_stop_strings: options.AllStopStrings = False,
) -> None:
    """Convert a model to Megatron's format, or back to Hugging Face's."""
    for flag in sorted(_given_flags(context).keys() & {"precision", "tokenizer"}) if original else ():
        raise typer.BadParameter(f"--original keeps the original's precision and tokenizer; leave out --{flag}")
    source, tokenizer = _fetch(source), tokenizer and _fetch(tokenizer, needs_weights=False)
    with long_lived_objects():
        from nemo_aligner.commands.convert import convert

    convert(source, target, precision, tokenizer, lora, original and _fetch(original), all_stop_strings)


@command()
def report(
    run: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="Folder of a training run or an evaluation")
    ],
) -> None:
    """Print the results of a run or an evaluation, and write its HTML report."""
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.report.best_step import best_in_words
    from nemo_aligner.report.evaluation import print_evaluation
    from nemo_aligner.report.page import write_page
    from nemo_aligner.report.run_files import read_rollouts
    from nemo_aligner.report.scores import changes_in_words

    with exit_on_config_error():
        page = write_page(run)
    print_evaluation(run)
    heldout = read_rollouts(run, "val")
    for line in [*changes_in_words(heldout), *best_in_words(run, heldout), f"report     {page}"]:
        typer.echo(line)


@command()
def doctor(
    model: Annotated[str | None, typer.Argument(help=options.MODEL)] = None,
    self_test: Annotated[
        bool,
        typer.Option(
            "--self-test", help="Sample and train tiny models, compare the kernels with plain PyTorch, and try NCCL"
        ),
    ] = False,
) -> None:
    """Check the installation, or whether this machine can train a model."""
    if self_test and model:
        raise typer.BadParameter("it uses tiny models of its own; leave out the model", param_hint="--self-test")
    path = model and _fetch(model, needs_weights=False)
    from nemo_aligner.commands.doctor import report, report_on_model, run_self_test

    if self_test:
        raise typer.Exit(0 if run_self_test() else 1)
    for line in report() if path is None else report_on_model(path):
        typer.echo(line)


@command()
def install_megatron() -> None:
    """Install megatron-core 0.9.0 if it is missing. Needed once on Python 3.12 or later, and on aarch64."""
    from nemo_aligner.compat.megatron.install import VERSION, install, is_installed

    try:
        if not is_installed():
            install()
    except subprocess.CalledProcessError as error:
        raise typer.Exit(error.returncode) from None
    typer.echo(f"megatron-core {VERSION} is installed")


def _fetch(model: str, needs_weights: bool = True) -> Path:
    """Where the model is, once it is on this machine: before anything that takes long."""
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.convert.hub import local_model

    with exit_on_config_error():
        return local_model(model, needs_weights)


def _given_flags(context: typer.Context) -> dict:
    """The values of the options that are on the command line, by their parameter names."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    given = {name: context.params[name] for name, source in sources.items() if source.name == "COMMANDLINE"}
    return {name: list(value) if isinstance(value, tuple) else value for name, value in given.items()}


def _settings(context: typer.Context) -> list[str]:
    """Overrides of the configuration."""
    for place, argument in enumerate(context.args):
        if "=" not in argument:
            from nemo_aligner.configuration.typed_text import no_setting

            raise typer.BadParameter(no_setting(context.args, place))
    return context.args


def _prepare_sources(models: list[str]) -> None:
    """Check URLs and the names of models, before the slow imports."""
    from nemo_aligner.data.files.sources import is_data_file
    from nemo_aligner.offline.settings import is_endpoint

    for model in models:
        if is_endpoint(model):
            if "@" in urlsplit(model).netloc or urlsplit(model).query:  # the URL is written to logs and reports
                raise typer.BadParameter("a URL must have no credentials or query; pass the key with --api-key-env")
        elif not is_data_file(model):
            _fetch(model, needs_weights=False)

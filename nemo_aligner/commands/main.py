"""What `megatron-rs` takes. A command imports what it needs when it runs, so help and mistakes answer at once."""

import re
import subprocess
from pathlib import Path
from typing import Annotated

import typer

app = typer.Typer(
    help="Rejection sampling for Megatron GPT models.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


@app.callback()
def _check_installation(context: typer.Context) -> None:
    from nemo_aligner.compat.megatron.install import MISSING, is_installed

    if context.invoked_subcommand != "install-megatron" and not is_installed():
        typer.echo(f"error: {MISSING}", err=True)
        raise typer.Exit(2)


def _check_sources(sources: list[str] | None) -> list[str] | None:
    """Refuse files that do not exist, before anything that takes long."""
    from nemo_aligner.data.files.sources import find_files
    from nemo_aligner.errors import ConfigError

    try:
        for source in sources or ():
            find_files(source)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    return sources and [str(Path(source)) for source in sources]


def _check_model(given: str) -> str:
    """Refuse what is neither a path nor a name, before anything that takes long."""
    from nemo_aligner.convert.hub import check_given
    from nemo_aligner.errors import ConfigError

    try:
        check_given(given)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    return given


_OF_REWARDS = re.compile(r"\+*(model\.rs\.rewards?|remote_rm)\b")
MODEL = ".nemo archive, Hugging Face folder, GGUF file, or a name on the Hugging Face hub"
TOKENIZER = "folder with the tokenizer, or a name on the Hugging Face hub"
PROMPTS = "file of any usual format (JSON, CSV, Parquet, ...), folder or pattern of such files; may be repeated"
REWARD = "package.module.function or path/to/file.py:function"
CLASS = "package.module.Class or path/to/file.py:Class"
REWARDS = f"{REWARD}; several are added up"
Model = Annotated[str, typer.Argument(callback=_check_model, help=MODEL)]
Prompts = Annotated[list[str], typer.Option(callback=_check_sources, help=PROMPTS)]
Reward = Annotated[list[str], typer.Option(help=REWARDS)]
Kwargs = Annotated[list[str] | None, typer.Option(help="settings of the reward, as YAML: '{normalize: true}'")]
Timeout = Annotated[float | None, typer.Option(min=1, help="seconds for a call of the reward, 600 if not given")]
Columns = Annotated[str | None, typer.Option(help="the prompts' own names, as YAML: '{messages: question}'")]
Encoding = Annotated[str | None, typer.Option(help="of text files that are not UTF-8, such as cp1252")]
Delimiter = Annotated[str | None, typer.Option(help="of CSV files, where it is not plain to see")]
SystemPrompt = Annotated[str | None, typer.Option(help="begins chats that have no system message")]
PerPrompt = Annotated[int, typer.Option("-n", min=1, help="responses to each prompt")]
MaxLength = Annotated[int, typer.Option(min=1, help="tokens of a response at most")]
Temperature = Annotated[float, typer.Option(min=0, help="0 takes the most probable tokens")]
End = Annotated[list[str] | None, typer.Option(help=r"a text that ends a response, \n for a new line; may be repeated")]
Environment = Annotated[str | None, typer.Option(help=f"a class whose methods the model may call: {CLASS}")]
Tools = Annotated[list[str] | None, typer.Option(help=f"functions that it may call: {REWARD}; may be repeated")]
Turns = Annotated[int, typer.Option(min=1, help="answers of a model with tools, with those that call one")]
ToolsTimeout = Annotated[float, typer.Option(min=0.1, help="seconds that the tools of an answer may take")]
Seed = Annotated[int, typer.Option(min=0, help="another one draws other responses")]


@app.command(context_settings={"ignore_unknown_options": False, "allow_extra_args": True})
def train(
    context: typer.Context,
    model: Model,
    prompts: Annotated[list[str] | None, typer.Option(callback=_check_sources, help=PROMPTS)] = None,
    reward: Annotated[list[str] | None, typer.Option(help=REWARDS)] = None,
    rollouts: Annotated[
        list[str] | None,
        typer.Option(callback=_check_sources, help="learn from these answers, or responses with rewards, instead"),
    ] = None,
    validation: Annotated[
        list[str] | None,
        typer.Option(callback=_check_sources, help="prompts to measure on: all of these, not a part of --prompts"),
    ] = None,
    sft_epochs: Annotated[
        int, typer.Option(min=0, help="first learn the prompts' own answers, in so many passes, then from samples")
    ] = 0,
    columns: Columns = None,
    system_prompt: SystemPrompt = None,
    environment: Environment = None,
    tools: Tools = None,
    run: Annotated[Path, typer.Option(help="folder for the log, the rollouts and the trained model")] = Path("runs/rs"),
    output: Annotated[
        Path | None, typer.Option(help="write the trained model there, too: name.nemo, or a Hugging Face folder")
    ] = None,
    best: Annotated[
        bool, typer.Option("--best", help="the trained model is the best on held-out prompts, not the last")
    ] = False,
) -> None:
    """Train a model. Settings of the configuration may follow, such as model.optim.lr=1e-5."""
    settings = _settings(context)
    has_reward = bool(reward) or any(_OF_REWARDS.match(setting) for setting in settings)
    if bool(prompts) == bool(rollouts) or (prompts and not has_reward):
        raise typer.BadParameter("give either --prompts and --reward, or --rollouts")
    if rollouts and bool(validation) != has_reward:
        raise typer.BadParameter("with --rollouts, --validation and --reward need each other: one measures the other")
    if rollouts and sft_epochs:
        raise typer.BadParameter(
            "--sft-epochs is for --prompts; with --rollouts, trainer.rs.max_epochs sets the passes"
        )
    from omegaconf import OmegaConf

    from nemo_aligner.run.command_line import configuration, exit_on_config_error, mapping
    from nemo_aligner.run.pretrained import fetch_for_run

    with exit_on_config_error():
        cfg = configuration("gpt_rs_actor", settings)
    if best:
        cfg.exp_manager.checkpoint_callback_params.save_best_model = True
    if rollouts:
        cfg.model.data.data_impl = "rollouts"
        cfg.model.data.validation_impl = "jsonl" if validation else None
    with exit_on_config_error():
        data = {"columns": mapping("--columns", columns), "system_prompt": system_prompt}
    cfg.model.data.update({name: value for name, value in data.items() if value})
    if environment:
        cfg.model.rs.environment.target = environment
    if tools:
        cfg.model.rs.environment.tools = tools
    if len(reward or ()) == 1:
        cfg.model.rs.reward.target = reward[0]
    elif reward:
        from nemo_aligner.rewards.find_function import names_of

        named = {name: {"weight": 1.0, "target": target} for name, target in names_of(reward).items()}
        cfg.model.rs.rewards = OmegaConf.merge(named, cfg.model.rs.rewards or {})
    from nemo_aligner.terminal import waiting

    with exit_on_config_error():
        with waiting("trying the reward" if has_reward else "reading"):
            from nemo_aligner.run.first_checks import check_files_and_rewards

            check_files_and_rewards(cfg, prompts or [], rollouts or [], validation or [], sft_epochs > 0)
        fetch_for_run(model, run)
    with waiting("loading"):
        from nemo_aligner.commands.train import Data, train

    given = [setting.lstrip("+").partition("=")[0] for setting in settings]
    given += [f"model.data.{name}" for name, value in data.items() if value]
    train(cfg, given, model, Data(rollouts or prompts, validation or (), sft_epochs), run, output)


@app.command()
def evaluate(
    models: Annotated[list[str], typer.Argument(help=f"{MODEL}; or responses that an earlier evaluation has kept")],
    prompts: Prompts,
    reward: Reward,
    kwargs: Kwargs = None,
    timeout: Timeout = None,
    columns: Columns = None,
    system_prompt: SystemPrompt = None,
    encoding: Encoding = None,
    delimiter: Delimiter = None,
    n: PerPrompt = 1,
    max_length: MaxLength = 256,
    temperature: Temperature = 1.0,
    end: End = None,
    environment: Environment = None,
    tools: Tools = None,
    max_turns: Turns = 8,
    tools_timeout: ToolsTimeout = 60,
    seed: Seed = 0,
    output: Annotated[
        Path | None, typer.Option(help="new folder for the responses and a page; if not given, runs/evaluation")
    ] = None,
) -> None:
    """Compare models, prompt by prompt, by the rewards of their responses."""
    from nemo_aligner.data.files.sources import is_data_file

    for model in models:
        if not is_data_file(model):
            _fetch(model)
    from nemo_aligner.commands import evaluation

    sampling = _sampling(n, max_length, temperature, end, seed)
    data = {"columns": columns, "system_prompt": system_prompt, "encoding": encoding, "delimiter": delimiter}
    named = {"environment": environment, "tools": tools or [], "max_turns": max_turns, "timeout_s": tools_timeout}
    evaluation.evaluate(models, prompts, data, reward, kwargs or [], sampling, timeout, output, named)


@app.command()
def generate(
    model: Model,
    prompts: Prompts,
    output: Annotated[Path, typer.Option(help="file to write, JSON Lines")],
    columns: Columns = None,
    system_prompt: SystemPrompt = None,
    encoding: Encoding = None,
    delimiter: Delimiter = None,
    n: PerPrompt = 1,
    max_length: MaxLength = 256,
    temperature: Temperature = 1.0,
    end: End = None,
    environment: Environment = None,
    tools: Tools = None,
    max_turns: Turns = 8,
    tools_timeout: ToolsTimeout = 60,
    seed: Seed = 0,
) -> None:
    """Write responses to a file."""
    _fetch(model)
    from nemo_aligner.commands import rollouts

    sampling = _sampling(n, max_length, temperature, end, seed)
    data = {"columns": columns, "system_prompt": system_prompt, "encoding": encoding, "delimiter": delimiter}
    named = {"environment": environment, "tools": tools or [], "max_turns": max_turns, "timeout_s": tools_timeout}
    rollouts.generate(model, prompts, data, output, sampling, named)


@app.command()
def score(
    rollouts_file: Annotated[Path, typer.Argument(exists=True, dir_okay=False, help="what `generate` or a run wrote")],
    reward: Reward,
    kwargs: Kwargs = None,
    timeout: Timeout = None,
    columns: Columns = None,
    encoding: Encoding = None,
    delimiter: Delimiter = None,
) -> None:
    """Add rewards to a file of responses, or replace them."""
    from nemo_aligner.commands import rollouts

    data = {"columns": columns, "encoding": encoding, "delimiter": delimiter}
    rollouts.score_file(rollouts_file, reward, kwargs, data, timeout)


@app.command(context_settings={"ignore_unknown_options": False, "allow_extra_args": True})
def serve(
    context: typer.Context,
    reward: Annotated[str, typer.Argument(help=f"a reward model ({MODEL}), or {REWARD}")],
    tokenizer: Annotated[str | None, typer.Option(help=f"for a function: the policy, or a {TOKENIZER}")] = None,
    port: Annotated[int, typer.Option(min=1, max=65535)] = 5555,
    address: Annotated[str, typer.Option(help="0.0.0.0 is open to every machine")] = "127.0.0.1",
) -> None:
    """Serve a reward to trainers on other machines. Settings of the configuration may follow."""
    is_function = not Path(reward).exists() and (":" in reward or "/" not in reward)
    if is_function == (tokenizer is None):
        raise typer.BadParameter(f"{reward} needs --tokenizer" if is_function else "--tokenizer is for functions alone")
    if is_function:
        tokenizer = str(_fetch(tokenizer, needs_weights=False))
    else:
        _fetch(reward)
    settings = [f"inference.port={port}", f"inference.address={address}", *_settings(context)]
    from nemo_aligner.terminal import waiting

    with waiting("loading"):
        from nemo_aligner.commands.serve import serve

    serve(reward, tokenizer, settings)


@app.command()
def convert(
    source: Model,
    target: Annotated[Path, typer.Argument(help="to write: name.nemo, or a Hugging Face folder")],
    precision: Annotated[str, typer.Option(help="of the written weights: 32 or bf16")] = "32",
    tokenizer: Annotated[str | None, typer.Option(help=f"{TOKENIZER}, for a model that lacks its own")] = None,
    lora: Annotated[Path | None, typer.Option(help=".nemo archive of adapters to merge into an exported model")] = None,
) -> None:
    """Convert a model to Megatron's format, or back to Hugging Face's."""
    source, tokenizer = _fetch(source), tokenizer and _fetch(tokenizer, needs_weights=False)
    from nemo_aligner.commands.convert import convert

    convert(source, target, precision, tokenizer, lora)


@app.command()
def report(
    run: Annotated[Path, typer.Argument(exists=True, file_okay=False, help="the folder of a run, or of an evaluation")],
) -> None:
    """Compare held-out rewards before and after a run, or models, and write a page about all of it."""
    from nemo_aligner.report.best_step import best_in_words
    from nemo_aligner.report.evaluation import print_evaluation
    from nemo_aligner.report.page import write_page
    from nemo_aligner.report.run_files import read_rollouts
    from nemo_aligner.report.scores import changes_in_words
    from nemo_aligner.run.command_line import exit_on_config_error

    with exit_on_config_error():
        page = write_page(run)
    print_evaluation(run)
    heldout = read_rollouts(run, "val")
    for line in [*changes_in_words(heldout), *best_in_words(run, heldout), f"report     {page}"]:
        typer.echo(line)


@app.command()
def doctor(model: Annotated[str | None, typer.Argument(help=MODEL)] = None) -> None:
    """Say what is installed, what is missing, and what that costs; of a model, whether this machine can train it."""
    path = model and _fetch(model, needs_weights=False)
    from nemo_aligner.commands.doctor import report, report_on_model

    for line in report() if path is None else report_on_model(path):
        typer.echo(line)


@app.command()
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
    from nemo_aligner.convert.hub import local_model
    from nemo_aligner.run.command_line import exit_on_config_error

    with exit_on_config_error():
        return local_model(model, needs_weights)


def _settings(context: typer.Context) -> list[str]:
    """Overrides of the configuration."""
    for place, argument in enumerate(context.args):
        if "=" not in argument:
            from nemo_aligner.run.typed_text import no_setting

            raise typer.BadParameter(no_setting(context.args, place))
    return context.args


def _sampling(n: int, max_length: int, temperature: float, end: list[str] | None, seed: int) -> dict:
    """Arguments of `MegatronGPTRSModel.sample`."""
    from nemo_aligner.run.typed_text import with_escapes_read

    how = {"use_greedy": True} if temperature == 0 else {"temperature": temperature}
    end_strings = list(map(with_escapes_read, end or []))
    return {"n": n, "max_length": max_length, "end_strings": end_strings, "seed": seed, **how}

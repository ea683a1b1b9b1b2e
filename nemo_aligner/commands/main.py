"""The commands of `megatron-rs`. Each imports what it needs when it runs, so help and mistakes answer at once."""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal
from urllib.parse import urlsplit

import typer

from nemo_aligner.commands.flag_options import as_bad_parameter, given_names, with_flags
from nemo_aligner.commands.help import Command, Group
from nemo_aligner.commands.subclasses import Subclasses
from nemo_aligner.common.flag_names import naming_flags
from nemo_aligner.common.log import log
from nemo_aligner.configuration.flags import DECLARED, FUNCTION, REWARD_SEES, Flags, spelled, spellings
from nemo_aligner.convert.export.options import ExportOptions, prompt_parts_of
from nemo_aligner.distributed.launch.fast_imports import freezing_imports, long_lived_objects, owning_the_process
from nemo_aligner.package_info import __version__
from nemo_aligner.rewards.graders.openai.job_file import is_grader_file
from nemo_aligner.run.loading.options import ModelOptions

if TYPE_CHECKING:
    from nemo_aligner.offline.settings import OfflineSettings

_MODEL = "A Hugging Face model or PEFT adapter, by name or folder, a GGUF file, a .nemo archive or a run's folder"
_ENDPOINT = "an OpenAI-compatible endpoint, as http://host:8000/v1 or URL#model-name"
_TOKENIZER = "a folder with the tokenizer, or a name on the Hugging Face hub"
_output = partial(typer.Option, rich_help_panel="Output", metavar="PATH")

app = typer.Typer(
    help="Rejection-sampling fine-tuning and dataset generation for GPT models, on Megatron-Core.",
    cls=Group,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
command = partial(app.command, cls=Command)
_TAKES_SETTINGS = {"ignore_unknown_options": False, "allow_extra_args": True}
_APPLY_TO_FILES = {
    "output_format", "keep", "min_reward", "reward", "columns", "system_prompt", "encoding", "delimiter",
    "no_reasoning", "chat_template_kwargs", "first_choice",
}  # fmt: skip


def main(trainer_class: type | None = None, model_class: type | None = None) -> None:
    """The entry point of a script that stands in for the installed command. It ends by raising `SystemExit`.

    A program that goes on afterwards should call `nemo_aligner.train`, which leaves nothing loaded in its process.

    Args:
        trainer_class, model_class: subclasses of `RSTrainer` and `MegatronGPTRSModel` for `train` to use.
    """
    with freezing_imports():
        app(obj=Subclasses(trainer_class, model_class))


@owning_the_process()
def console_script() -> None:
    """The installed command. No user's code shares its process, so it can skip the final garbage collection."""
    app(obj=Subclasses(None, None))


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
    from nemo_aligner.common.terminal import console, show_error
    from nemo_aligner.compat.megatron.install import MISSING, is_installed
    from nemo_aligner.distributed.launch.launcher import is_first_process, prepare_launch
    from nemo_aligner.distributed.launch.quiet_terminal import show_warnings
    from nemo_aligner.errors import ConfigError

    show_warnings()
    with contextlib.suppress(ConfigError):  # a command that needs all ranks reports it
        prepare_launch(is_training=context.invoked_subcommand == "train")
    console.quiet = not is_first_process()  # or every rank would print its progress lines
    if context.invoked_subcommand != "install-megatron" and not is_installed():
        show_error(MISSING)
        raise typer.Exit(2)


@command(
    context_settings=_TAKES_SETTINGS,
    epilog="Example: megatron-rs train Qwen/Qwen2.5-0.5B-Instruct --prompts gsm8k.jsonl --reward math "
    "--max-length 512 --max-steps 50 --lora",
)
@with_flags
def train(
    context: typer.Context,
    model: Annotated[str, typer.Argument(help=f"{_MODEL}. Optional if --config names one")],
    flags: Flags,
    output: Annotated[
        Path | None, _output(help="Also write the trained model here: NAME.nemo, or a Hugging Face folder")
    ] = None,
) -> None:
    """Fine-tune a model by rejection sampling.

    Any other setting can follow as key=value, such as trainer.rs.patience=3.
    """
    overrides = _settings(context)
    if "=" in model and not Path(model).exists() and context.default_map:  # the model is in the config file
        model, overrides = context.default_map["model"], [model, *overrides]
    from nemo_aligner.commands.resolver.train_request import flags_by_key

    subclasses = context.obj if isinstance(context.obj, Subclasses) else Subclasses()
    with naming_flags(flags_by_key(flags, overrides)):
        _check_and_train(model, flags, overrides, output, subclasses)


def _check_and_train(
    model: str, flags: Flags, overrides: list[str], output: Path | None, subclasses: Subclasses
) -> None:
    """The cheapest checks come first, and each slow import only when it is needed."""
    from nemo_aligner.checkpoint.hf_weights.model_paths import is_run
    from nemo_aligner.commands.resolver.answer_marks import choose_answer_marks
    from nemo_aligner.commands.resolver.carried import choose_carried
    from nemo_aligner.commands.resolver.labels import choose_labels
    from nemo_aligner.commands.resolver.run_inputs import with_recognized_model
    from nemo_aligner.commands.resolver.train_request import run_folder, train_request
    from nemo_aligner.common.terminal import show, waiting
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.distributed.launch.launcher import check_unused_nodes
    from nemo_aligner.distributed.launch.meeting import meet_hosts
    from nemo_aligner.errors import ConfigError
    from nemo_aligner.run.first_checks import check_files_and_rewards
    from nemo_aligner.run.loading.carried_settings import carried_in_words
    from nemo_aligner.run.loading.pretrained import (
        before_long_preparation,
        check_model_for_run,
        check_options_for_run,
        preparing_for_run,
    )
    from nemo_aligner.run.storage.claim import explaining_a_full_disk
    from nemo_aligner.run.storage.run_folder import RunFolder
    from nemo_aligner.run.user_code import UserCode

    with exit_on_config_error(), explaining_a_full_disk("repeat the command"), contextlib.ExitStack() as stack:
        if flags.with_prompt and output is None:
            raise ConfigError("--with-prompt applies to an export; give --output, or leave out the flag")
        if not flags.dry_run:
            check_unused_nodes(is_training=True)
            meet_hosts(flags.collective_timeout)
        run = run_folder(flags)
        beside = flags.config.with_suffix("") if flags.config and "run" not in flags.given else run
        if is_run(beside) and beside.resolve() != run.resolve():
            log.warning(f"{flags.config} names the run {run}; to use {beside}, pass --run {beside}")
        check_model_for_run(model, run)
        parts = prompt_parts_of(flags.with_prompt, flags.plain_prompt)
        export = ExportOptions(all_stop_strings=flags.all_stop_strings, prompt_parts=parts)
        folder = None if flags.dry_run else stack.enter_context(RunFolder(run, output, export))
        user_code = stack.enter_context(UserCode())
        request = train_request(model, flags, overrides, run)
        recognized = with_recognized_model(request)
        check_options_for_run(recognized.model, run, request.options)
        data = request.data
        with waiting("checking the data and the reward"):
            carried = [*carried_in_words(choose_carried(request, flags))]
            for line in () if flags.dry_run else carried:
                show(line)
            choose_answer_marks(request)
            choose_labels(request, user_code)
            check_files_and_rewards(request.draft, user_code, data.trained, data.validation, data.sft_epochs > 0)
        if folder is None:
            with _starting():
                from nemo_aligner.commands.dry_run import dry_run

            return dry_run(request, user_code, RunFolder(run, output, export), subclasses, carried)
        request = recognized
        if (config := before_long_preparation(request.model, request.folder, request.options)) is not None:
            with waiting("checking that the model fits"), long_lived_objects():
                import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first

                # isort: split
                from nemo_aligner.commands.resolver.resolve import check_fits

                check_fits(request, config)
        with preparing_for_run(request.model, request.folder, request.options), _starting():
            from nemo_aligner.commands.train import train

        train(request, user_code, folder, subclasses)


@contextlib.contextmanager
def _starting() -> Iterator[None]:
    """Context manager for a command's slow imports."""
    from nemo_aligner.common.terminal import waiting

    with waiting("starting"), long_lived_objects():
        yield


def _flags_by_key(name: str) -> dict[str, str]:
    """Return the flag that sets each config key in a command that takes no `key=value`."""
    own = {flag: each for flag, each in DECLARED.items() if name in each.commands and each.stands_for_key}
    return {each.key: spelled(flag) for flag, each in own.items() if each.key}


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
@with_flags
def generate(
    context: typer.Context,
    model: Annotated[
        str,
        typer.Argument(
            callback=_check_source,
            is_eager=True,
            help=f"{_MODEL}; {_ENDPOINT}; or a file of scored responses, without --prompts",
        ),
    ],
    output: Annotated[
        Path, _output(dir_okay=False, help="File to write: JSON Lines, or Parquet if it ends in .parquet")
    ],
    flags: Flags,
) -> None:
    """Sample responses, and build an SFT or preference dataset from the accepted ones.

    If the command is interrupted, run it again: it continues from the saved responses.
    """
    from nemo_aligner.commands.resolver.offline_request import generate_settings
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import is_data_file

    is_file = is_data_file(model)
    for name in sorted(flags.given - _APPLY_TO_FILES) if is_file else ():
        raise typer.BadParameter(f"{spellings(name)[0]} does not apply to a file of responses, as nothing is sampled")
    with exit_on_config_error():
        settings = generate_settings(flags, model if is_file else None)
    settings = _for_models(settings, [model], flags)
    with _starting():
        from nemo_aligner.commands import generation

    with naming_flags(_flags_by_key("generate"), takes_keys=False):
        (generation.select if is_file else generation.generate)(model, settings, output)


@command(
    epilog="Example: megatron-rs evaluate Qwen/Qwen2.5-0.5B-Instruct runs/rs --prompts test.jsonl --reward math -n 4"
)
@with_flags
def evaluate(
    context: typer.Context,
    models: Annotated[
        list[str], typer.Argument(help=f"{_MODEL}; {_ENDPOINT}; or a file of responses. The first is the baseline")
    ],
    flags: Flags,
    min_reward: Annotated[
        float | None,
        typer.Option(
            rich_help_panel="Reward",
            metavar="NUMBER",
            help="The lowest reward that passes, for pass@k (default: 1 for graders and rewards of 0 or 1)",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        _output(
            help="Folder for the responses and the report; an unfinished one is continued (default: runs/evaluation)"
        ),
    ] = None,
) -> None:
    """Score models on the same prompts, and report paired differences with standard errors."""
    from nemo_aligner.commands.resolver.offline_request import evaluate_settings, passing_reward
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import is_data_file

    with exit_on_config_error():
        settings = evaluate_settings(flags, samples=not all(map(is_data_file, models)))
        threshold = passing_reward(settings.rewards, min_reward)
    settings = _for_models(settings, models, flags)
    with _starting():
        from nemo_aligner.commands import evaluation

    with naming_flags(_flags_by_key("evaluate"), takes_keys=False):
        evaluation.evaluate(models, settings, output, threshold)


@command(epilog="Example: megatron-rs score responses.jsonl --reward exact_match --kwargs '{normalize: true}'")
@with_flags
def score(
    context: typer.Context,
    rollouts_file: Annotated[Path, typer.Argument(dir_okay=False, help="JSON Lines or Parquet file of responses")],
    flags: Flags,
    output: Annotated[
        Path | None,
        _output(
            dir_okay=False,
            help="File to write: JSON Lines, or Parquet if it ends in .parquet. Name the input itself to replace its "
            "rewards (default: add rewards to an input that has none)",
        ),
    ] = None,
) -> None:
    """Score a file of responses, and write them with their rewards."""
    from nemo_aligner.commands.resolver.offline_request import form_of, rewards_of
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import file_and_sheet

    if not Path(file_and_sheet(str(rollouts_file))[0]).is_file():
        raise typer.BadParameter(f"file '{rollouts_file}' does not exist.", param_hint="'rollouts_file'")
    with exit_on_config_error():
        rewards, form = rewards_of(flags), form_of(flags)
    with _starting():
        from nemo_aligner.commands.scoring import score_file

    score_file(rollouts_file, rewards, form, output)


@command(context_settings=_TAKES_SETTINGS)
def serve(
    context: typer.Context,
    reward: Annotated[
        str,
        typer.Argument(
            help=f"A reward model (hub name or path), a built-in grader, the file of an OpenAI grader, or {FUNCTION}"
        ),
    ],
    tokenizer: Annotated[
        str | None, typer.Option(metavar="NAME", help=f"For a grader or function: the policy, or {_TOKENIZER}")
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65535, metavar="N", help="Port to listen on")] = 5555,
    address: Annotated[
        str, typer.Option(metavar="HOST", help="Address to listen on; 0.0.0.0 accepts connections from any machine")
    ] = "127.0.0.1",
    reward_sees: Annotated[
        Literal["answer", "full", "full_with_tag", "full_without_tag"] | None,
        typer.Option(metavar="VIEW", help=REWARD_SEES),
    ] = None,
    kwargs: Annotated[
        str | None,
        typer.Option(metavar="YAML", help="Options of the reward model or function, as YAML: '{truncate: true}'"),
    ] = None,
) -> None:
    """Serve a reward over HTTP to trainers on other machines.

    Other settings can follow as key=value.
    """
    is_function = is_grader_file(reward) or (not Path(reward).exists() and (":" in reward or "/" not in reward))
    if is_function == (tokenizer is None):
        raise typer.BadParameter(
            f"{reward} needs --tokenizer"
            if is_function
            else "--tokenizer is only for graders and functions, not reward models"
        )
    if reward_sees and not is_function:
        raise typer.BadParameter("--reward-sees is only for graders and functions; give it to the client instead")
    if tokenizer is not None:
        tokenizer = str(_fetch_tokenizer(tokenizer))
    else:
        _fetch(reward, needs_weights=False)
    settings = [f"inference.port={port}", f"inference.address={address}", *_settings(context)]
    settings += [f"reward.sees={reward_sees}"] if reward_sees else []
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.configuration.yaml_flags import mapping

    with exit_on_config_error():
        given = mapping("--kwargs", kwargs)
    with _starting():
        from nemo_aligner.commands.serve import serve

    serve(reward, tokenizer, settings, given)


def _check_model(given: str) -> str:
    """Reject a model that is neither a path nor a possible name on the hub."""
    from nemo_aligner.convert.hub import check_given

    as_bad_parameter(check_given, given)
    return given


@command()
@with_flags
def convert(
    context: typer.Context,
    source: Annotated[str, typer.Argument(callback=_check_model, help=_MODEL)],
    target: Annotated[Path, typer.Argument(help="Where to write it: NAME.nemo, or a Hugging Face folder")],
    precision: Annotated[
        str | None,
        typer.Option(
            metavar="bf16|float32",
            help="Precision of the written weights (default: the original's for a model's folder, otherwise float32)",
        ),
    ] = None,
    tokenizer: Annotated[
        str | None, typer.Option(metavar="NAME", help=f"For a model without a tokenizer: {_TOKENIZER}")
    ] = None,
    lora: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help=".nemo archive of LoRA adapters to merge into the exported model"),
    ] = None,
    original: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="The Hugging Face model that training started from, by name or folder. The export is then a copy of "
            "it with the trained weights, including its vision encoder and config",
        ),
    ] = None,
    *,
    flags: Flags,
) -> None:
    """Convert a model to Megatron's format, or back to Hugging Face's."""
    for flag in sorted(given_names(context) & {"precision", "tokenizer"}) if original else ():
        raise typer.BadParameter(f"--original keeps the original's precision and tokenizer; leave out --{flag}")
    if flags.with_prompt and flags.plain_prompt:
        raise typer.BadParameter("--with-prompt and --plain-prompt contradict each other; give one of them")
    model, of_tokenizer = _fetch(source), _fetch_tokenizer(tokenizer) if tokenizer else None
    options, base = _checked_options([model], flags), _fetch(original) if original else None
    with _starting():
        from nemo_aligner.commands.convert import Conversion, convert
        from nemo_aligner.common.precision import chosen_rounding

    precision, rounding = "32" if precision == "float32" else precision, chosen_rounding(flags.rounding)
    export = ExportOptions(flags.all_stop_strings, rounding, prompt_parts_of(flags.with_prompt, flags.plain_prompt))
    convert(Conversion(model, precision, of_tokenizer, lora, base, options, export), target)


@command()
def report(
    run: Annotated[
        Path, typer.Argument(exists=True, file_okay=False, help="Folder of a training run or an evaluation")
    ],
) -> None:
    """Print the results of a run or an evaluation, and write its HTML report."""
    from nemo_aligner.common.terminal import without_escapes
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.monitoring.report import verdict
    from nemo_aligner.monitoring.report.best_step import best_in_words, sft_steps_of, until_handed_over
    from nemo_aligner.monitoring.report.confusion import labels_in_words
    from nemo_aligner.monitoring.report.evaluation import print_evaluation
    from nemo_aligner.monitoring.report.finished_prompts import finished_in_words, worse_when_finished
    from nemo_aligner.monitoring.report.page import write_page
    from nemo_aligner.monitoring.report.result import verdict_in_words
    from nemo_aligner.monitoring.report.run_files import read_rollouts
    from nemo_aligner.monitoring.report.scores import changes_in_words
    from nemo_aligner.monitoring.report.validation_loss import losses_in_words, read_losses

    with exit_on_config_error():
        page = write_page(run)
    print_evaluation(run)
    heldout, num_sft = read_rollouts(run, "val"), sft_steps_of(run)
    scores = until_handed_over(run, heldout)
    for line in [
        *changes_in_words(scores, num_sft),
        *finished_in_words(scores),
        *best_in_words(run, heldout, num_sft),
        *losses_in_words(read_losses(run / "rollouts")),
        *labels_in_words(verdict.before_and_after(scores)),
        *verdict_in_words(run, heldout),
        *worse_when_finished(run, heldout),
        *verdict.collapse_of_run(heldout),
        f"report     {page}",
    ]:
        typer.echo(without_escapes(line))


@command()
@with_flags
def doctor(
    context: typer.Context,
    model: Annotated[str | None, typer.Argument(help=_MODEL)] = None,
    self_test: Annotated[
        bool,
        typer.Option(
            "--self-test", help="Sample and train tiny models, compare the kernels with plain PyTorch, and try NCCL"
        ),
    ] = False,
    *,
    flags: Flags,
) -> None:
    """Check the installation, or whether this machine can train a model."""
    if self_test and model:
        raise typer.BadParameter("it uses tiny models of its own; leave out the model", param_hint="--self-test")
    path = _fetch(model, needs_weights=False) if model else None
    options = _checked_options([path] if path else [], flags)
    from nemo_aligner.commands.doctor import report, report_on_model, run_self_test

    if self_test:
        raise typer.Exit(0 if run_self_test() else 1)
    for line in report() if model is None else report_on_model(model, options):
        typer.echo(line)


@command()
def install_megatron() -> None:
    """Install megatron-core 0.9.0 if it is missing. Needed once in each environment."""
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


def _fetch_tokenizer(name: str) -> Path:
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.convert.hub import local_tokenizer

    with exit_on_config_error():
        return local_tokenizer(name)


def _settings(context: typer.Context) -> list[str]:
    """Overrides of the configuration."""
    for place, argument in enumerate(context.args):
        if "=" not in argument:
            from nemo_aligner.configuration.typed_text import no_setting

            raise typer.BadParameter(no_setting(context.args, place))
    return context.args


def _checked_options(models: Sequence[str | Path], flags: Flags) -> ModelOptions:
    """Those of the flags, for these local models."""
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.run.loading.origin import check_options

    with exit_on_config_error():
        check_options(models, options := ModelOptions(flags.base_model, flags.chat_template, flags.expert_lora_layout))
    return options


def _for_models(settings: "OfflineSettings", models: list[str], flags: Flags) -> "OfflineSettings":
    """Check URLs, the names of models and their options, and return the settings with what the models carry."""
    from nemo_aligner.commands.resolver.carried import with_carried
    from nemo_aligner.configuration.command_line import exit_on_config_error
    from nemo_aligner.data.files.sources import is_data_file
    from nemo_aligner.offline.settings import is_endpoint

    for model in models:
        if is_endpoint(model):
            if "@" in urlsplit(model).netloc or urlsplit(model).query:  # the URL is written to logs and reports
                raise typer.BadParameter("a URL must have no credentials or query; pass the key with --api-key-env")
        elif not is_data_file(model):
            _fetch(model, needs_weights=False)
    local = [each for each in models if not (is_endpoint(each) or is_data_file(each))]
    for name in () if local else sorted(flags.given & {"precision", "rounding"}):
        raise typer.BadParameter(f"--{name} applies only to a model that is loaded here, not to a server or a file")
    _checked_options(local, flags)
    with exit_on_config_error():
        return with_carried(settings, flags, local)

"""`megatron-rs train --dry-run`: shows what a run would do, without loading the model or writing files."""

import sys
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from collections.abc import Iterable

import torch
from rich.console import Console

from nemo_aligner.algorithms.own_answers import given_responses
from nemo_aligner.algorithms.progress import count_epoch_steps
from nemo_aligner.checkpoint.hf_weights.model_paths import is_archive
from nemo_aligner.commands.resolver.automatic import STEPS_OF_A_BUDGET
from nemo_aligner.commands.resolver.config_file import as_yaml, referenced_numbers
from nemo_aligner.commands.resolver.learning_rate import rate_in_words
from nemo_aligner.commands.resolver.model_class import model_class_of
from nemo_aligner.commands.resolver.resolve import resolve
from nemo_aligner.commands.resolver.stored_run import StoredRun
from nemo_aligner.commands.resolver.train_request import TrainRequest
from nemo_aligner.commands.subclasses import Subclasses
from nemo_aligner.commands.train import check_can_export, check_responses
from nemo_aligner.common.caller import current_caller
from nemo_aligner.common.terminal import show, waiting, without_escapes
from nemo_aligner.common.words import counted
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.config import RunConfig, resolve_config
from nemo_aligner.configuration.continuing import checkpoint_to_resume
from nemo_aligner.configuration.draft import Draft
from nemo_aligner.convert.export.prompt import usage_in_words
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.data.chat.template import may_reason
from nemo_aligner.data.nlp.builders import build_dataset_generic
from nemo_aligner.data.nlp.data_files import count_split_prompts, data_in_words
from nemo_aligner.data.nlp.datasets import RLHFDataset
from nemo_aligner.data.nlp.held_out import count_kept
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, text_of_record
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.errors import quoted
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.monitoring.example_watch import example_of, first_example
from nemo_aligner.monitoring.report.example import Example, visible
from nemo_aligner.run.header import label_lines, method_lines, model_lines, most_responses, rows_in_words
from nemo_aligner.run.left_out import warn_of_left_out, warn_of_long_answers
from nemo_aligner.run.loading.model_scale import rms_of_model
from nemo_aligner.run.loading.origin import origin_in_words
from nemo_aligner.run.loading.pretrained import needs_conversion
from nemo_aligner.run.loading.pretrained_config import config_and_tokenizer, stored_config, tokenizer_path
from nemo_aligner.run.memory.disk_plan import DiskPlan
from nemo_aligner.run.memory.estimates import GIB, memory_of_run, memory_there, tokens_at_a_time
from nemo_aligner.run.memory.model_size import num_in_adapters, num_with_norms
from nemo_aligner.run.memory.packs import small_pack_lines
from nemo_aligner.run.memory.plan import check_room, plan_in_words
from nemo_aligner.run.memory.sizing import Sizing
from nemo_aligner.run.prompt_search import checked_prompt
from nemo_aligner.run.storage.run_folder import RunFolder
from nemo_aligner.run.training import check_checkpoint, check_user_code
from nemo_aligner.run.untrained_parts import warn_of_untrained_parts
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.sampling.selection import Acceptance

_LONGEST_TEXT = 2000  # characters


@exit_on_config_error()
def dry_run(
    request: TrainRequest, user_code: UserCode, folder: RunFolder, subclasses: Subclasses, carried: Iterable[str]
) -> None:
    """Check a training request, and print what the run would do.

    On a terminal, print a summary. Otherwise print the settings as YAML for `--config`, and the rest as comments.
    `carried` are the lines on what the starting model carries. `folder` is only read, so it need not be claimed.
    """
    show_only_notes()
    is_terminal = sys.stdout.isatty()
    output = folder.output
    with waiting("choosing the settings"):
        source = config_and_tokenizer(request.model, request.options)
        stored, rms = stored_config(source), rms_of_model(source)
        model = tokenizer_path(request.model, request.options)
        if model.is_file() and not is_archive(model):  # GGUF
            scratch = user_code.enter_context(tempfile.TemporaryDirectory())
            open_source(model).tokenizer().save_pretrained(scratch)
            model = Path(scratch)
        resolution = resolve(request, stored, rms)
        draft = resolution.draft
        run = StoredRun(folder.folder, resolution.state, draft, stored)
        model_class = model_class_of(subclasses.model)
        comparison = run.compare(request, user_code, model_class, writes_output=lambda: not folder.is_exported())
        config, tokenizer = resolve_config(draft.values, stored), load_tokenizer(model)
        check_checkpoint(config.values)
    if not is_terminal:
        # The command's output is a config file, but that of a Python call goes into a notebook or a log.
        print(as_yaml(draft, hides_secrets=current_caller() is not None))
    tools = user_code.tools(config.scoring)
    example, answer = _first_example(request.data.trained[0], config, tokenizer, tools)
    write = partial(show, on=Console()) if is_terminal else lambda line: print(without_escapes(f"# {line}").rstrip())
    if is_terminal:
        lines = _summary(request, draft, config, example, answer)
    else:
        lines = _comments(request, draft, config, example, answer)
    for line in chain(origin_in_words(request.model, request.options), carried, lines, comparison.lines()):
        write(line)
    if not run.has_work_left:
        write(f"finished   {folder.folder} has taken all its steps; nothing is left to train")
    check_user_code(config, user_code, str(model))
    reward_lines = user_code.reward_in_words(user_code.reward_sources(config.scoring), tools, config.scoring.schema)
    reasons = may_reason(tokenizer, example.text)
    for line in chain(label_lines(config, reasons), reward_lines(reasons, most_responses(config, _num_steps(config)))):
        write(line)
    for line in usage_in_words(*checked_prompt(config, model, folder.export_options.prompt_parts, output)):
        write(line)
    check_responses(request, Draft(config.values), model)
    check_room(config.values)
    check_can_export(config.values, output)
    converts = needs_conversion(request.model, request.folder)
    disk = DiskPlan.of(stored, config.values, output, converts)
    for line in disk.lines(is_brief=is_terminal):
        write(f"disk       {line}")
    disk.check(config.values)
    if is_terminal:
        write("next       to train, leave out --dry-run; for all settings, add > run.yaml")


@waiting("reading the prompts")
def _first_example(path: str, config: RunConfig, tokenizer: Any, tools: EnvironmentPool | None) -> tuple[Example, Any]:
    """Return a data file's first training example, and its reference answer.

    The answer is None if the row has none, or if the example is trained on a response from the file (SFT). Also logs
    the warnings about such responses that a real run would log.
    """
    section, settings = config.values.model, config.settings.model
    data = settings.data
    dataset = build_dataset_generic(
        RLHFDataset, section, [path], data.data_impl, -1, data.seq_length, settings.seed, tokenizer, "train"
    )
    dataset.count_over_long()
    acceptance = Acceptance.of(settings.rs.accept)
    if (given := given_responses(section, dataset, tokenizer)) is not None:
        given.is_counted = True
        warn_of_left_out(section.data, tokenizer)
        warn_of_long_answers(section.data, tokenizer, settings.rs.length_params.max_length)
        warn_of_untrained_parts(section, tokenizer)
    example = first_example(dataset, tokenizer, given, acceptance)
    record = dataset.record(0)
    if tools is not None and not example.in_loss:
        tokens = prompt_ids(text_of_record({**record, "tools": list(tools.tools)}, tokenizer), tokenizer)
        example = example_of(Rollout(Prompt(torch.tensor(tokens)), NO_TOKENS, is_end=False), tokenizer)
    return example, None if example.in_loss else record.get("answer")


def _model_and_length(request: TrainRequest, config: RunConfig) -> Iterator[str]:
    """Yield the dry run's output lines on the model, the memory it needs, and the run's length."""
    model, run, loop = config.values.model, Sizing.of(config.values), config.settings.trainer.rs
    yield from model_lines(request.model, num_with_norms(model), num_in_adapters(model, run.lora), run, is_exact=False)
    yield from small_pack_lines(model, run)
    needed = memory_of_run(model, run)
    yield (
        f"needs      about {needed.in_training(tokens_at_a_time(run), run.streams) / GIB:.1f} of "
        f"{memory_there(run) / GIB:.1f} GiB of memory{' per GPU' if run.on_gpu else ''}"
    )
    limits = [counted(loop.max_steps, "step") if loop.max_steps >= 0 else counted(loop.max_epochs, "epoch")]
    limits = [] if loop.max_minutes and loop.max_steps == STEPS_OF_A_BUDGET else limits
    yield f"length     {', or '.join([*limits, *([f'{loop.max_minutes:g} min'] if loop.max_minutes else [])])}"


def _summary(request: TrainRequest, draft: Draft, config: RunConfig, example: Example, answer: Any) -> Iterator[str]:
    """Yield the lines of the dry run's summary for a terminal, which fits on one screen."""
    yield from _model_and_length(request, config)
    yield f"prompts    {_split_in_words(config)}"
    yield from method_lines(config.settings, rate_reason=rate_in_words(draft))
    yield from (f"read as    {line}" for line in data_in_words(config.values.model.data))
    yield from example.lines()
    if not example.in_loss:
        yield "loss on    the model's own responses, never the prompt"
    if answer is not None:
        yield f"answer     {quoted(str(answer), 60)}"


def _count_split(config: RunConfig) -> tuple[int, int]:
    """Return the numbers of training and of validation prompts. A resumed run keeps its validation set."""
    data = config.values.model.data
    num_trained, num_held_out = count_split_prompts(data)
    if checkpoint_to_resume(config.values) is None or data.get("held_out") is not None:
        return num_trained, num_held_out
    num_kept = count_kept(Path(config.values.exp_manager.explicit_log_dir)) or num_held_out
    is_one_list = not isinstance(data.data_prefix, Mapping)
    return (num_trained + num_held_out - num_kept if is_one_list else num_trained), num_kept


def _num_steps(config: RunConfig) -> int:
    """Return the number of steps of the whole run, including the SFT steps."""
    model, loop = config.settings.model, config.settings.trainer.rs
    num_trained, _ = _count_split(config)
    of_epochs = loop.max_epochs * count_epoch_steps(num_trained, model.rs.num_rollout_samples, model.data.drop_last)
    return of_epochs if loop.max_steps < 0 else min(of_epochs, model.rs.sft_steps + loop.max_steps)


def _split_in_words(config: RunConfig) -> str:
    model = config.settings.model
    num_trained, num_held_out = _count_split(config)
    training = rows_in_words(_num_steps(config) * model.rs.num_rollout_samples, num_trained, "training")
    if config.settings.trainer.rs.val_check_interval == 0:
        return f"{training}, and no validation"
    origin = "" if isinstance(model.data.data_prefix, Mapping) else ", held out from the same data"
    return f"{training}, {num_held_out:,} for validation{origin}"


def _comments(request: TrainRequest, draft: Draft, config: RunConfig, example: Example, answer: Any) -> Iterator[str]:
    yield "Values of the references above:"  # they stay references, so that they follow flags beside --config
    yield from (f"  {key}: {number}" for key, number in referenced_numbers(draft))
    yield ""
    yield f"Prompts: {_split_in_words(config)}"
    yield from (f"Read as: {line}" for line in data_in_words(config.values.model.data))
    yield f"First prompt, as the model reads it ({example.num_in_prompt} tokens):"
    yield from _quoted("|", example.prompt)
    if example.in_loss:
        yield f"The loss covers these {example.num_in_loss} tokens:"
        yield from _quoted(">", "\n[...]\n".join(example.in_loss))
    if answer is not None:
        yield f"Reference answer: {answer!r:.200}"
    yield ""
    yield from _memory(config)
    yield ""
    yield from _model_and_length(request, config)
    yield from method_lines(config.settings, rate_reason=rate_in_words(draft))


def _quoted(mark: str, text: str) -> Iterator[str]:
    """Yield the lines of a text, each indented and prefixed with `mark`. The middle of a long text is left out."""
    if (left_out := len(text) - _LONGEST_TEXT) > 0:
        text = f"{text[: _LONGEST_TEXT // 2]}\n[... {left_out:,} characters ...]\n{text[-_LONGEST_TEXT // 2 :]}"
    lines = visible(text, kept="\n\t").removesuffix("\n").split("\n")  # an escaped tab would look like LaTeX's \to
    return (f"  {mark} {line}" for line in lines)


def _memory(config: RunConfig) -> Iterator[str]:
    model, run = config.values.model, Sizing.of(config.values)
    needed, num_tokens = memory_of_run(model, run), tokens_at_a_time(run)
    reserved = run.reserved_gib if needed.on_gpu else None
    place = "GPU" if needed.on_gpu else "process"
    yield f"Memory estimate per {place}, for {num_with_norms(model) / 1e6:,.0f} million parameters:"
    if plan := plan_in_words(run):
        yield f"  with {plan}"
    sizes = {
        "weights and gradients": needed.held,
        "optimizer state, on the host" if run.streams else "optimizer state": needed.state,
        **({"reference policy": needed.reference} if needed.reference else {}),
        f"activations of {num_tokens:,} tokens": num_tokens * needed.per_token,
        **({"CUDA graphs and sampling": needed.graphs, "NCCL buffers": needed.communication} if needed.on_gpu else {}),
        "peak in training, with overhead": needed.in_training(num_tokens, run.streams),
        **({"copy for faster sampling, if it fits": needed.reordered} if needed.reordered else {}),
        **({"reward models and other processes": reserved * GIB} if reserved else {}),
        "available": memory_there(run),
    }
    yield from (f"  {name:36}{size / GIB:8.1f} GiB" for name, size in sizes.items())

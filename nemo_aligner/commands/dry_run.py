"""`megatron-rs train --dry-run`: what a run would do. Loads no weights and writes no files."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from nemo_aligner.algorithms.own_answers import given_responses
from nemo_aligner.commands.train import check_responses
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.config import RunConfig, resolve_config
from nemo_aligner.configuration.draft import Draft
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.data.nlp.builders import build_dataset_generic
from nemo_aligner.data.nlp.data_files import data_in_words
from nemo_aligner.data.nlp.datasets import RLHFDataset
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, text_of_record
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.launch.quiet_terminal import show_only_notes
from nemo_aligner.loading.pretrained import is_archive
from nemo_aligner.loading.pretrained_config import config_and_tokenizer, stored_config
from nemo_aligner.memory.estimates import GIB, memory_of_run, memory_there, num_parameters, tokens_at_a_time
from nemo_aligner.memory.plan import check_room, plan_in_words
from nemo_aligner.memory.sizing import Sizing
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.monitoring.example_watch import example_of, first_example
from nemo_aligner.report.example import visible
from nemo_aligner.resolver.config_file import as_yaml, referenced_numbers
from nemo_aligner.resolver.resolve import resolve
from nemo_aligner.resolver.train_request import TrainRequest
from nemo_aligner.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.run.training import check_user_code
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.sampling.selection import Acceptance

_LONGEST_TEXT = 2000  # characters


@exit_on_config_error()
def dry_run(request: TrainRequest, user_code: UserCode) -> None:
    """Print the resolved settings as YAML for `--config`, and as comments an example and the memory estimate."""
    show_only_notes()
    model = config_and_tokenizer(request.model)
    stored = stored_config(model)
    if model.is_file() and not is_archive(model):  # GGUF
        folder = user_code.enter_context(tempfile.TemporaryDirectory())
        open_source(model).tokenizer().save_pretrained(folder)
        model = Path(folder)
    draft = resolve(request, stored).draft
    config = resolve_config(draft.values, stored)
    scoring = config.scoring
    print(as_yaml(draft))
    for line in [
        "Values of the references above:",  # they stay references, so that they follow flags beside --config
        *(f"  {key}: {number}" for key, number in referenced_numbers(draft)),
        "",
        *_example(request.data.trained[0], config, model, user_code.tools(scoring)),
        *_memory(config),
    ]:
        print(f"# {line}".rstrip())
    check_user_code(config, user_code, str(model))
    for line in user_code.reward_in_words(user_code.reward_sources(scoring), user_code.tools(scoring)):
        print(f"# {line}")
    check_responses(request, Draft(config.values), model)
    check_room(config.values)


def _example(path: str, config: RunConfig, model: Path, tools: EnvironmentPool | None) -> Iterator[str]:
    tokenizer, section, settings = load_tokenizer(model), config.values.model, config.settings.model
    data = settings.data
    dataset = build_dataset_generic(
        RLHFDataset, section, [path], data.data_impl, -1, data.seq_length, settings.seed, tokenizer, "train"
    )
    dataset.count_over_long()
    acceptance = Acceptance.of(settings.rs.accept)
    example = first_example(dataset, tokenizer, given_responses(section, dataset, tokenizer), acceptance)
    record = dataset.record(0)
    if tools is not None and not example.in_loss:
        tokens = prompt_ids(text_of_record({**record, "tools": list(tools.tools)}, tokenizer), tokenizer)
        example = example_of(Rollout(Prompt(torch.tensor(tokens)), NO_TOKENS, is_end=False), tokenizer)
    yield from (f"Read as: {line}" for line in data_in_words(section.data))
    yield f"First prompt, as the model reads it ({example.num_in_prompt} tokens):"
    yield from _quoted("|", example.prompt)
    if example.in_loss:
        yield f"The loss covers these {example.num_in_loss} tokens:"
        yield from _quoted(">", "\n[...]\n".join(example.in_loss))
    if "answer" in record and not example.in_loss:
        yield f"Reference answer: {record['answer']!r:.200}"
    yield ""


def _quoted(mark: str, text: str) -> Iterator[str]:
    """Line by line, without the middle of a long text."""
    if (left_out := len(text) - _LONGEST_TEXT) > 0:
        text = f"{text[: _LONGEST_TEXT // 2]}\n[... {left_out:,} characters ...]\n{text[-_LONGEST_TEXT // 2 :]}"
    lines = visible(text, kept="\n\t").removesuffix("\n").split("\n")  # an escaped tab would look like LaTeX's \to
    return (f"  {mark} {line}" for line in lines)


def _memory(config: RunConfig) -> Iterator[str]:
    model, run = config.values.model, Sizing.of(config.values)
    needed, num_tokens = memory_of_run(model, run), tokens_at_a_time(run)
    reserved = run.reserved_gib if needed.on_gpu else None
    place = "GPU" if needed.on_gpu else "process"
    yield f"Memory estimate per {place}, for {num_parameters(model) / 1e6:,.0f} million parameters:"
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
        "one checkpoint on disk": needed.checkpoint,
    }
    yield from (f"  {name:36}{size / GIB:8.1f} GiB" for name, size in sizes.items())

"""`megatron-rs train --dry-run`: what a run would do. Loads no weights and writes no files."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.own_answers import given_responses
from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.commands.config_file import as_yaml
from nemo_aligner.commands.train import check_responses, complete_settings
from nemo_aligner.commands.train_request import TrainRequest
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.config import resolve_config
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.data.nlp.builders import build_dataset_generic
from nemo_aligner.data.nlp.data_files import data_in_words
from nemo_aligner.data.nlp.datasets import RLHFDataset
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, text_of_record
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.launch.quiet_terminal import show_only_notes
from nemo_aligner.loading.pretrained import is_archive
from nemo_aligner.loading.pretrained_config import config_and_tokenizer, stored_config
from nemo_aligner.memory.estimates import GIB, RESERVED, memory_of_run, memory_there, num_parameters, tokens_at_a_time
from nemo_aligner.memory.plan import check_room, plan_in_words
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.monitoring.example_watch import example_of, first_example
from nemo_aligner.report.example import visible
from nemo_aligner.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.run.training import check_user_code
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.sampling.selection import Acceptance
from nemo_aligner.settings import leaves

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
    cfg, _, automatic = complete_settings(request, stored)
    resolved = resolve_config(cfg, stored).values
    print(as_yaml(cfg, automatic))
    for line in [
        *_derived(cfg),
        *_example(request.data.trained[0], resolved, model, user_code.tools(resolved)),
        *_memory(resolved),
    ]:
        print(f"# {line}".rstrip())
    check_user_code(resolved, user_code, str(model))
    for line in user_code.reward_in_words(user_code.reward_sources(resolved), user_code.tools(resolved)):
        print(f"# {line}")
    check_responses(request, resolved, model)
    check_room(resolved)


def _derived(cfg: DictConfig) -> Iterator[str]:
    """The YAML keeps its references, so that they follow flags such as --lr when it is reused with `--config`."""
    yield "Values of the references above:"
    for key, value in leaves(OmegaConf.to_container(cfg, resolve=False)):
        if str(value).startswith("${") and isinstance(number := OmegaConf.select(cfg, key), (int, float)):
            yield f"  {key}: {number}"
    yield ""


def _example(path: str, cfg: DictConfig, model: Path, tools: EnvironmentPool | None) -> Iterator[str]:
    tokenizer, data = load_tokenizer(model), cfg.model.data
    dataset = build_dataset_generic(
        RLHFDataset, cfg.model, [path], data.data_impl, -1, data.seq_length, cfg.model.seed, tokenizer, "train"
    )
    dataset.count_over_long()
    acceptance = Acceptance.of(RSSettings.view(cfg.model.rs).accept)
    example = first_example(dataset, tokenizer, given_responses(cfg.model, dataset, tokenizer), acceptance)
    record = dataset.record(0)
    if tools is not None and not example.in_loss:
        tokens = prompt_ids(text_of_record({**record, "tools": list(tools.tools)}, tokenizer), tokenizer)
        example = example_of(Rollout(Prompt(torch.tensor(tokens)), NO_TOKENS, is_end=False), tokenizer)
    yield from (f"Read as: {line}" for line in data_in_words(cfg.model.data))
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
    return (f"  {mark} {visible(line)}" for line in text.removesuffix("\n").split("\n"))


def _memory(cfg: DictConfig) -> Iterator[str]:
    needed, num_tokens = memory_of_run(cfg.model, cfg), tokens_at_a_time(cfg)
    reserved = OmegaConf.select(cfg, RESERVED) if needed.on_gpu else None
    place = "GPU" if needed.on_gpu else "process"
    yield f"Memory estimate per {place}, for {num_parameters(cfg.model) / 1e6:,.0f} million parameters:"
    if plan := plan_in_words(cfg):
        yield f"  with {plan}"
    sizes = {
        "weights and gradients": needed.held,
        "optimizer state, on the host" if cfg.model.rs.training.stream_adam_states else "optimizer state": needed.state,
        **({"reference policy": needed.reference} if needed.reference else {}),
        f"activations of {num_tokens:,} tokens": num_tokens * needed.per_token,
        **({"CUDA graphs and sampling": needed.graphs, "NCCL buffers": needed.communication} if needed.on_gpu else {}),
        "peak in training, with overhead": needed.in_training(num_tokens, cfg.model.rs.training.stream_adam_states),
        **({"reward models and other processes": reserved * GIB} if reserved else {}),
        "available": memory_there(cfg),
        "one checkpoint on disk": needed.checkpoint,
    }
    yield from (f"  {name:36}{size / GIB:8.1f} GiB" for name, size in sizes.items())

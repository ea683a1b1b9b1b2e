"""`megatron-rs train --dry-run`: what a run would do. Loads no weights and writes no files."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.commands.config_file import as_yaml
from nemo_aligner.commands.train import check_responses, complete_settings
from nemo_aligner.commands.train_request import TrainRequest
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, text_of_record
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.run.command_line import exit_on_config_error
from nemo_aligner.run.config import resolve_config
from nemo_aligner.run.memory import GIB, RESERVED, memory_of_run, memory_there, num_parameters, tokens_at_a_time
from nemo_aligner.run.memory_plan import check_room, plan_in_words
from nemo_aligner.run.pretrained import is_archive
from nemo_aligner.run.pretrained_config import config_and_tokenizer, stored_config
from nemo_aligner.run.quiet_terminal import show_only_notes
from nemo_aligner.run.training import check_user_code
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.settings import leaves


@exit_on_config_error()
def dry_run(request: TrainRequest, user_code: UserCode) -> None:
    """Print the resolved settings as YAML for `--config`, and as comments a prompt and the memory estimate."""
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
    for line in [*_derived(cfg), *_prompt(request, resolved, model, user_code.tools(resolved)), *_memory(resolved)]:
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


def _prompt(request: TrainRequest, cfg: DictConfig, model: Path, tools: EnvironmentPool | None) -> Iterator[str]:
    kind = RolloutFile if cfg.model.data.data_impl == "rollouts" else PromptFile
    record, tokenizer = kind(request.data.trained[0], RecordForm.of(cfg.model.data))[0], load_tokenizer(model)
    text = text_of_record(record if tools is None else {**record, "tools": list(tools.tools)}, tokenizer)
    yield f"First prompt, as the model reads it ({len(prompt_ids(text, tokenizer))} tokens):"
    yield from (f"  | {line}" for line in text.splitlines())
    if "answer" in record:
        yield f"Reference answer: {record['answer']!r:.200}"
    yield ""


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

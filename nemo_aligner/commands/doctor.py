"""What this machine and environment can do."""

import importlib.metadata
import os
import platform
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from omegaconf import DictConfig

from nemo_aligner.commands.train_settings import for_machine, for_memory, take
from nemo_aligner.device import lacks_bf16, triton_problem
from nemo_aligner.layers.dispatch import linear_attention_problem
from nemo_aligner.optim.host_buffer import host_memory
from nemo_aligner.optim.settings import kind_of
from nemo_aligner.rewards.graders import sandbox
from nemo_aligner.run.combinations import APEX, has_package
from nemo_aligner.run.command_line import configuration, exit_on_config_error
from nemo_aligner.run.memory import GIB, memory_of_run, memory_there, num_parameters, on_host
from nemo_aligner.run.model_size import cache_sizes
from nemo_aligner.run.pretrained_config import stored_config

# Packages that may be missing, and what that costs.
OPTIONAL = {
    APEX: "Apex optimizers are unavailable; set model.optim.name to mcore_distributed_optim or adamw",
    "transformer_engine": "FP8 is unavailable; the built-in layers are used",
}


def report() -> Iterator[str]:
    """Lines of a name and what there is of it."""
    yield _line("Python", platform.python_version())
    for name in ("torch", "nemo-toolkit", "megatron-core", "transformers"):
        yield _line(name, importlib.metadata.version(name))
    yield _line("machine", f"{len(os.sched_getaffinity(0))} CPU cores, {host_memory() / GIB:.0f} GiB of memory")
    if torch.cuda.device_count() == 0:
        yield _line("GPU", "none: training runs on the CPU in float32, which suits small models only")
    for index in range(torch.cuda.device_count()):
        gpu = torch.cuda.get_device_properties(index)
        yield _line(f"GPU {index}", f"{gpu.name}, {gpu.total_memory / GIB:.0f} GiB")
    if lacks_bf16():
        yield _line("bf16", "not supported by this GPU: training uses float32, which needs more memory and time")
    slower = "on a GPU, plain PyTorch operations without CUDA graphs are used, which is much slower"
    yield _line("triton", "installed" if triton_problem() is None else f"{triton_problem()}: {slower}")
    problem, slower = linear_attention_problem(), "on a GPU, Qwen3.5 and Nemotron-H are slower"
    yield _line("fla-core", "installed" if problem is None else f"{problem}: {slower}")
    for name, cost in OPTIONAL.items():
        yield _line("apex" if name == APEX else name, "installed" if has_package(name) else f"missing: {cost}")
    lack = sandbox.missing()
    yield _line("sandbox", "works" if lack is None else f"unavailable, so the code grader cannot run: {lack}")


@exit_on_config_error()
def report_on_model(model: Path) -> list[str]:
    """What training the model takes on this machine, with the settings that `megatron-rs train` would choose."""
    config = stored_config(model)
    lines = [_line("model", f"{num_parameters(config) / 1e9:.2f} billion parameters")]
    lines.append(_line("rollouts", _rollout_caches(config)))
    for scheme, name in (("none", "full fine-tuning"), ("lora", "LoRA")):
        cfg = configuration("gpt_rs_actor", [f"model.peft.peft_scheme={scheme}"])
        take(chain(for_machine(config), for_memory(config, cfg)), cfg)
        needed, there = memory_of_run(config, cfg), memory_there(cfg)
        streams = cfg.trainer.accelerator == "gpu" and kind_of(cfg.model.optim.name).is_distributed
        num_tokens = (there - needed.in_training(0, streams)) // needed.per_token // 100 * 100
        found = f"fits, with sequences of up to {min(num_tokens, cfg.model.encoder_seq_length):,} tokens"
        if needed.at_least(streams) > there or num_tokens <= 0:
            least = max(needed.at_least(streams), needed.in_training(0, streams))
            found = f"does not fit: needs {least / GIB:.0f} GiB of memory, {there / GIB:.0f} GiB available"
        elif on_host(needed, cfg) > host_memory():
            found = f"does not fit: needs {on_host(needed, cfg) / GIB:.0f} GiB of host memory, "
            found += f"{host_memory() / GIB:.0f} GiB available"
        lines.append(_line(name, found))
        if scheme == "none":
            lines.append(_line("", f"a checkpoint takes {needed.checkpoint / GIB:.1f} GiB of disk space"))
    return lines


def _rollout_caches(config: DictConfig) -> str:
    of_token, of_sequence = cache_sizes(config)
    states = f"; recurrent state: {4 * of_sequence / 2**20:,.1f} MiB per sequence" if of_sequence else ""
    return f"KV cache: {2 * of_token / 2**10:,.1f} KiB per token in bf16{states}"


def _line(name: str, state: str) -> str:
    return f"{name:20}{state}"

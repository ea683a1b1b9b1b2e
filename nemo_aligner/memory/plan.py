"""Chooses the settings with which a model fits the machine, from its config alone. `memory.py` has the estimates.

`doctor`, `train`, `generate` and `evaluate` all plan here, before any weights are downloaded.
"""

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.configuration.combinations import EP, PP, TP
from nemo_aligner.errors import ConfigError
from nemo_aligner.log import log
from nemo_aligner.memory import estimates as memory
from nemo_aligner.memory.estimates import (
    GIB,
    RECOMPUTED,
    REST,
    longest_sequence,
    memory_of_run,
    memory_there,
    on_host,
    tokens_at_a_time,
)
from nemo_aligner.memory.model_size import cache_sizes, num_on_largest_rank, num_parameters
from nemo_aligner.optim.settings import kind_of

Settings = dict[str, Any]  # by their full keys

TARGETS, _RANK = "model.peft.lora_tuning.target_modules", "model.peft.lora_tuning.adapter_dim"
SCHEME, _OPTIMIZER = "model.peft.peft_scheme", "model.optim.name"
_OFFLOAD, _STREAM = "model.rs.offload_adam_states", "model.rs.training.stream_adam_states"
_PACK, _MCORE = "model.rs.training.max_tokens_per_pack", "mcore_distributed_optim"
_PACK_SIZES = {"gpu": (4096, 8192, 16384), "cpu": (512, 1024)}  # tokens
_SHARE_OF_WEIGHTS = 0.7  # of a GPU's memory, if possible; the rest is for the KV cache
_GPUS_PER_NODE = 8
_LARGER_JOBS = (2, 4, 8, 16, 32, 64, 128)  # numbers of GPUs that an error may suggest


def layouts(model: Mapping, per_node: int, num_nodes: int) -> list[tuple[int, int]]:
    """The tensor- and pipeline-parallel sizes that divide the model and the job, with the fewest GPUs and stages first.

    Tensor parallelism stays within a node.
    """
    sizes = [model.get(key) for key in ("num_attention_heads", "num_query_groups", "ffn_hidden_size")]
    sizes += [model.get(key) for key in ("expert_ffn_size", "shared_expert_size", "override_vocab_size")]
    sizes += [(model.get("recurrence") or {}).get("num_groups"), per_node]
    tensor = [size for size in range(1, per_node + 1) if all((each or 0) % size == 0 for each in sizes)]
    stages = [size for size in range(1, model["num_layers"] + 1) if model["num_layers"] % size == 0]
    found = [(tp, pp) for tp in tensor for pp in stages if per_node * num_nodes % (tp * pp) == 0]
    return sorted(found, key=lambda layout: (layout[0] * layout[1], layout[1]))


# ---- training


def plan_training(
    model: Mapping, cfg: DictConfig, is_given: Callable[[str], bool], host_bytes: float | None = None
) -> Settings | None:
    """The settings to change so that the run fits, by what costs the least time first; None if nothing fits.

    If no plan has room for the longest sequences, it is the one that comes closest; `check_room` warns of it.

    Args:
        model: its config, as archives have it.
        is_given: whether the user has set a key, which then stays as it is.
        host_bytes: the memory of a node; by default, that of this one.
    """
    closest: tuple[int, Settings] | None = None
    model, there, trial = _plain(model), memory_there(cfg), _sizing_part(cfg)
    too_large = set()  # layouts and targets whose weights alone do not fit, which spares trying the other settings
    for settings in _candidates(model, cfg, is_given):
        if (kind := repr([settings.get(key) for key in (TP, PP, EP, TARGETS, _OPTIMIZER)])) in too_large:
            continue
        with _temporarily(trial, settings):
            needed, streams = memory_of_run(model, trial), trial.model.rs.training.stream_adam_states
            if needed.held > there:
                too_large.add(kind)
            if needed.at_least(streams) > there or on_host(needed, trial) > (host_bytes or memory.host_memory()):
                continue
            peak = needed.in_training(tokens_at_a_time(trial), streams)
        if peak <= there or not needed.on_gpu:
            return settings
        if closest is None or peak < closest[0]:
            closest = peak, settings
    return None if closest is None else closest[1]


def plan_spare_memory(model: Mapping, cfg: DictConfig, earlier: DictConfig | None) -> Settings:
    """The settings that save time where training takes at most half of the memory: large packs, and no offloading.

    The other half is left to the KV cache. With short packs, a GPU waits for kernel launches, and a CPU reads the
    weights and adds up their gradients for a few tokens at a time.

    Args:
        earlier: the settings of the run that is resumed. One that began without these goes on without them.
    """
    rs, on_gpu = cfg.model.rs, cfg.trainer.accelerator == "gpu"
    had_none = earlier is not None and (
        earlier.model.rs.offload_adam_states if on_gpu else OmegaConf.select(earlier, _PACK) is None
    )
    if had_none or rs.training.stream_adam_states:
        return {}
    needed, least = memory_of_run(model, cfg), tokens_at_a_time(cfg)
    sizes = (least, *_PACK_SIZES["gpu" if on_gpu else "cpu"])
    fitting = [size for size in sizes if 2 * needed.in_training(size, False) <= memory_there(cfg)]
    if least not in fitting:
        return {}
    settings: Settings = {_OFFLOAD: False} if on_gpu else {}
    can_resize = cfg.model.pipeline_model_parallel_size == 1 and rs.loss_normalization == "global_batch"
    # Unset, the size follows the real length of the rows, which may be far below `least`.
    if can_resize and rs.training.packing and (max(fitting) > least or not on_gpu):
        settings[_PACK] = max(fitting)
    return settings


def _candidates(model: Mapping, cfg: DictConfig, is_given: Callable[[str], bool]) -> Iterator[Settings]:
    if cfg.trainer.accelerator != "gpu":
        yield {}
        return
    has_lora = OmegaConf.select(cfg, SCHEME) == "lora"
    targets: list[Settings] = [{}]
    if has_lora and model.get("num_moe_experts") and OmegaConf.select(cfg, "model.peft.restore_from_path") is None:
        targets.append({TARGETS: ["attention"]})  # adapters on every expert may outweigh the KV cache
    states: list[Settings] = [{}]
    if not has_lora:
        states.append({_OFFLOAD: False, _STREAM: False})  # for a host without room for the state
        if "bf16" in str(cfg.trainer.precision) and cfg.model.rs.offload_adam_states:
            # Apex's optimizer needs all of its state on the GPU to start and to save.
            states += [{_STREAM: True, _OPTIMIZER: _MCORE}]
            states += [{_STREAM: True}] if kind_of(cfg.model.optim.name).is_distributed else []
    recomputed = [{}] if "activations_checkpoint_granularity" in cfg.model else [{}, RECOMPUTED]
    rs, pack = cfg.model.rs, longest_sequence(cfg)
    can_resize = rs.training.get("packing") and rs.get("loss_normalization") == "global_batch"
    if can_resize and pack < tokens_at_a_time(cfg):
        recomputed.append({**recomputed[-1], _PACK: pack})
    now = functools.cache(functools.partial(_value, cfg))
    for parts in itertools.product(_splits(model, cfg, has_lora), targets, recomputed, states):
        wanted = {key: value for part in parts for key, value in part.items()}
        changed = {key: value for key, value in wanted.items() if now(key) != value}
        is_untested = EP in wanted and wanted.get(_STREAM)
        is_invalid = wanted.get(_PACK, now(_PACK)) and wanted.get(PP, now(PP)) > 1
        if not (is_untested or is_invalid or any(map(is_given, changed))):
            yield changed


def _splits(model: Mapping, cfg: DictConfig, has_lora: bool) -> Iterator[Settings]:
    """The current layout first, since the user may have given one that is not among `layouts`."""
    yield {}
    trainer, rank = cfg.trainer, OmegaConf.select(cfg, _RANK) if has_lora else 0
    for tp, pp in layouts(model, trainer.devices, trainer.num_nodes):
        if (rank or 0) % tp:
            continue
        yield {TP: tp, PP: pp}
        if model.get("num_moe_experts") and not has_lora and tp == 1:  # with TP it would need sequence parallelism
            num_replicas = trainer.devices * trainer.num_nodes // pp
            sizes = (size for size in range(2, num_replicas + 1) if num_replicas % size == 0)
            yield from (
                {TP: 1, PP: pp, EP: ep, _OPTIMIZER: _MCORE} for ep in sizes if model["num_moe_experts"] % ep == 0
            )


def _value(cfg: DictConfig, key: str) -> Any:
    value = OmegaConf.select(cfg, key)
    return value or 1 if key in (TP, PP, EP) else _plain(value)


def _plain(value: Any) -> Any:
    """Without OmegaConf, whose lookups would take most of the time."""
    return OmegaConf.to_container(value) if OmegaConf.is_config(value) else value


def _sizing_part(cfg: DictConfig) -> DictConfig:
    """A writable copy of the few keys that the estimates read."""
    part = OmegaConf.create()
    for key in memory.SIZING_KEYS:
        if (value := OmegaConf.select(cfg, key, default=...)) is not ...:
            plain = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
            OmegaConf.update(part, key, plain)
    return part


@contextlib.contextmanager
def _temporarily(cfg: DictConfig, settings: Settings) -> Iterator[None]:
    """Keys that were missing are None afterwards."""
    earlier = {key: _plain(OmegaConf.select(cfg, key)) for key in settings}
    for key, value in settings.items():
        OmegaConf.update(cfg, key, value, merge=False)
    try:
        yield
    finally:
        for key, value in earlier.items():
            OmegaConf.update(cfg, key, value, merge=False)


def training_problem(model: Mapping, cfg: DictConfig) -> str | None:
    """Why the run cannot start with these settings, and the smallest change that would help; None if it can."""
    needed, there = memory_of_run(model, cfg), memory_there(cfg)
    if (least := needed.at_least(cfg.model.rs.training.stream_adam_states)) > there:
        if (of_any_plan := _least_of_any_plan(model, cfg)) > there:  # otherwise the advice names that plan
            least = int(min(least, of_any_plan))
        each, place = ("per GPU ", "a GPU") if needed.on_gpu else ("", "this machine")
        problem = (
            f"a model of {num_parameters(model) / 1e9:.1f} billion parameters takes {math.ceil(least / GIB)} GiB of "
            f"memory {each}in training{' with --kl-penalty' if needed.reference else ''}, and {place} has "
            f"{there / GIB:.0f}{_beside_others(cfg)}"
        )
    elif on_host(needed, cfg) > memory.host_memory():
        what = "the optimizer's state with the reference policy" if needed.reference else "the optimizer's state"
        problem = (
            f"{what} takes {on_host(needed, cfg) / GIB:.0f} GiB of host memory while it is off the GPU, and this "
            f"machine has {memory.host_memory() / GIB:.0f}"
        )
    else:
        return None
    return f"{problem}; {_smallest_change(_plain(model), _sizing_part(cfg))}"


def _least_of_any_plan(model: Mapping, cfg: DictConfig) -> float:
    """Bytes on each GPU with all savings that `plan_training` may switch on, and for which the host has room."""
    model, trial, least = _plain(model), _sizing_part(cfg), math.inf
    for settings in _candidates(model, cfg, lambda key: False):
        with _temporarily(trial, settings):
            needed = memory_of_run(model, trial)
            if on_host(needed, trial) <= memory.host_memory():
                least = min(least, needed.at_least(trial.model.rs.training.stream_adam_states))
    return least


def _beside_others(cfg: DictConfig) -> str:
    reserved = OmegaConf.select(cfg, memory.RESERVED) if cfg.trainer.accelerator == "gpu" else None
    return f" beside the {reserved:.0f} of reward models and other processes ({memory.RESERVED})" if reserved else ""


def _smallest_change(model: Mapping, cfg: DictConfig) -> str:
    """Other settings on this machine, else LoRA on it, or other hardware with GPUs of its kind."""

    def plan(settings: Settings, host_bytes: float | None = None) -> Settings | None:
        with _temporarily(cfg, settings):
            return plan_training(model, cfg, lambda key: False, host_bytes)

    def other_hardware(start: Settings) -> str | None:
        for job in (start | _job(count) for count in (now, *_LARGER_JOBS) if count >= now):
            if plan(job) is not None:
                return f"use {job['trainer.devices'] * job['trainer.num_nodes']} such GPUs"
            if (settings := plan(job, math.inf)) is not None:
                with _temporarily(cfg, job | settings):
                    host = f"{on_host(memory_of_run(model, cfg), cfg) / GIB:.0f} GiB of host memory per node"
                return f"use {job['trainer.devices'] * job['trainer.num_nodes']} such GPUs and {host}"
        return None

    if (settings := plan({})) is not None:
        return f"set {_as_typed(settings)}"
    on_gpu, now = cfg.trainer.accelerator == "gpu", cfg.trainer.devices * cfg.trainer.num_nodes
    for count in range(cfg.trainer.devices - 1, 1, -1) if on_gpu and cfg.trainer.num_nodes == 1 else ():
        if plan(_job(count)) is not None:
            return f"the model cannot be split evenly over {now} GPUs, but fits with --devices {count}"
    lora = {SCHEME: "lora", TARGETS: ["all"], _RANK: OmegaConf.select(cfg, _RANK) or 32, _STREAM: False}
    ways = [other_hardware({}) if on_gpu else None]
    if OmegaConf.select(cfg, SCHEME) != "lora":
        if plan(lora) is not None:
            ways.insert(0, f"train adapters with --lora ({SCHEME}=lora)")
        elif on_gpu and (way := other_hardware(lora)):
            ways.insert(0, f"{way} with --lora")
    larger = "GPUs" if on_gpu else "a machine"
    return ", or ".join(filter(None, ways)) or f"use a smaller model, or {larger} with more memory"


def _job(num_gpus: int) -> Settings:
    per_node = min(num_gpus, _GPUS_PER_NODE)
    return {"trainer.devices": per_node, "trainer.num_nodes": num_gpus // per_node, TP: 1, PP: 1, EP: 1}


def _as_typed(settings: Settings) -> str:
    """Hydra needs ++ for keys that the default config does not have."""
    typed = (f"{'++' * (key in (*RECOMPUTED, EP))}{key}={value}" for key, value in settings.items())
    return " ".join(typed).replace("'", "")


def check_room(cfg: DictConfig) -> None:
    """Refuse a run that cannot fit, and warn of one that may not; `cfg.model` includes the archive's config.

    Raises:
        ConfigError: one line with what is needed, what there is, and the change that helps.
    """
    if (problem := training_problem(cfg.model, cfg)) is not None:
        raise ConfigError(problem)
    needed, there, num_tokens = memory_of_run(cfg.model, cfg), memory_there(cfg), tokens_at_a_time(cfg)
    peak = needed.in_training(num_tokens, cfg.model.rs.training.stream_adam_states)
    if needed.on_gpu and peak > there:
        settings = plan_training(cfg.model, cfg, lambda key: False)
        fix = _as_typed(settings or {}) or "a lower model.micro_batch_size or model.rs.length_params.max_length"
        log.warning(
            f"training on {num_tokens} tokens at a time may take {peak / GIB:.0f} GiB, and a GPU has "
            f"{there / GIB:.0f}{_beside_others(cfg)}; if it does, set {fix}"
        )
    memory.check_disk(cfg, needed)


def plan_in_words(cfg: DictConfig) -> str:
    """What a run does to save memory; empty if it does nothing."""
    parts = [f"{name}={size}" for name, key in (("TP", TP), ("PP", PP), ("EP", EP)) if (size := _value(cfg, key)) != 1]
    if OmegaConf.select(cfg, SCHEME) == "lora" and OmegaConf.select(cfg, TARGETS) == ["attention"]:
        parts.append("LoRA on attention only")
    if cfg.model.rs.training.stream_adam_states:
        parts.append("streamed optimizer state")
    if cfg.model.get("activations_checkpoint_granularity") == "full":
        parts.append("activation checkpointing")
    return ", ".join(parts)


# ---- sampling


def plan_sampling(
    model: Mapping, possible: list[tuple[int, int]], weight_bytes: int, there: int, num_tokens: int
) -> tuple[int, int] | None:
    """The first of the `possible` layouts that leaves much room for the KV cache, else the one that leaves the most.

    Args:
        weight_bytes: of one number in the model's dtype.
        there: bytes of a GPU.
        num_tokens: of one sequence, which has to fit at least.

    Returns:
        None if not even one sequence fits.
    """
    weights = {layout: weight_bytes * num_on_largest_rank(model, *layout) for layout in possible}
    per_token, of_state = cache_sizes(model)
    fitting = [
        (tp, pp)
        for tp, pp in possible
        if weights[tp, pp]
        + REST
        + memory.communication_bytes(tp * pp, tp, pp)
        + (weight_bytes * per_token * num_tokens + 4 * of_state) // (tp * pp)
        <= there
    ]
    roomy = (layout for layout in fitting if weights[layout] <= _SHARE_OF_WEIGHTS * there)
    return next(roomy, min(fitting, key=weights.__getitem__, default=None))


def gpus_for_sampling(model: Mapping, weight_bytes: int, there: int, num_tokens: int) -> int | None:
    """The fewest GPUs of this size on which the model can sample; None if no usual job has enough."""
    for count in sorted({*range(1, _GPUS_PER_NODE), *_LARGER_JOBS}):
        per_node = min(count, _GPUS_PER_NODE)
        if plan_sampling(model, layouts(model, per_node, count // per_node), weight_bytes, there, num_tokens):
            return count
    return None

"""The settings of `megatron-rs train` that are not given: as suits the machine, the model and the data."""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

import numpy as np
import torch
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.progress import data_position
from nemo_aligner.commands.train_request import SAMPLES_PER_KEPT, Data
from nemo_aligner.configuration.combinations import APEX, has_package
from nemo_aligner.data.nlp.data_files import count_split_prompts
from nemo_aligner.data.nlp.held_out import digests_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.device import lacks_bf16
from nemo_aligner.errors import ConfigError
from nemo_aligner.launch.launcher import started_layout
from nemo_aligner.log import log
from nemo_aligner.memory.estimates import GIB, LONGEST_PROMPT, RESERVED
from nemo_aligner.memory.inputs import longest_prompt, longest_with_answer, reserved_bytes
from nemo_aligner.memory.plan import plan_training
from nemo_aligner.models.nlp.gpt.lora_settings import stored_lora_settings
from nemo_aligner.report.scores import TARGET_ERROR
from nemo_aligner.rewards.function_workers import default_num_workers
from nemo_aligner.rewards.names import built_in_threshold, is_judge, is_majority_vote
from nemo_aligner.rewards.sources import function_sections, reward_sources
from nemo_aligner.run.policy import IN_FLOAT32, ON_A_CPU, context_of
from nemo_aligner.settings import check_multiple

_PER_STEP_AND_REPLICA = {"cpu": 16, "gpu": 64}  # prompts
_PER_PROMPT = 8  # responses
_STEPS = 20
_MOST_UPDATES = 4  # per step; a wider sampling phase keeps a GPU full for longer
_FEWEST_STEPS_PER_EPOCH = 10  # with several updates, so that the default steps do not repeat a small dataset more
_STEPS_OF_A_BUDGET = 1_000_000  # more than fit in any time budget
_USUAL_HELD_OUT = 128
_VALIDATION_SHARE = 0.1  # of the sampled responses
_MOST_AT_A_TIME = 8  # prompts whose responses are scored together

Choices = Iterable[tuple[str, object]]  # keys of the configuration with their values


def choices(stored: DictConfig, data: Data, cfg: DictConfig, given: Sequence[str]) -> Choices:
    """For a model with the config `stored`. Each depends on those before it, which `cfg` has to have by then.

    Args:
        given: keys that the user has set, in `cfg`.
    """
    yield from for_hardware(stored, cfg, given, data)
    yield "model.optim.lr", _learning_rate(stored, cfg)
    if data.validation:
        _warn_of_trained_prompts(data, cfg)
    if cfg.model.data.data_impl == "rollouts":
        yield from _for_responses(data, cfg)
    else:
        yield from _for_reward(cfg.model.rs, given)
        yield from _for_prompts(data, cfg, given)


def is_given(key: str, given: Sequence[str]) -> bool:
    """Itself, or a section that it is in."""
    return any(f"{key}.".startswith(f"{section}.") for section in given)


def take(chosen: Choices, cfg: DictConfig, given: Sequence[str] = ()) -> dict[str, object]:
    """Set those that are not `given`, each before the next is chosen. Returns the values that were set."""
    taken = {}
    for key, value in chosen:
        if not is_given(key, given):
            OmegaConf.update(cfg, key, value, force_add=True)
            taken[key] = value
    return taken


def _warn_of_trained_prompts(data: Data, cfg: DictConfig) -> None:
    """A score on prompts that are trained on says little of others."""
    form, kind = RecordForm.of(cfg.model.data), RolloutFile if cfg.model.data.data_impl == "rollouts" else PromptFile
    files = [kind(path, form) for path in data.trained], [PromptFile(path, form) for path in data.validation]
    trained, measured = (np.concatenate([digests_of(file, 0, form.system_prompt) for file in of]) for of in files)
    count = int(np.isin(measured, trained).sum())
    if count:
        log.warning(
            f"{count} of the {len(measured)} validation prompts are also in the training set, which inflates "
            "the score; remove them from one of the files"
        )


def for_hardware(stored: DictConfig, cfg: DictConfig, given: Sequence[str], data: Data | None = None) -> Choices:
    """Those of the `choices` that decide whether the run fits; without `data`, for no reward and usual prompts."""
    yield from for_machine(stored)
    yield from _for_lora(cfg.model.peft)
    if cfg.trainer.accelerator == "gpu":
        sources = () if data is None else reward_sources(cfg).values()
        yield RESERVED, round(reserved_bytes(sources, cfg.trainer.num_nodes) / GIB, 1)
        if data is not None and not is_given(LONGEST_PROMPT, given):
            yield LONGEST_PROMPT, _longest_prompt(data, cfg)
    yield from (plan_training(stored, cfg, lambda key: is_given(key, given)) or {}).items()


def _longest_prompt(data: Data, cfg: DictConfig) -> int | None:
    """A reference answer counts as far as it is longer than a sampled response."""
    model, form = cfg.pretrained_checkpoint.restore_from_path, RecordForm.of(cfg.model.data)
    limit, max_length = cfg.model.data.seq_length, cfg.model.rs.length_params.max_length
    if cfg.model.data.data_impl == "rollouts":
        return longest_prompt([RolloutFile(path, form) for path in data.trained], model, limit)
    files = [PromptFile(path, form) for path in data.trained]
    longest = longest_prompt(files, model, limit - max_length)
    if data.sft_epochs and (answered := longest_with_answer(files, model, limit)):
        return max(longest or 1, answered - max_length)
    return longest


def for_machine(stored: DictConfig) -> Choices:
    """For a model with the config `stored`."""
    num_gpus = torch.cuda.device_count()
    if num_gpus == 0:
        yield from ON_A_CPU.items()
    else:
        yield "model.rs.generation.max_rows_in_flight", None
    if lacks_bf16():
        yield from IN_FLOAT32.items()
    num_nodes, per_node = started_layout() or (1, 1)
    yield "trainer.num_nodes", num_nodes
    yield "trainer.devices", per_node if per_node > 1 else max(1, num_gpus)
    yield "model.optim.name", _optimizer(num_gpus)
    context = context_of(stored)
    yield from context.items()
    yield "model.rs.length_params.max_length", min(256, context["model.encoder_seq_length"] // 2)


def _for_lora(peft: DictConfig) -> Choices:
    """Restored adapters keep their targets, rank and scale."""
    if peft.peft_scheme == "lora" and torch.cuda.device_count() > 0:
        yield "model.optim.name", "mcore_distributed_optim"  # Apex's does not train adapters
    if peft.peft_scheme == "lora" and peft.restore_from_path is None:
        yield "model.peft.lora_tuning.target_modules", ["all"]
    elif peft.peft_scheme == "lora":
        stored = stored_lora_settings(peft.restore_from_path)
        yield from ((f"model.peft.lora_tuning.{name}", getattr(stored, name)) for name in stored.shapes)


def _for_prompts(data: Data, cfg: DictConfig, given: Sequence[str]) -> Choices:
    is_split = cfg.model.data.held_out is not None or cfg.model.data.splits_string is not None
    if data.validation:
        if is_split:
            raise ConfigError(
                "--validation is the whole validation set; leave out model.data.held_out and splits_string"
            )
        yield "model.data.data_prefix", _by_split(data.trained, data.validation)
    else:
        yield "model.data.data_prefix", [*data.trained]
        if not is_split:
            yield "model.data.held_out", _num_held_out(data.trained, cfg)
    num_trained, num_held_out = count_split_prompts(cfg.model.data, cfg.model.seed)
    yield from _for_validation(num_held_out, cfg)
    yield "model.rs.num_rollouts_per_prompt", max(_PER_PROMPT, cfg.model.rs.top_n_rollouts)
    if is_majority_vote(cfg.model.rs.reward.target):  # a single response has no majority
        yield "model.rs.num_val_rollouts_per_prompt", cfg.model.rs.num_rollouts_per_prompt
    if cfg.model.rs.selection.method != "raft":
        yield "model.rs.top_n_rollouts", min(_PER_PROMPT, cfg.model.rs.num_rollouts_per_prompt)
    yield from _for_steps(num_trained, cfg, data.updates or _num_updates(num_trained, cfg, given))
    yield "model.rs.sft_steps", data.sft_epochs * (num_trained // cfg.model.rs.num_rollout_samples)
    yield "trainer.rs.max_steps", _STEPS if cfg.trainer.rs.max_minutes is None else _STEPS_OF_A_BUDGET


def for_epochs(cfg: DictConfig, state: Mapping) -> Choices:
    """Enough epochs for `trainer.rs.max_steps`, after those of the checkpoint with this `state` (empty: a new run)."""
    rs, max_steps = cfg.model.rs, cfg.trainer.rs.max_steps
    num_trained, _ = count_split_prompts(cfg.model.data, cfg.model.seed)
    steps_per_epoch = max(1, num_trained // rs.num_rollout_samples)
    position = data_position(state, num_trained, rs.num_rollout_samples)[0] if state else 0
    num_steps = position // rs.num_rollout_samples + rs.sft_steps + max(1, max_steps) - state.get("step", 0)
    yield "trainer.rs.max_epochs", max(1, -(-num_steps // steps_per_epoch))


def _by_split(trained: Sequence[str], validation: Sequence[str]) -> dict[str, list[str]]:
    return {"train": [*trained], "validation": [*validation], "test": [*trained]}


def _for_validation(num_prompts: int, cfg: DictConfig) -> Choices:
    """All of them, in batches that are alike where that is possible without tiny ones."""
    num_replicas = _num_replicas(cfg)
    per_replica = -(-num_prompts // num_replicas)
    size = max(size for size in range(1, _MOST_AT_A_TIME + 1) if per_replica % size == 0)
    if 2 * size < min(_MOST_AT_A_TIME, per_replica):
        size = _MOST_AT_A_TIME
    yield "model.rs.val_rollout_micro_batch_size", size
    yield "trainer.rs.best_can_resume", False  # the last checkpoint is there for that
    yield "model.rs.num_val_samples", -(-per_replica // size) * size * num_replicas


def _affordable_validation(cfg: DictConfig) -> int:
    """Prompts for a standard error of one point at any pass rate, or as many as take a tenth of the sampling.

    It does not depend on the length of the run, which keeps its validation set when it is extended.
    """
    rs = cfg.model.rs
    per_step = _PER_STEP_AND_REPLICA[cfg.trainer.accelerator] * _num_replicas(cfg) * _PER_PROMPT
    per_prompt = _PER_PROMPT if is_majority_vote(rs.reward.target) else rs.num_val_rollouts_per_prompt
    affordable = int(_VALIDATION_SHARE * per_step * cfg.trainer.rs.val_check_interval) // per_prompt
    return max(_USUAL_HELD_OUT, min(affordable, round((0.5 / TARGET_ERROR) ** 2)))


def _num_held_out(paths: Sequence[str], cfg: DictConfig) -> int:
    form, num_replicas = RecordForm.of(cfg.model.data), _num_replicas(cfg)
    files = [PromptFile(path, form) for path in paths]
    digests = (digests_of(file, cfg.model.seed, form.system_prompt).tolist() for file in files)
    num_prompts, num_different = sum(map(len, files)), len(set(chain(*digests)))
    number = _multiple(min(_affordable_validation(cfg), num_different // 5), num_replicas)
    if number == 0:
        equal = f", of {num_prompts}," if num_different < num_prompts else ""
        raise ConfigError(
            f"{', '.join(paths)}: {num_different} different prompts{equal} are too few, as a fifth of them is held "
            f"out; {5 * num_replicas} are enough. model.data.splits_string=80,20,0 holds out lines, whatever is in them"
        )
    return number


def _for_responses(data: Data, cfg: DictConfig) -> Choices:
    yield "model.data.data_prefix", _by_split(data.trained, data.validation or data.trained)
    if data.validation:
        yield "model.data.validation_impl", "jsonl"
        yield from _for_validation(count_split_prompts(cfg.model.data, cfg.model.seed)[1], cfg)
    else:
        yield "trainer.rs.val_check_interval", 0
        yield "exp_manager.checkpoint_callback_params.save_top_k", 0  # without validations none is the best
    prompts = list(chain(*(RolloutFile(path, RecordForm.of(cfg.model.data)) for path in data.trained)))
    most = max(len(prompt["rollouts"]) for prompt in prompts)
    yield "model.rs.num_rollouts_per_prompt", max(most, cfg.model.rs.top_n_rollouts)
    yield from _for_steps(len(prompts), cfg, data.updates or 1)
    if most > 1 and len(prompts) < cfg.model.rs.num_rollout_samples:
        raise ConfigError(
            f"{', '.join(data.trained)}: lines with the same prompt form a group, and the {len(prompts)} groups are "
            f"fewer than model.rs.num_rollout_samples={cfg.model.rs.num_rollout_samples}; lower it. --keep {most} "
            "trains on all responses of a group"
        )


def _prompts_per_update(cfg: DictConfig) -> int:
    """Of a large dataset. A small sampling budget gets more prompts, so that an update has as many responses."""
    budget = min(_PER_PROMPT, cfg.model.rs.max_rollouts_per_prompt or _PER_PROMPT)
    return _PER_STEP_AND_REPLICA[cfg.trainer.accelerator] * _num_replicas(cfg) * (_PER_PROMPT // budget)


def _num_updates(num_prompts: int, cfg: DictConfig, given: Sequence[str]) -> int:
    """Several only where that was measured: for single-turn adaptive sampling on GPUs, with the default batches."""
    rs = cfg.model.rs
    has_sizes = is_given("model.rs.num_rollout_samples", given) or is_given("model.global_batch_size", given)
    has_tools = rs.environment.target or rs.environment.tools
    has_small_budget = (rs.max_rollouts_per_prompt or math.inf) <= _PER_PROMPT
    if cfg.trainer.accelerator != "gpu" or not has_small_budget or has_sizes or has_tools:
        return 1
    return max(1, min(_MOST_UPDATES, num_prompts // (_FEWEST_STEPS_PER_EPOCH * _prompts_per_update(cfg))))


def _for_steps(num_prompts: int, cfg: DictConfig, updates: int) -> Choices:
    unit = _num_replicas(cfg) * updates
    if updates > 1 and num_prompts < unit:
        raise ConfigError(f"--updates {updates} needs {unit} training prompts, but there are {num_prompts}; lower it")
    num_steps = -(-num_prompts // (_prompts_per_update(cfg) * updates))
    yield "model.rs.num_rollout_samples", max(1, num_prompts // num_steps // unit) * unit
    yield from _for_batches(cfg, updates)


def _for_batches(cfg: DictConfig, updates: int) -> Choices:
    """Raises ConfigError if the updates cannot have equal shares of a step."""
    rs, num_replicas = cfg.model.rs, _num_replicas(cfg)
    check_multiple({"model.rs.num_rollout_samples": rs.num_rollout_samples}, {"data-parallel replicas": num_replicas})
    num_kept = rs.num_rollout_samples * rs.top_n_rollouts
    if updates > 1 and num_kept % (updates * num_replicas):
        on_replicas = f" on {num_replicas} replicas" if num_replicas > 1 else ""
        raise ConfigError(
            f"--updates {updates}{on_replicas} cannot divide a step of {rs.num_rollout_samples} prompts evenly; "
            f"give a --batch-size that is a multiple of {updates * num_replicas}"
        )
    yield "model.rs.rollout_micro_batch_size", math.gcd(rs.num_rollout_samples // num_replicas, 8)
    yield "model.global_batch_size", num_kept // updates


def refitted_batches(cfg: DictConfig, updates: int | None = None) -> Choices:
    """For a resumed run: those sizes of its checkpoint that do not fit its steps as they are now, or `updates`."""
    rs = cfg.model.rs
    wholes = rs.num_rollout_samples // _num_replicas(cfg), rs.num_rollout_samples * rs.top_n_rollouts
    for (key, size), whole in zip(_for_batches(cfg, updates or 1), wholes, strict=True):
        if whole % OmegaConf.select(cfg, key) or (updates and key == "model.global_batch_size"):
            yield key, size


def _for_reward(rs: DictConfig, given: Sequence[str]) -> Choices:
    if not is_given("model.rs.reward.num_workers", given):  # --reward-workers sets it, and applies to every reward
        for key, reward in function_sections(rs).items():
            if reward.target and (count := default_num_workers(reward.target, has_local_model=True)) > 1:
                yield f"{key}.num_workers", count
    if any(is_judge(reward.target) for reward in function_sections(rs).values()):
        yield "model.rs.generation.speculative_samples", False
    if rs.reward.weight == 1 and (threshold := built_in_threshold(rs.reward.target)) is not None:
        yield "model.rs.accept.at_least", threshold
        wants_else = rs.accept.at_least is None or rs.selection.at_random or rs.selection.skip_always_solved
        wants_else |= (
            rs.selection.method != "raft" or bool(rs.selection.kl_penalty) or is_majority_vote(rs.reward.target)
        )
        can = rs.generation.backend == "engine" and not rs.sampling_params.use_greedy
        if can and not wants_else and "model.rs.num_rollouts_per_prompt" not in given:
            yield "model.rs.max_rollouts_per_prompt", SAMPLES_PER_KEPT * rs.top_n_rollouts


def _num_replicas(cfg: DictConfig) -> int:
    ranks = cfg.model.tensor_model_parallel_size * cfg.model.pipeline_model_parallel_size
    return max(1, cfg.trainer.devices * cfg.trainer.num_nodes // ranks)


def _multiple(number: int, of: int) -> int:
    return number - number % of


def _optimizer(num_gpus: int) -> str:
    if num_gpus == 0:
        return "adamw"
    return "distributed_fused_adam" if has_package(APEX) else "mcore_distributed_optim"


def fit_learning_rate(cfg: DictConfig, stored: Mapping | None) -> None:
    """Have the rate, which is not given, follow the square root of the number of prompts in an optimizer step.

    It was chosen for the steps of a large data set or, when a run resumes, for those that its checkpoint has `stored`.
    """
    before = _prompts_per_update(cfg)
    if stored is not None:
        before = stored["model.global_batch_size"] / stored["model.rs.top_n_rollouts"]
    now = cfg.model.global_batch_size / cfg.model.rs.top_n_rollouts
    if now != before:
        cfg.model.optim.lr = float(f"{cfg.model.optim.lr * math.sqrt(now / before):.0e}")


def _learning_rate(stored: DictConfig, cfg: DictConfig) -> float:
    """Smaller models and new adapters need larger steps. Training on a model's own samples is unstable at 5e-5."""
    hidden_size, num_mlps = stored.hidden_size, stored.get("num_moe_experts") or 1
    num_parameters = stored.num_layers * hidden_size * (4 * hidden_size + 3 * stored.ffn_hidden_size * num_mlps)
    of_small = 5e-5 if cfg.model.data.data_impl == "rollouts" else 2e-5
    rate = of_small if num_parameters < 5e8 else 1e-5 if num_parameters < 4e9 else 2e-6
    has_new_adapters = cfg.model.peft.peft_scheme == "lora" and cfg.model.peft.restore_from_path is None
    return float(f"{10 * rate:.0e}") if has_new_adapters else rate

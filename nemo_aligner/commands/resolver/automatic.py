"""Chooses the settings of `megatron-rs train` that the user has not given, to suit the machine, model and data.

The functions yield choices, and may read the draft again after each one. By then, the choice has been applied, unless
a value of a higher origin outranks it.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

import torch
from omegaconf import DictConfig

from nemo_aligner.algorithms.progress import count_epoch_steps, data_position
from nemo_aligner.commands.resolver import classification
from nemo_aligner.commands.resolver.precision import for_precision
from nemo_aligner.commands.resolver.train_request import SAMPLES_PER_KEPT, Data
from nemo_aligner.common.device import lacks_bf16
from nemo_aligner.common.settings import check_multiple, value_at
from nemo_aligner.configuration.combinations import has_package
from nemo_aligner.configuration.continuing import AS_BEFORE
from nemo_aligner.configuration.draft import Choice, Draft, Origin
from nemo_aligner.configuration.flags import (
    BUDGET,
    MAX_EPOCHS,
    MAX_STEPS,
    RETRY_ROUNDS,
    SFT_BATCH_SIZE,
    SFT_STEPS,
    SKIP_UNSOLVED,
    TRAINING_LENGTH,
)
from nemo_aligner.configuration.shared_choices import for_sft
from nemo_aligner.data.chat.response_format import SCHEMA_ERROR
from nemo_aligner.data.nlp.data_files import count_split_prompts
from nemo_aligner.data.nlp.held_out import digests_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import RolloutFile, has_rewards
from nemo_aligner.distributed.launch.launcher import started_layout
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.lora_settings import stored_lora_settings
from nemo_aligner.models.settings import has_adapters
from nemo_aligner.monitoring.report.scores import TARGET_ERROR
from nemo_aligner.optim.settings import APEX
from nemo_aligner.rewards.functions.instances import default_num_workers
from nemo_aligner.rewards.names import built_in_threshold, calls_a_model, is_judge, is_majority_vote, may_be_paid_for
from nemo_aligner.rewards.sources import function_sections, reward_sources
from nemo_aligner.run.loading.options import ModelOptions
from nemo_aligner.run.machine import IN_FLOAT32, ON_A_CPU
from nemo_aligner.run.memory.estimates import GIB
from nemo_aligner.run.memory.inputs import longest_prompt, longest_with_answer, reserved_bytes
from nemo_aligner.run.memory.packs import plan_spare_memory, plan_with_packs
from nemo_aligner.run.memory.sizing import LONGEST_PROMPT, OPTIMIZER, RESERVED, TARGETS, Sizing
from nemo_aligner.run.policy import context_of
from nemo_aligner.sampling.failure import SELECTED_WITH, has_failures, passing_threshold

_PER_STEP_AND_REPLICA = {"cpu": 16, "gpu": 64}  # prompts
_PER_PROMPT = 8  # responses
_WITH_RETRIES = 32  # responses per prompt; with adaptive sampling, per kept response
_STEPS = 20
_MOST_IDLE_STEPS = 5
_MOST_UPDATES = 4  # per step; a wider sampling phase keeps a GPU full for longer
_FEWEST_STEPS_PER_EPOCH = 10  # with several updates, so that the default steps do not repeat a small dataset more
STEPS_OF_A_BUDGET = 1_000_000  # more than fit in any time budget
USUAL_HELD_OUT = 128
_VALIDATION_SHARE = 0.1  # of the sampled responses
_MOST_AT_A_TIME = 8  # prompts whose responses are scored together
_BY_LOSS = {
    "monitor": "val_loss",
    "mode": "min",
    "filename": "megatron_gpt-{step}-{consumed_samples}-{rs_optimization_step}-{epoch}-{val_loss:.6f}",
}
_PROMPTS, _ROWS = "model.rs.num_rollout_samples", "model.global_batch_size"
_SAMPLES, _FILES = "model.rs.num_rollouts_per_prompt", "model.data.data_prefix"


def choices(stored: DictConfig, data: Data, draft: Draft, earlier: DictConfig | None = None) -> Iterator[Choice]:
    """Yield values for the settings that the user need not give: hardware, reward and dataset.

    Args:
        stored: the config of the model to train.
        earlier: the saved settings of the run that is resumed; None for a new run.
    """
    if _has_responses(draft):
        yield from for_sft(draft, [*data.trained])  # the memory plan depends on it
    yield from for_hardware(stored, draft, data, earlier)
    if data.validation and (earlier is None or earlier.model.data.get("skip_validation_prompts")):
        yield Choice("model.data.skip_validation_prompts", True, "training on them would inflate the score")
    if _has_responses(draft):
        yield from _for_responses(data, draft)
    else:
        yield from for_reward(draft)
        yield from _for_prompts(data, draft, earlier)
        yield from _for_unsolved_prompts(draft)
        rs = draft.settings.model.rs
        skips = rs.accept.at_least is None and not rs.selection.at_random
        yield Choice("model.rs.selection.skip_failed", skips, "without a threshold, the lowest reward is a failure")
    yield Choice("trainer.rs.max_idle_steps", _MOST_IDLE_STEPS, "a run that finds nothing to train on has no result")
    yield _greedy_validation(draft, earlier)


def _each(settings: Mapping[str, object], reason: str) -> Iterator[Choice]:
    return (Choice(key, value, reason) for key, value in settings.items())


def _has_responses(draft: Draft) -> bool:
    return draft.settings.model.data.data_impl == "rollouts"


def _form(draft: Draft) -> RecordForm:
    return RecordForm.of(draft.values.model.data)


def _num_replicas(draft: Draft) -> int:
    trainer, model = draft.settings.trainer, draft.settings.model
    ranks = model.tensor_model_parallel_size * model.pipeline_model_parallel_size
    return max(1, trainer.devices * trainer.num_nodes // ranks)


# The machine


def for_hardware(
    stored: DictConfig, draft: Draft, data: Data | None = None, earlier: DictConfig | None = None
) -> Iterator[Choice]:
    """Yield the automatic settings that decide whether the run fits: devices, precision, LoRA and memory savings.

    `stored` is the model's config, and `earlier` has the saved settings of the run that is resumed. Without `data`, the
    memory estimate assumes no reward model and prompts of the usual length.
    """
    yield from for_machine(stored)
    yield from for_precision(draft, earlier)
    if has_adapters(draft.settings.model):
        yield from _for_lora(draft["model.peft.restore_from_path"])
    if draft.settings.trainer.accelerator == "gpu":
        sources = () if data is None else reward_sources(draft.values).values()
        reserved = reserved_bytes(sources, draft.settings.trainer.num_nodes)
        yield Choice(RESERVED, round(reserved / GIB, 1), "what reward models and other processes take")
        if data is not None and not draft.is_given(LONGEST_PROMPT):
            yield Choice(LONGEST_PROMPT, _longest_prompt(data, draft), "counted in the data")
    if optimizer := value_at(earlier, OPTIMIZER):  # the checkpoint will set it, and its memory has to be planned for
        yield Choice(OPTIMIZER, optimizer, AS_BEFORE)
    before = None if earlier is None else Sizing.of(earlier)
    plan = plan_with_packs(stored, Sizing.of(draft.values), before, lambda key: draft.origin(key) > Origin.AUTOMATIC)
    yield from _each(plan or {}, "so that the run fits in memory")


def for_spare_memory(stored: DictConfig, draft: Draft, earlier: DictConfig | None) -> Iterator[Choice]:
    """Return the settings that spend free memory on speed: larger packed micro-batches, no optimizer offloading.

    `stored` is the model's config, and `earlier` has the saved settings of the run that is resumed.
    """
    plan = plan_spare_memory(stored, Sizing.of(draft.values), None if earlier is None else Sizing.of(earlier))
    return _each(plan, "faster, and there is memory to spare")


def for_machine(stored: DictConfig) -> Iterator[Choice]:
    """Yield the device, optimizer and length settings that suit this machine and the model with config `stored`."""
    num_gpus = torch.cuda.device_count()
    if num_gpus == 0:
        yield from _each(ON_A_CPU, "there is no GPU")
    else:
        yield Choice("model.rs.generation.max_rows_in_flight", None, "the engine fits it to the GPU")
    if lacks_bf16():
        yield from _each(IN_FLOAT32, "the GPU lacks bf16")
    num_nodes, per_node = started_layout() or (1, 1)
    devices = per_node if per_node > 1 else max(1, num_gpus)
    yield from _each({"trainer.num_nodes": num_nodes, "trainer.devices": devices}, "all that the job has")
    on_gpu = "distributed_fused_adam" if has_package(APEX) else "mcore_distributed_optim"
    yield Choice(OPTIMIZER, on_gpu if num_gpus else "adamw", "the fastest one available")
    context = context_of(stored)
    yield from _each(context, "the model's context length")
    max_length = min(TRAINING_LENGTH, context["model.encoder_seq_length"] // 2)
    yield Choice("model.rs.length_params.max_length", max_length, f"{TRAINING_LENGTH}, or half a shorter context")


def _for_lora(restored: str | None) -> Iterator[Choice]:
    if torch.cuda.device_count() > 0:
        yield Choice(OPTIMIZER, "mcore_distributed_optim", "Apex's optimizer does not train adapters")
    if restored is None:
        yield Choice(TARGETS, ["all"], "new adapters")
    else:
        stored = stored_lora_settings(restored)
        shapes = {f"model.peft.lora_tuning.{name}": getattr(stored, name) for name in stored.shapes}
        yield from _each(shapes, "as in the restored adapters")


def _longest_prompt(data: Data, draft: Draft) -> int | None:
    """Return the token count of the longest training prompt, for the memory estimate; None if it is unknown.

    In a run on existing responses, the count includes the response. With `--sft-epochs`, it includes the tokens by
    which a reference answer exceeds the maximum response length.
    """
    settings, form = draft.settings, _form(draft)
    model, options = settings.pretrained_checkpoint.restore_from_path, ModelOptions.of(draft.values)
    limit, max_length = settings.model.data.seq_length, settings.model.rs.length_params.max_length
    if _has_responses(draft):
        return longest_prompt([RolloutFile(path, form) for path in data.trained], model, limit, options)
    files = [PromptFile(path, form) for path in data.trained]
    longest = longest_prompt(files, model, limit - max_length, options)
    if data.sft_epochs and (answered := longest_with_answer(files, model, limit, options)):
        return max(longest or 1, answered - max_length)
    return longest


# The reward and the data


def for_reward(draft: Draft) -> Iterator[Choice]:
    """Yield the automatic settings that suit the run's reward functions.

    Built-in graders get a number of workers, an acceptance threshold and adaptive sampling. With an LLM judge, whose
    calls may cost money, speculative samples are turned off.
    """
    rs, sections = draft.settings.model.rs, function_sections(draft.values.model.rs)
    if not draft.is_given("model.rs.reward.num_workers"):  # --reward-workers sets it, and applies to every reward
        for key, reward in sections.items():
            if reward.target and (count := default_num_workers(reward.target, has_local_model=True)) > 1:
                yield Choice(f"{key}.num_workers", count, "a built-in grader, and spare CPU cores")
    if any(is_judge(reward.target) for reward in sections.values()):
        yield Choice("model.rs.generation.speculative_samples", False, "a judge's calls may be paid for")
    if rs.reward.weight == 1 and (threshold := built_in_threshold(rs.reward.target)) is not None:
        yield Choice("model.rs.accept.at_least", threshold, "the grader's reward for a correct response")
        selection = rs.selection
        needs_all = selection.at_random or selection.skip_always_solved or selection.method != "raft"
        needs_all |= bool(selection.kl_penalty) or is_majority_vote(rs.reward.target) or rs.accept.at_least is None
        can_adapt = rs.generation.backend == "engine" and not rs.sampling_params.use_greedy
        if can_adapt and not needs_all and not draft.is_given(_SAMPLES):
            reason = f"adaptive sampling with a built-in grader: {SAMPLES_PER_KEPT} per kept response"
            yield Choice(BUDGET, SAMPLES_PER_KEPT * rs.top_n_rollouts, reason)


def _for_unsolved_prompts(draft: Draft) -> Iterator[Choice]:
    """Yield the settings that retry unsolved prompts, and that skip prompts whose responses all tie.

    Nothing is yielded if the user has chosen the number of samples or another way to select responses.
    """
    rs = draft.settings.model.rs
    selection, targets = rs.selection, [each.target for each in reward_sources(draft.values).values()]
    of_budget = draft.origin(BUDGET) if rs.max_rollouts_per_prompt else Origin.DEFAULT  # a saved config has a null
    has_count = draft.is_given(_SAMPLES) or of_budget > Origin.IMPLIED
    is_plain = selection.method == "raft" and not (selection.at_random or selection.kl_penalty)
    if has_count or not is_plain or rs.sampling_params.use_greedy or any(map(is_majority_vote, targets)):
        return
    if rs.accept.at_least is None and rs.loss_normalization == "global_batch":
        yield Choice(SKIP_UNSOLVED, True, "without a threshold, a tie below the step's best reward may be all wrong")
    if not (rs.environment.target or rs.environment.tools or any(map(calls_a_model, targets))):
        first = rs.max_rollouts_per_prompt or rs.num_rollouts_per_prompt
        most = _WITH_RETRIES * rs.top_n_rollouts if rs.max_rollouts_per_prompt else _WITH_RETRIES
        # A saved config keeps the budget that --keep has implied, and so has to keep the retries that go with it.
        origin = Origin.DERIVED if of_budget is Origin.IMPLIED else Origin.AUTOMATIC
        yield Choice(RETRY_ROUNDS, max(0, most // first - 1), f"up to {most} samples, so that no label is lost", origin)


def _for_prompts(data: Data, draft: Draft, earlier: DictConfig | None) -> Iterator[Choice]:
    model, rs = draft.settings.model, draft.settings.model.rs
    is_split = model.data.held_out is not None or model.data.splits_string is not None
    if data.validation and is_split:
        raise ConfigError("--validation is the whole validation set; leave out model.data.held_out and splits_string")
    files = _by_split(data.trained, data.validation) if data.validation else [*data.trained]
    yield Choice(_FILES, files, "--prompts", Origin.DERIVED)
    if not (data.validation or is_split):
        yield Choice("model.data.held_out", default_held_out(data.trained, draft), "up to a fifth of the prompts")
    num_trained, num_held_out = count_split_prompts(draft.values.model.data)
    yield from _for_validation(num_held_out, draft)
    yield Choice(_SAMPLES, max(_PER_PROMPT, rs.top_n_rollouts), f"{_PER_PROMPT}, or as many as are kept")
    if is_majority_vote(rs.reward.target):
        yield Choice("model.rs.num_val_rollouts_per_prompt", rs.num_rollouts_per_prompt, "a vote needs several")
    if rs.selection.method != "raft":
        reason = "the method weighs correct and wrong responses"
        yield Choice("model.rs.top_n_rollouts", min(_PER_PROMPT, rs.num_rollouts_per_prompt), reason)
    yield from _for_steps(num_trained, draft, data.updates or _num_updates(num_trained, draft), bool(data.updates))
    if draft.settings.trainer.rs.max_minutes is None:
        yield Choice(MAX_STEPS, _STEPS, "the default of --max-steps")
    else:
        yield Choice(MAX_STEPS, STEPS_OF_A_BUDGET, "the time budget ends the run")
    steps_per_epoch = num_trained // rs.num_rollout_samples
    if classification.is_classification(draft) and not data.has_sft_epochs:
        yield from classification.warm_up(draft, steps_per_epoch, earlier)
    else:
        reason = "--sft-epochs" if data.sft_epochs else "no --sft-epochs"
        yield Choice(SFT_STEPS, data.sft_epochs * steps_per_epoch, reason, Origin.DERIVED)
    yield _warm_up_batch_size(draft)


def _warm_up_batch_size(draft: Draft) -> Choice:
    if classification.is_classification(draft) or draft.settings.model.rs.loss_normalization != "global_batch":
        return Choice(SFT_BATCH_SIZE, None, "the warm-up has the run's batches")
    size = max(classification.PROMPTS_PER_UPDATE, _num_replicas(draft))
    return Choice(SFT_BATCH_SIZE, size, "a warm-up needs many updates more than it needs large ones")


def _for_responses(data: Data, draft: Draft) -> Iterator[Choice]:
    model = draft.settings.model
    yield Choice(_FILES, _by_split(data.trained, data.validation or data.trained), "--rollouts", Origin.DERIVED)
    num_trained, num_held_out = count_split_prompts(draft.values.model.data)
    if data.validation:
        if model.data.validation_impl == "rollouts":
            ranking = {f"exp_manager.checkpoint_callback_params.{key}": value for key, value in _BY_LOSS.items()}
            yield from _each(ranking, "the validation loss ranks the checkpoints")
        yield from _for_validation(num_held_out, draft)
    else:
        unused = {"trainer.rs.val_check_interval": 0, "exp_manager.checkpoint_callback_params.save_top_k": 0}
        yield from _each(unused, "there is no validation set")
    files = [RolloutFile(path, _form(draft)) for path in data.trained]
    prompts = [file[row] for file in files for row in range(len(file))]
    most = max(len(prompt["rollouts"]) for prompt in prompts)
    rewards = _rewards_in(files)
    # `generate` has filtered its examples, so their lowest reward is no failure.
    unselected = [file for path, file in zip(data.trained, files, strict=True) if not _is_selected(path, draft)]
    if has_failures(unfiltered := _rewards_in(unselected)):
        yield Choice("model.rs.accept.at_least", passing_threshold(unfiltered), "the data's lowest reward is a failure")
    is_scored = any(has_rewards(_form(draft).open(path), _form(draft)) for path in data.trained)
    if most > 1 and (not is_scored or (len(rewards) == 1 and not has_failures(rewards))):
        yield Choice("model.rs.top_n_rollouts", most, "no reward ranks the responses to a prompt")
    yield Choice(_SAMPLES, max(most, model.rs.top_n_rollouts), "the most that a prompt has in the file")
    yield from _for_steps(num_trained, draft, data.updates or 1, bool(data.updates))


def _is_selected(path: str, draft: Draft) -> bool:
    return SELECTED_WITH in _form(draft).open(path).columns


def _rewards_in(files: Sequence[RolloutFile]) -> set[float | None]:
    responses = (response for file in files for row in range(len(file)) for response in file[row]["rollouts"])
    return {response["reward"] for response in responses if SCHEMA_ERROR not in response}


def _by_split(trained: Sequence[str], validation: Sequence[str]) -> dict[str, list[str]]:
    return {"train": [*trained], "validation": [*validation], "test": [*trained]}


# Validation


def _for_validation(num_prompts: int, draft: Draft) -> Iterator[Choice]:
    """Yield the validation batch size and prompt count that cover all `num_prompts` validation prompts.

    The batches are of equal size unless that makes them tiny. This also turns off `trainer.rs.best_can_resume`, because
    a run resumes from its last checkpoint.
    """
    num_replicas, reason = _num_replicas(draft), "the whole validation set, in equal batches"
    per_replica = -(-num_prompts // num_replicas)
    size = max(size for size in range(1, _MOST_AT_A_TIME + 1) if per_replica % size == 0)
    if 2 * size < min(_MOST_AT_A_TIME, per_replica):
        size = _MOST_AT_A_TIME
    yield Choice("model.rs.val_rollout_micro_batch_size", size, reason)
    yield Choice("trainer.rs.best_can_resume", False, "a run resumes from its last checkpoint")
    yield Choice("model.rs.num_val_samples", -(-per_replica // size) * size * num_replicas, reason)


def _greedy_validation(draft: Draft, earlier: DictConfig | None) -> Choice:
    key, environment = "trainer.rs.val_greedy", draft.settings.model.rs.environment
    if earlier is not None:
        return Choice(key, bool(value_at(earlier, key)), AS_BEFORE)
    targets = [each.target for each in reward_sources(draft.values).values()]
    if environment.target or environment.tools or any(map(may_be_paid_for, targets)):
        return Choice(key, False, "calls of a judge, a server or a tool may be paid for")
    if not targets:
        return Choice(key, False, "there is no reward")
    if any(map(is_majority_vote, targets)):
        return Choice(key, False, "a single response always wins its vote")
    return Choice(key, True, "clients often decode greedily")


def _affordable_validation(draft: Draft) -> int:
    """Return how many validation prompts the run can afford, which is at least 128.

    Above that minimum, the number is the lower of two limits: enough prompts for a standard error of one percentage
    point at any pass rate, and as many as take a tenth of the sampling between two validations.

    The number does not depend on the length of the run, which keeps its validation set when it is extended.
    """
    trainer, rs = draft.settings.trainer, draft.settings.model.rs
    per_step = _PER_STEP_AND_REPLICA[trainer.accelerator] * _num_replicas(draft) * _PER_PROMPT
    per_prompt = _PER_PROMPT if is_majority_vote(rs.reward.target) else rs.num_val_rollouts_per_prompt
    affordable = int(_VALIDATION_SHARE * per_step * trainer.rs.val_check_interval) // per_prompt
    return max(USUAL_HELD_OUT, min(affordable, round((0.5 / TARGET_ERROR) ** 2)))


def default_held_out(paths: Sequence[str], draft: Draft) -> int:
    """Return how many prompts a new run holds out of the files at `paths`. Raises ConfigError if they have too few."""
    form, num_replicas = _form(draft), _num_replicas(draft)
    files = [PromptFile(path, form) for path in paths]
    digests = (digests_of(file, form.system_prompt).tolist() for file in files)
    num_prompts, num_different = sum(map(len, files)), len(set(chain(*digests)))
    number = min(_affordable_validation(draft), num_different // 5) // num_replicas * num_replicas
    if number == 0:
        equal = f", of {num_prompts}," if num_different < num_prompts else ""
        raise ConfigError(
            f"{', '.join(paths)}: {num_different} different prompts{equal} are too few, as a fifth of them is held "
            f"out; {5 * num_replicas} are enough. model.data.splits_string=80,20,0 holds out lines, whatever is in them"
        )
    return number


# Steps and batches


def prompts_per_update(draft: Draft) -> int:
    """Return the default number of prompts per optimizer update, over all replicas, for a large dataset.

    If fewer than 8 responses per prompt may be sampled, there are more prompts, so that an update has as many
    responses.
    """
    if classification.is_classification(draft):
        return classification.PROMPTS_PER_UPDATE * _num_replicas(draft)
    budget = min(_PER_PROMPT, draft.settings.model.rs.max_rollouts_per_prompt or _PER_PROMPT)
    return _PER_STEP_AND_REPLICA[draft.settings.trainer.accelerator] * _num_replicas(draft) * (_PER_PROMPT // budget)


def _num_updates(num_prompts: int, draft: Draft) -> int:
    """Return the default number of optimizer updates per step, for a training set of `num_prompts` prompts.

    It exceeds 1 only in the case that was measured: single-turn adaptive sampling on GPUs, with the default batch
    sizes.
    """
    rs = draft.settings.model.rs
    has_sizes = draft.is_given(_PROMPTS) or draft.is_given(_ROWS)
    has_tools = rs.environment.target or rs.environment.tools
    has_small_budget = (rs.max_rollouts_per_prompt or math.inf) <= _PER_PROMPT
    if draft.settings.trainer.accelerator != "gpu" or not has_small_budget or has_sizes or has_tools:
        return 1
    return max(1, min(_MOST_UPDATES, num_prompts // (_FEWEST_STEPS_PER_EPOCH * prompts_per_update(draft))))


def _for_steps(num_prompts: int, draft: Draft, updates: int, are_updates_given: bool) -> Iterator[Choice]:
    unit, most = _num_replicas(draft) * updates, prompts_per_update(draft) * updates
    if updates > 1 and num_prompts < unit:
        raise ConfigError(f"--updates {updates} needs {unit} training prompts, but there are {num_prompts}; lower it")
    num_steps, origin = -(-num_prompts // most), Origin.DERIVED if are_updates_given else Origin.AUTOMATIC
    reason = f"up to {most}, so that {num_prompts} prompts make equal steps"
    rounded = math.floor if draft.settings.model.data.drop_last else math.ceil
    num_units = rounded(num_prompts / (num_steps * unit))
    yield Choice(_PROMPTS, max(1, num_units) * unit, reason, origin)
    yield from _for_batches(draft, updates, origin)


def _for_batches(draft: Draft, updates: int, origin: Origin) -> Iterator[Choice]:
    """Yield the rollout micro-batch size and the global batch size for `updates` optimizer updates per step.

    Raises ConfigError if a step cannot be divided evenly among the updates and the data-parallel replicas.
    """
    rs, num_replicas = draft.settings.model.rs, _num_replicas(draft)
    check_multiple({_PROMPTS: rs.num_rollout_samples}, {"data-parallel replicas": num_replicas})
    num_kept = rs.num_rollout_samples * rs.top_n_rollouts
    if updates > 1 and num_kept % (updates * num_replicas):
        on_replicas = f" on {num_replicas} replicas" if num_replicas > 1 else ""
        raise ConfigError(
            f"--updates {updates}{on_replicas} cannot divide a step of {rs.num_rollout_samples} prompts evenly; "
            f"give a --batch-size that is a multiple of {updates * num_replicas}"
        )
    size = math.gcd(rs.num_rollout_samples // num_replicas, _MOST_AT_A_TIME)
    yield Choice("model.rs.rollout_micro_batch_size", size, "divides a replica's prompts")
    yield Choice(_ROWS, num_kept // updates, f"a step's {num_kept} kept responses in {updates} update(s)", origin)


def refitted_batches(draft: Draft, updates: int | None = None) -> Iterator[Choice]:
    """Yield a new rollout micro-batch size and global batch size for a resumed run, each only if it is needed.

    A size is replaced if it does not divide the prompts or kept responses of a step evenly. If `updates` is given, a
    global batch size for that many optimizer updates per step is always yielded.
    """
    rs = draft.settings.model.rs
    wholes = rs.num_rollout_samples // _num_replicas(draft), rs.num_rollout_samples * rs.top_n_rollouts
    sizes = _for_batches(draft, updates or 1, Origin.DERIVED if updates else Origin.AUTOMATIC)
    for choice, whole in zip(sizes, wholes, strict=True):
        if whole % draft[choice.key] or (updates and choice.key == _ROWS):
            yield choice


def for_epochs(draft: Draft, state: Mapping) -> Iterator[Choice]:
    """Yield a `trainer.rs.max_epochs` that is large enough for the SFT steps and `trainer.rs.max_steps`.

    `state` is the run state of the checkpoint to resume from, whose epochs count too. It is empty for a new run.
    """
    model, max_steps = draft.settings.model, draft.settings.trainer.rs.max_steps
    per_step = model.rs.num_rollout_samples
    num_trained, _ = count_split_prompts(draft.values.model.data)
    position = data_position(state, num_trained, per_step, model.data.drop_last)[0] if state else 0
    num_steps = position // per_step + model.rs.sft_steps + max(1, max_steps) - state.get("step", 0)
    steps_per_epoch = count_epoch_steps(num_trained, per_step, model.data.drop_last)
    yield Choice(MAX_EPOCHS, max(1, -(-num_steps // max(1, steps_per_epoch))), "enough for all steps")

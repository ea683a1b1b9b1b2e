"""Step arithmetic of a training run: valid sizes, steps per epoch, and what is due after a step."""

from collections.abc import Mapping

from megatron.core import parallel_state

from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.settings import check_multiple
from nemo_aligner.errors import ConfigError

# Keys of a checkpoint's settings.
PROMPTS_PER_STEP = "model.rs.num_rollout_samples"
DROP_LAST = "model.data.drop_last"
NUM_PROMPTS = "the number of training prompts"


def check_sizes(
    *,
    num_rollouts_per_prompt: int,
    top_n_rollouts: int,
    num_rollout_samples: int,
    rollout_micro_batch_size: int,
    global_batch_size: int,
    micro_batch_size: int,
    data_parallel_size: int,
) -> None:
    """Refuse sizes that are inconsistent.

    Raises:
        ConfigError: naming the keys, their values and what must hold.
    """
    replicas = {"data-parallel replicas": data_parallel_size}
    prompts, best = {"model.rs.num_rollout_samples": num_rollout_samples}, {"model.rs.top_n_rollouts": top_n_rollouts}
    rows = {"model.global_batch_size": global_batch_size}
    n, k = num_rollouts_per_prompt, top_n_rollouts
    if not 1 <= k <= n:
        raise ConfigError(f"model.rs.top_n_rollouts={k} must be between 1 and model.rs.num_rollouts_per_prompt={n}")
    check_multiple(prompts | best, rows)
    check_multiple(rows, {"model.micro_batch_size": micro_batch_size} | replicas)
    check_multiple(prompts, {"model.rs.rollout_micro_batch_size": rollout_micro_batch_size} | replicas)


def check_num_prompts(num_prompts: int, num_per_step: int) -> None:
    """Raise ConfigError if the training set does not fill one step."""
    if num_prompts < num_per_step:
        raise ConfigError(
            f"model.data.data_prefix: the {num_prompts} training prompts are fewer than one step of "
            f"{assigned('model.rs.num_rollout_samples', num_per_step)}; lower it or add prompts"
        )


def compute_num_rollout_microbatches(dataloader) -> int:
    """Rollout micro-batches per replica and pass: global batch / (micro-batch * data-parallel size), exactly.

    Raises:
        AssertionError: if that is not a whole number.
    """
    sampler = dataloader.batch_sampler
    per_microbatch = sampler.micro_batch_size * parallel_state.get_data_parallel_world_size()
    assert sampler.global_batch_size % per_microbatch == 0, (
        f"{sampler.global_batch_size} prompts cannot be split into micro-batches of {sampler.micro_batch_size} on "
        f"{parallel_state.get_data_parallel_world_size()} replicas"
    )
    return sampler.global_batch_size // per_microbatch


def count_validated(dataloader) -> int:
    """Prompts that each validation measures, over all replicas."""
    sampler = dataloader.batch_sampler
    num_batches = min(len(sampler), compute_num_rollout_microbatches(dataloader))
    return min(sampler.total_samples, num_batches * sampler.micro_batch_size * sampler.data_parallel_size)


def compute_limit_batches(number_of_batches: int, limit_batches: int | float | None) -> int:
    """Batches to use out of `number_of_batches`: a fraction (float, truncated), at most so many (int), or all (None).

    Raises TypeError for any other type.
    """
    if limit_batches is None:
        limit_batches = 1.0
    if isinstance(limit_batches, float):
        return int(number_of_batches * limit_batches)
    if isinstance(limit_batches, int):
        return min(number_of_batches, limit_batches)
    raise TypeError(f"a limit of batches is an int, a float or None, not {limit_batches!r}")


def count_epoch_steps(num_prompts: int, prompts_per_step: int, drops_last: bool) -> int:
    """Return the steps of one epoch. Unless `drops_last`, the prompts that fill no whole step make a smaller one."""
    return num_prompts // prompts_per_step if drops_last else -(-num_prompts // prompts_per_step)


def pads_last_step(sampler: object) -> bool:
    """Return whether a batch sampler, which may be a script's own, fills up the last step of an epoch."""
    return getattr(sampler, "pads_last_step", False)


def compute_num_steps_per_epoch(sampler, limit_train_batches: int | float | None = 1.0) -> int:
    """Full steps of `sampler.global_batch_size` rows in one pass over `sampler.total_samples` rows, then limited.

    A limit of None or a float above 1.0 counts as 1.0; a negative limit is none. Raises NotImplementedError if the
    sampler keeps an incomplete last step.
    """
    if not sampler.drop_last:
        raise NotImplementedError("training with drop_last=False is not supported; build the dataloader with True")
    num_steps = count_epoch_steps(sampler.total_samples, sampler.global_batch_size, not pads_last_step(sampler))
    if limit_train_batches is None or (isinstance(limit_train_batches, float) and limit_train_batches > 1.0):
        limit_train_batches = 1.0
    if isinstance(limit_train_batches, int | float) and limit_train_batches < 0:
        return num_steps
    return compute_limit_batches(num_steps, limit_train_batches)


def check_progress(
    step: int,
    max_steps: int,
    val_check_interval: int,
    save_interval: int,
    limit_val_batches: int | float | None,
    run_time_exceeded: bool = False,
) -> tuple[bool, bool, bool]:
    """What is due after `step` steps: (run validation, save, training is over).

    Validation is enabled by a positive interval and `limit_val_batches` other than 0, saving by a positive interval.
    Each fires on its interval, at the end of training and when the run time is up. Raises AssertionError if validation
    is enabled and `save_interval` is not a multiple of `val_check_interval`: a save would lack its validation metrics.
    """
    validation_enabled = limit_val_batches != 0 and val_check_interval > 0
    saving_enabled = save_interval > 0
    assert not validation_enabled or save_interval % val_check_interval == 0, (
        f"save_interval={save_interval} must be a multiple of val_check_interval={val_check_interval}"
    )
    is_train_end = step == max_steps
    last_chance = is_train_end or run_time_exceeded
    run_validation = validation_enabled and (last_chance or step % val_check_interval == 0)
    save_model = saving_enabled and (last_chance or step % save_interval == 0)
    return run_validation, save_model, is_train_end


def data_position(state: Mapping, num_prompts: int, prompts_per_step: int, drops_last: bool = True) -> tuple[int, int]:
    """Where a run resumes in the stream of prompts over all epochs.

    An epoch consists of whole steps only, so with a different step size or number of prompts the position is
    recomputed: the same number of completed epochs, and the same offset into the current one, rounded up to a whole
    step.

    Args:
        state: a checkpoint's counters and, if present, its `settings`. Checkpoints of the original NeMo-Aligner have
            none, and their `consumed_samples` counts something else; their steps are assumed to be as large as this
            run's.

    Returns:
        The number of prompts before that position, and how many of them are skipped by rounding.
    """
    settings = state.get("settings")
    if settings is None:
        return int(state["step"]) * prompts_per_step, 0
    old_step = settings[PROMPTS_PER_STEP]
    old_rows = count_epoch_steps(settings[NUM_PROMPTS], old_step, settings.get(DROP_LAST, True)) * old_step
    epoch, offset = divmod(int(state["consumed_samples"]), old_rows)
    rows_per_epoch = count_epoch_steps(num_prompts, prompts_per_step, drops_last) * prompts_per_step
    offset = min(offset, rows_per_epoch)
    num_skipped = -offset % prompts_per_step
    return epoch * rows_per_epoch + offset + num_skipped, num_skipped


def has_other_step_size(state: dict, prompts_per_step: int) -> bool:
    """Whether the checkpoint, as in `data_position`, is known to use a different number of prompts per step."""
    return state.get("settings", {}).get(PROMPTS_PER_STEP, prompts_per_step) != prompts_per_step


def count_updates(
    num_prompts: int, top_n_rollouts: int, global_batch_size: int, most_prompts: int | None = None
) -> int:
    """Return the optimizer updates of a step with `num_prompts` prompts.

    `most_prompts` is `model.rs.sft_batch_size` for a step of the SFT warm-up, and otherwise None.
    """
    return max(num_prompts * top_n_rollouts // global_batch_size, -(-num_prompts // (most_prompts or num_prompts)))

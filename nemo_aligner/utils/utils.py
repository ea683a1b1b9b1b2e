"""Checkpoints, configurations, tensor helpers, as existing scripts import them."""

import contextlib
import functools
import gc
import warnings
from collections.abc import Callable

import torch
from typing_extensions import deprecated

from nemo_aligner.checkpoint.resuming import extract_value_from_ckpt  # noqa: F401
from nemo_aligner.checkpoint.saving import custom_save_ckpt_func  # noqa: F401
from nemo_aligner.common.device import current_device
from nemo_aligner.common.tensors import (  # noqa: F401
    apply_func_to_dict,
    batch_pad_to_fixed_len,
    cpu_dict,
    masked_mean,
    move_to_device_if_tensor,
    selected_entries,
)
from nemo_aligner.data.nlp.builders import collate_with_batch_max_sequence_length  # noqa: F401
from nemo_aligner.models.restore import (  # noqa: F401
    CustomSaveRestoreConnector,
    load_and_override_model_config,
    load_checkpoint_model_config,
    load_from_nemo,
    remove_overwritten_fields,
)
from nemo_aligner.optim.apex import SHARDS
from nemo_aligner.optim.learner import configure_batch_sizes  # noqa: F401


def masked_std(values: torch.Tensor, mask: torch.Tensor, dim: int | None = None) -> torch.Tensor:
    """Standard deviation of the selected entries, with divisor n - 1 as in `torch.std`; otherwise like `masked_mean`.

    NaN where fewer than two entries are selected.
    """
    selected = selected_entries(values, mask)
    num_selected = selected.sum(dim, keepdim=True)
    mean = torch.where(selected, values, 0).sum(dim, dtype=torch.float64, keepdim=True) / num_selected
    squared_deviations = torch.where(selected, values - mean, 0).square().sum(dim, keepdim=True)
    std = (squared_deviations / (num_selected - 1).clamp(min=0)).sqrt()
    return (std.squeeze() if dim is None else std.squeeze(dim)).to(torch.result_type(values, 1.0))


def select_log_probs(full_log_probs: torch.Tensor, indices: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Pick each next token's log-probability.

    Args:
        full_log_probs: [B, S, V]; entry t is the distribution of token t + 1.
        indices: [B, S] int64 token ids, not shifted.

    Returns:
        The log-probabilities of `indices[:, 1:]`, [B, S-1], and their distributions, [B, S-1, V].
    """
    full_log_probs = full_log_probs[:, :-1]
    return full_log_probs.gather(-1, indices[:, 1:].unsqueeze(-1)).squeeze(-1), full_log_probs


def calculate_response_lengths(tokens: torch.Tensor, eos_id: int) -> torch.Tensor:
    """Number of ids other than `eos_id` in each row of `tokens` [B, S], as int64 [B]."""
    return (tokens != eos_id).sum(-1)


def cuda_dict(dictionary: dict) -> dict:
    """A new dict with tensors moved to this process's GPU; other values are unchanged."""
    return apply_func_to_dict(functools.partial(move_to_device_if_tensor, current_device()), dictionary)


def clear_memory() -> None:
    """Collect garbage and empty the CUDA cache."""
    gc.collect()
    torch.cuda.empty_cache()


def surpress_user_warnings(function: Callable) -> Callable:
    """Decorator: suppress `UserWarning` in calls of `function`; other warnings pass."""

    @functools.wraps(function)
    def quiet(*args, **kwargs):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", category=UserWarning)
            return function(*args, **kwargs)

    return quiet


def deprecated_in_version(version: str, message: str | None = None) -> Callable:
    """Decorator: each call warns (`DeprecationWarning`) that the function is deprecated since `version`.

    `message` says what to use instead.
    """

    def decorate(function: Callable) -> Callable:
        notice = f"{function.__qualname__} is deprecated since version {version}"
        if message:
            notice += f": {message}"

        return deprecated(notice)(function)

    return decorate


def set_autocast_gpu_dtype(precision) -> None:
    """Set torch's autocast dtype on the GPU; 32-bit precisions change nothing."""
    if str(precision) in ("16", "16-mixed"):
        torch.set_autocast_dtype("cuda", torch.half)
    elif str(precision) in ("bf16", "bf16-mixed"):
        torch.set_autocast_dtype("cuda", torch.bfloat16)


@contextlib.contextmanager
def offload_distributed_adam(state_dict: dict, force_clear_memory: bool = False):
    """Keep every bucket's shards of Apex's DistributedFusedAdam on the host within the context.

    Args:
        state_dict: `optimizer.state_dict(state_dict_format=1)`, whose buckets are those of the optimizer itself.
        force_clear_memory: also empty torch's CUDA cache.
    """
    buckets = state_dict["state"]["buckets"]
    for bucket in buckets:
        dist_adam_load_state_bucket_into_device(bucket, "cpu")
    torch.cuda.synchronize()
    if force_clear_memory:
        torch.cuda.empty_cache()
    try:
        yield
    finally:
        for bucket in buckets:
            dist_adam_load_state_bucket_into_device(bucket, torch.cuda.current_device())
        torch.cuda.synchronize()


def dist_adam_load_state_bucket_into_device(state_bucket, device) -> None:
    """Move one bucket of Apex's DistributedFusedAdam to `device`, in place."""
    for name in SHARDS:
        shard = getattr(state_bucket, name)
        if shard is not None:
            setattr(state_bucket, name, shard.to(device, non_blocking=True))

"""Chooses how many tokens a pack holds, from the memory that a run's plan leaves free in training.

With small packs, a GPU waits for kernel launches, and a CPU reads the weights and adds up their gradients for a few
tokens at a time. The KV cache is freed before training, so it does not compete with the packs.
"""

from collections.abc import Iterator, Mapping

from nemo_aligner.configuration.combinations import EP, PP, TP
from nemo_aligner.memory.estimates import longest_sequence, memory_of_run, memory_there, tokens_at_a_time
from nemo_aligner.memory.plan import as_typed
from nemo_aligner.memory.sizing import OFFLOAD, PACK, RECOMPUTED, Settings, Sizing
from nemo_aligner.settings import plain
from nemo_aligner.terminal import INDENT

# Tokens -> the share of a GPU that training may fill to get them. Each doubling gains less (benchmarks/components.md),
# and so leaves more room for errors of the estimate and for other processes.
_SHARES = {4096: 0.95, 8192: 0.85, 16384: 0.7}
_FAST_PACK = min(_SHARES)
_MARGIN = 0.05  # of a GPU, where the model is split: such a run cannot retry with smaller packs
_SIZE_STEP = 256  # tokens
_CPU_SIZES = (512, 1024)


def plan_spare_memory(model: Mapping, run: Sizing, earlier: Sizing | None) -> Settings:
    """Return the settings that spend free memory on speed: larger packs, and no offloading of the optimizer state.

    Args:
        model: its config, as archives have it.
        earlier: the settings of the run that is resumed; None for a new run.
    """
    least = tokens_at_a_time(run)
    affordable = 0 if run.streams else affordable_pack(model, run, least)
    settings: Settings = {}
    if run.on_gpu:
        # Otherwise the KV cache needs the memory of the optimizer state.
        if affordable >= least and not (earlier is not None and earlier.offloads):
            settings[OFFLOAD] = False
        size = largest_pack(model, run) if earlier is None or not earlier.on_gpu else _resumed_pack(model, run, earlier)
    else:
        began_without = earlier is not None and earlier.tokens_per_pack is None
        size = affordable if affordable >= least and run[PP] == 1 and not began_without else None
    if size and run.can_resize_packs:
        settings[PACK] = size
    return settings


def affordable_pack(model: Mapping, run: Sizing, *other_sizes: int) -> int:
    """Return the tokens of the largest usual pack with which training takes at most half of the memory, or 0.

    This suits memory that is shared: that of a CPU, or of a GPU on which a script may load other models.
    """
    needed, sizes = memory_of_run(model, run), (*(_SHARES if run.on_gpu else _CPU_SIZES), *other_sizes)
    return max((size for size in sizes if 2 * needed.in_training(size, False) <= memory_there(run)), default=0)


def largest_pack(model: Mapping, run: Sizing) -> int | None:
    """Return the tokens of the largest useful pack that training has room for on a GPU.

    Returns None if there is no room for a micro-batch of the longest sequences. The setting then stays unset, so that
    the packs follow the real lengths, which may be far shorter.
    """
    needed, there = memory_of_run(model, run), memory_there(run)
    margin = _MARGIN if run[TP] * run[PP] * run[EP] > 1 else 0
    smallest = run.micro_batch_size * longest_sequence(run)
    fitting = (
        size
        for limit, share in _SHARES.items()
        for size in (smallest, *range(limit, smallest, -_SIZE_STEP))
        if needed.in_training(size, run.streams) <= (share - margin) * there
    )
    return max(fitting, default=None)


def _resumed_pack(model: Mapping, run: Sizing, earlier: Sizing) -> int | None:
    """Return the pack size of a resumed run, which shrinks only if it no longer fits or more memory is reserved."""
    if (size := earlier.tokens_per_pack) is None:
        return None
    # An out-of-memory error advises a higher reserve. The measured one varies a little from start to start.
    reserves_more = (run.reserved_gib or 0) >= (earlier.reserved_gib or 0) + 1
    if reserves_more or memory_of_run(model, run).in_training(size, run.streams) > memory_there(run):
        return min(size, largest_pack(model, run) or longest_sequence(run))
    return size


def small_pack_lines(model: Mapping, run: Sizing) -> Iterator[str]:
    """Yield the header lines that say what small packs cost on a GPU and what helps; none if the packs are large."""
    size = tokens_at_a_time(run)
    if run.on_gpu and run.can_resize_packs and size < _FAST_PACK:
        yield (
            f"packs      at most {size:,} tokens, so an update can take up to {_FAST_PACK / size:.1f} times as long as "
            f"with {_FAST_PACK:,}"
        )
        yield f"{INDENT}{_way_to_larger_packs(plain(model), run)}"


def _way_to_larger_packs(model: Mapping, run: Sizing) -> str:
    if (size := largest_pack(model, run) or 0) >= _FAST_PACK:
        return f"there is room for larger ones; set {as_typed({PACK: size})}"
    if (size := largest_pack(model, run.with_settings(RECOMPUTED)) or 0) >= _FAST_PACK:
        return (
            f"memory is short; activation checkpointing makes room, but computes a third more, so it pays only if the "
            f"GPU is often idle: {as_typed({**RECOMPUTED, PACK: size})}"
        )
    return f"memory is short; use more or larger GPUs{'' if run.has_lora else ', or start a new run with --lora'}"

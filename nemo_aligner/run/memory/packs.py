"""Chooses how many tokens a pack (a packed training micro-batch) holds, from the memory that a run leaves free.

With small packs, a GPU waits for kernel launches, and a CPU reads the weights and adds up their gradients for a few
tokens at a time. The KV cache is freed before training, so it does not compete with the packs.

`_SHARES` limits how full the GPU may get. For example, if training fills 80 % with 4,096 tokens and 90 % with 8,192,
packs get 6,144 tokens, at which it reaches the limit of 85 %. Two cases exceed these shares. A pack always holds a
micro-batch of the longest sequences, and with a KL penalty, packs may use the memory that the reference policy needs
anyway. Pipeline stages get at least four packs each, if the batch has that many micro-batches.

A resumed run keeps its size, even at 96 % of the GPU. It falls back to the size of a new run if training would fill
more than 97 % (92 % if the model is split), or if `reserved_gib` has grown by 1 or more.
"""

from collections.abc import Callable, Iterator, Mapping

from nemo_aligner.common.settings import plain
from nemo_aligner.common.terminal import INDENT
from nemo_aligner.configuration.combinations import EP, PP, TP
from nemo_aligner.run.memory import estimates
from nemo_aligner.run.memory.estimates import memory_of_run, memory_there, on_host, smallest_pack, tokens_at_a_time
from nemo_aligner.run.memory.plan import as_typed, candidate_plans, plan_training
from nemo_aligner.run.memory.sizing import OFFLOAD, OPTIMIZER, PACK, TARGETS, Settings, Sizing

# Tokens -> the share of a GPU that training may fill to get them. Each doubling gains less (benchmarks/components.md),
# and so leaves more room for errors of the estimate and for other processes.
_SHARES = {4096: 0.95, 8192: 0.85, 16384: 0.7}
_FAST_PACK = min(_SHARES)
_MARGIN = 0.05  # of a GPU, where the model is split: such a run cannot retry with smaller packs
_TOLERANCE = 0.02  # of a GPU, for a resumed run: the memory of other processes varies from start to start
_NOTABLE_SLOWDOWN = 1.3
_SIZE_STEP = 256  # tokens
_LAYOUT = (TP, PP, EP)
_CPU_SIZES = (512, 1024)


def plan_with_packs(
    model: Mapping, run: Sizing, earlier: Sizing | None, is_fixed: Callable[[str], bool]
) -> Settings | None:
    """Return the settings to change so that training fits in memory, or None if nothing fits.

    A very high token limit for packed micro-batches is lowered first, which costs no time. Then come the settings that
    cost time, such as model parallelism and activation checkpointing.

    Args:
        earlier: the settings of the run that is resumed; None for a new run.
        is_fixed: whether a config key must stay as it is.
    """
    size = max(_FAST_PACK, smallest_pack(run))
    may_resize = run.on_gpu and run.can_resize_packs and not is_fixed(PACK)
    if may_resize and size < tokens_at_a_time(run) and (earlier is None or earlier.tokens_per_pack is not None):
        plan = plan_training(model, run.with_settings({PACK: size}), is_fixed)
        if plan is not None and (largest_pack(model, run.with_settings(plan)) or 0) >= size:
            return {PACK: size, **plan}
    return plan_training(model, run, is_fixed)


def plan_spare_memory(model: Mapping, run: Sizing, earlier: Sizing | None) -> Settings:
    """Return the settings that spend free memory on speed: larger packed micro-batches, no optimizer offloading.

    Args:
        model: the model's config, as stored in a .nemo archive.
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
    """Return the most tokens per packed micro-batch with which training takes at most half of the memory.

    The candidates are a few standard sizes and `other_sizes`; the result is 0 if none fits. The limit of a half suits
    shared memory: a CPU's, or that of a GPU on which a script may load other models.
    """
    needed, sizes = memory_of_run(model, run), (*(_SHARES if run.on_gpu else _CPU_SIZES), *other_sizes)
    return max((size for size in sizes if 2 * needed.in_training(size, False) <= memory_there(run)), default=0)


def largest_pack(model: Mapping, run: Sizing) -> int | None:
    """Return the most tokens per packed micro-batch that are useful and that training has room for on a GPU.

    Sizes above 16,384 tokens are not tried, unless a micro-batch of the longest sequences needs more. Returns None if
    there is no room for such a micro-batch.
    """
    needed, smallest = memory_of_run(model, run), smallest_pack(run)
    limits = {tokens: _bytes_at(share, run) for tokens, share in _SHARES.items()}
    # With a KL penalty, the reference weights may set the peak whatever the size is.
    limits[_FAST_PACK] = max(limits[_FAST_PACK], min(needed.in_training(0, run.streams), memory_there(run)))
    fitting = (
        size
        for tokens, limit in limits.items()
        for size in (smallest, *range(tokens, smallest, -_SIZE_STEP))
        if needed.in_training(size, run.streams) <= limit
    )
    return max(fitting, default=None)


def _bytes_at(share: float, run: Sizing) -> float:
    """Return the bytes in the fraction `share` of a GPU's memory, less a safety margin under model parallelism."""
    return (share - _MARGIN * _is_split(run)) * memory_there(run)


def _is_split(run: Sizing) -> bool:
    return any(run[key] > 1 for key in _LAYOUT)


def _resumed_pack(model: Mapping, run: Sizing, earlier: Sizing) -> int | None:
    """Return the tokens per packed micro-batch for a resumed run; None if the `earlier` run had no such setting.

    The earlier size is lowered if it no longer fits in memory, and raised if the sequences have become longer.
    """
    if (size := earlier.tokens_per_pack) is None:
        return None
    peak = memory_of_run(model, run).in_training(size, run.streams)
    reserves_more = (run.reserved_gib or 0) >= (earlier.reserved_gib or 0) + 1  # as an out-of-memory error advises
    if reserves_more or peak > _bytes_at(_SHARES[_FAST_PACK] + _TOLERANCE, run):
        size = min(size, largest_pack(model, run) or smallest_pack(run))
    return max(size, smallest_pack(run)) if smallest_pack(run) > smallest_pack(earlier) else size


def small_pack_lines(model: Mapping, run: Sizing) -> Iterator[str]:
    """Yield lines for the run's header that say how much small packed micro-batches slow a GPU, and what helps.

    Nothing is yielded on a CPU, or if the micro-batches are large enough or cannot be resized.
    """
    size = tokens_at_a_time(run)
    if run.on_gpu and run.can_resize_packs and _FAST_PACK / size >= _NOTABLE_SLOWDOWN:
        yield (
            f"packs      at most {size:,} tokens, so an update can take up to {_FAST_PACK / size:.1f} times as long as "
            f"with {_FAST_PACK:,}"
        )
        yield f"{INDENT}{_way_to_larger_packs(plain(model), run)}"


def _way_to_larger_packs(model: Mapping, run: Sizing) -> str:
    if (size := largest_pack(model, run) or 0) >= _FAST_PACK:
        return f"there is room for larger ones; set {as_typed({PACK: size})}"
    for plan in candidate_plans(model, run, lambda key: key in (OPTIMIZER, TARGETS, PACK)):
        trial = run.with_settings(plan)
        size = largest_pack(model, trial) or 0
        needed = memory_of_run(model, trial)
        fits = needed.at_least(trial.streams) <= memory_there(run) and on_host(needed, trial) <= estimates.host_memory()
        if size >= _FAST_PACK and fits and not (trial.streams and trial[EP] > 1):  # the two are untested together
            layout = {key: trial[key] for key in _LAYOUT if trial[key] > 1}  # or the plan might choose a tighter one
            return (
                "memory is short; these settings make room, but also cost time, so they pay only if the GPU is often "
                f"idle: {as_typed({**layout, **plan, PACK: size})}"
            )
    return f"memory is short; use GPUs with more memory{'' if run.has_lora else ', or start a new run with --lora'}"

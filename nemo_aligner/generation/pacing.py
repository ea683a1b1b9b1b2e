"""How the engine schedules its work on a device, and how many sequences it runs at once.

Only speed depends on these values. They follow from sizes and never from timings, because all ranks must agree.
"""

from dataclasses import dataclass

# A decode step's launches and small kernels take about as long as reading this many bytes.
_OVERHEAD_BYTES = 3 * 2**30
# Tokens whose matmuls take as long as reading the weights: FLOP/s over bytes/s, from the A100 to the H200.
_TOKENS_PER_READ = 200
_SMALL_MODEL_BYTES = 4 * 2**30  # per rank; a step takes about two milliseconds at most
FEWEST_SEQUENCES, _MOST_SEQUENCES = 512, 2048
BYTES_PER_LOGIT = 8  # of a decode step: in bf16, gathered over tensor-parallel ranks, and in float32 for filtering


@dataclass(frozen=True)
class Pacing:
    """The sizes by which the engine schedules its work on a device.

    The defaults suit a CPU, where the host is the device and every token costs the same.

    Attributes:
        page_size: positions per page of the KV cache. With None, a page holds a whole sequence, as a CPU's attention is
            a matmul of contiguous tensors.
        prefill_step: prefills are padded to a multiple of so many tokens.
        steps_per_turn: decode steps in a turn, that is, between two reads of the sampled tokens by the host.
        turns_ahead: turns that are queued before the host reads the tokens of an earlier one.
        pads_batches: decode steps have only the sizes of `graph_size`.
        cheap_batch: adaptive sampling starts surplus samples only up to a batch of this size, which costs a decode step
            little more than one sequence. With None, it also starts them to save a round; see `Speculation`.
        least_saved: tokens that a common prefix must save to be worth a prefill of its own.
    """

    page_size: int | None = None
    prefill_step: int = 1
    steps_per_turn: int = 1
    turns_ahead: int = 0
    pads_batches: bool = False
    cheap_batch: int | None = 12
    least_saved: int = 64


# A sequence wastes half a page on average.
PAGE_SIZE, _SMALL_PAGE = 64, 16
# cuBLAS picks a different kernel for nearly every number of tokens, and loading one makes the host wait for all copies
# in flight: 0.2 s if they are the optimizer state. With padding, a given number of prompts yields only a few sizes,
# whose kernels are loaded in the first steps. On average 128 tokens are padding, 3 % of 4096; below 256 tokens the
# share is larger, but there a GEMM takes as long as reading its weights.
PREFILL_STEP = 256


def pacing_for(has_kernels: bool, weight_bytes: int) -> Pacing:
    """Return the generation engine's scheduling sizes for a device and a model whose weights take `weight_bytes`.

    With custom GPU kernels, the KV cache is paged and batches are padded. Without them, the CPU defaults apply even on
    a GPU: torch's attention reads lengths on the host, which a CUDA graph cannot do.
    """
    if not has_kernels:
        return Pacing()
    steps_per_turn = 4 if weight_bytes < _SMALL_MODEL_BYTES else 2
    return Pacing(
        PAGE_SIZE, PREFILL_STEP, steps_per_turn, turns_ahead=1, pads_batches=True, cheap_batch=None,
        least_saved=4 * PREFILL_STEP,
    )  # fmt: skip


def page_size_for(pacing: Pacing, num_shared: int, num_own: int) -> int | None:
    """Return the page size of the KV cache, or None if a page holds a whole sequence.

    The page size of `pacing` is used if it has one. Otherwise, pages are small if that lets a decode step read a long
    shared prefix once. Without kernels, a sequence's own pages are then gathered in each step, which triples the cost
    of reading them.

    Args:
        num_shared, num_own: the mean number of a sequence's tokens inside and outside its shared prefix.
    """
    return pacing.page_size or (_SMALL_PAGE if num_shared > 2 * (num_own + _SMALL_PAGE) else None)


def break_even_batch(weight_bytes: int, sequence_bytes: int) -> int:
    """Return the batch size at which a decode step's sequences cost as much as the step's fixed overhead.

    Args:
        sequence_bytes: the size of the KV cache and recurrent state of a typical sequence.
    """
    return (weight_bytes + _OVERHEAD_BYTES) // (sequence_bytes + weight_bytes // _TOKENS_PER_READ + 1)


def concurrent_sequences(memory: int, sequence_bytes: int, num_logits: int) -> int:
    """Return how many sequences to decode at once: the lower of a limit for the KV cache and a limit for the logits.

    The first limit is how many caches of `sequence_bytes` (a sequence at its greatest length) fit in `memory` bytes,
    clamped between `FEWEST_SEQUENCES` and `_MOST_SEQUENCES`. It may exceed what fits, because most long responses end
    early and the scheduler admits only sequences that have pages. The second limit is how many rows of `num_logits`
    logits fit in an eighth of `memory`, but at least 16.
    """
    for_cache = max(FEWEST_SEQUENCES, min(_MOST_SEQUENCES, memory // max(1, sequence_bytes) // 256 * 256))
    for_logits = memory // 8 // (BYTES_PER_LOGIT * num_logits)  # in the memory that the KV cache leaves
    return min(for_cache, max(16, for_logits // 16 * 16))

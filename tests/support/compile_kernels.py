"""Compiles every Triton kernel for GPUs that are not here, and checks that it fits their shared memory.

    make test-kernels ARGS="--gpus B200 T4 --cases decode"

Nothing is launched, so this says nothing about results; `tests/gpu` does. Each case runs with several batch sizes, and
fails if they need more than two variants of a kernel.
"""

import argparse
import multiprocessing
import re
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.experts import Experts, Linears
from nemo_aligner.layers.ops import Branch
from nemo_aligner.layers.packed_attention import PackedSequences

# Compute capability, KiB of shared memory for a program (CUDA's programming guide), and multiprocessors.
GPUS = {
    "T4": (75, 64, 40), "A100": (80, 163, 108), "RTX4090": (89, 99, 128), "H100": (90, 227, 132),
    "B200": (100, 227, 148), "RTX5090": (120, 99, 170),
}  # fmt: skip
WITH_ALL_KERNELS = ("H100", "RTX4090")  # the one has kernels of its own, and the other little shared memory
SILU = Activation("silu", torch.nn.functional.silu, True)
BATCH_SIZES = (37, 43, 53, 59, 61)


def cases(dtype):
    """By name, functions of the number of tokens. Sizes are those of models of 4 to 30 billion parameters."""
    from nemo_aligner.generation import sampling_kernels
    from nemo_aligner.layers.kernels import (
        decode_attention,
        embedding,
        experts,
        heads,
        ops,
        packed_attention,
        products,
        target_logprobs,
    )

    def empty(*shape, dtype=dtype):
        return torch.empty(shape, dtype=dtype)

    def floats(*shape):
        return empty(*shape, dtype=torch.float32)

    def ids(*shape, dtype=torch.int64):
        return torch.zeros(shape, dtype=dtype)

    def rms(size):
        return SimpleNamespace(weight=empty(size), bias=None, eps=1e-5, is_rms=True, zero_centered=False)

    def norm(count):
        x = empty(count, 8192)
        ops.add_norm(x, Branch(x), rms(8192))
        ops.norm_gradient(x, rms(8192), x, x, floats(8, 8192), None)

    def activation(count):
        ops.activated(empty(count, 8192), SILU)
        ops.activation_gradient(empty(count, 8192), empty(count, 4096), SILU, None)

    def rope(count):
        layer = SimpleNamespace(heads=(8, 6, 128), query_norm=rms(128), key_norm=rms(128), attention=AttentionOptions())
        x, angles = empty(count, 8, 6, 128), floats(count, 2, 64)
        heads.prepare_heads(x, layer, angles)
        heads.heads_gradient_(x, x, layer, angles, None, floats(8, 128), None, floats(8, 128), None)

    def matmul(count):
        products.product_in_parts(empty(count, 8192), empty(2048, 8192))
        products.product(empty(count, 2048), empty(4096, 2048), None, SILU)

    def decode(count, size, num_pages=32):
        keys = empty(4, 8, 64, size)
        _, attend = decode_attention.plan_attention(ids(count), ids(count, num_pages, dtype=torch.int32), keys, 4, None)
        attend(empty(count, 8, 6, size), keys, keys, AttentionOptions())

    def packed(count, size):
        sequences = PackedSequences.of([count])
        result = packed_attention.attention_of_heads(empty(count, 4, 6, size), sequences, AttentionOptions())
        if result is not NotImplemented:
            result[1](result[0])

    def moe(count):
        fc1, fc2 = Linears(empty(16, 1536, 2048).unbind()), Linears(empty(16, 2048, 768).unbind())
        experts.mixture_in_parts(empty(count, 2048), Experts(empty(16, 2048), fc1, fc2, SILU, 2, False))
        x, matrices = empty(64 * count, 256).requires_grad_(), [empty(512, 256).requires_grad_() for _ in range(4)]
        y = experts.grouped_product(x, torch.full([4], 16 * count), matrices)
        y.backward(y)

    def loss(count):
        logits, each = empty(count, 16384), floats(count)
        target_logprobs.add_piece_(each, each, each, logits, ids(count), 0)
        target_logprobs.piece_gradient(logits, ids(count), 0, each, each, each)
        embedding.add_rows_(floats(64, 4096), ids(count), empty(count, 4096))

    def sampling(count):
        settings = SimpleNamespace(draws_from_all=True, temperature=0.7)
        rows = SimpleNamespace(
            tokens_RT=ids(512, 1024), position_R=ids(512), prompt_length_R=ids(512), logprob_RL=floats(512, 512),
            is_done_R=ids(512, dtype=torch.bool), is_invalid_R=ids(512, dtype=torch.bool),
            is_end_V=ids(151_936, dtype=torch.bool), uniform_RL=empty(512, 512, dtype=torch.float64),
            decoding=SimpleNamespace(max_length=512, min_length=1, num_tokens=151_936, sampling=settings),
        )  # fmt: skip
        logits = empty(count, 151_936)
        sampled = sampling_kernels.draw_next(logits, rows)
        sampling_kernels.note_logprobs_(logits, sampled, rows)
        sampling_kernels.advance_(sampled, rows)
        sampling_kernels.progress(ids(count), rows, 4)

    found = {f"decode {size}": lambda count, size=size: decode(count, size) for size in (64, 128, 256, 512)}
    if dtype == torch.float32:  # only attention has other tiles in float32
        return found
    found |= {
        "decode few": lambda count: decode(count, 64, 12),
        "decode many": lambda count: decode(256 + count, 64, 12),
    }
    found |= {f"packed {size}": lambda count, size=size: packed(count, size) for size in (64, 128, 256)}
    return found | {each.__name__: each for each in (norm, activation, rope, matmul, moe, loss, sampling)}


def pretend(capability, shared_bytes, num_multiprocessors):
    """Make Triton compile for this GPU in place of launching. Returns the list to which compiled kernels are added."""
    import triton
    from triton.backends.compiler import GPUTarget

    target, launched, run = GPUTarget("cuda", capability, 32), [], triton.JITFunction.run
    driver = {"get_current_device": lambda: 0, "get_current_stream": lambda device: 0}
    triton.runtime.driver.set_active(SimpleNamespace(get_current_target=lambda: target, **driver))

    def compile_only(kernel, *args, warmup, **kwargs):
        compiled = run(kernel, *args, warmup=True, **kwargs)
        if compiled.metadata.shared > shared_bytes:
            raise triton.OutOfResources(compiled.metadata.shared, shared_bytes, "shared memory")
        launched.append((f"{kernel.fn.__module__}.{kernel.fn.__name__}", compiled))

    triton.JITFunction.run = compile_only
    torch.cuda.get_device_capability = lambda device=None: divmod(capability, 10)
    from nemo_aligner.layers.kernels import hopper, launch

    early, is_hopper = launch.early_launch(torch.device("cuda")), hopper.can_run(torch.device("cuda"))
    launch.early_launch, hopper.can_run = lambda device: early, lambda device: is_hopper
    launch.shared_memory, launch.num_multiprocessors = lambda device: shared_bytes, lambda device: num_multiprocessors
    return launched


def check(name, pattern):
    """Prints a line for each case. Returns the number of failures, and the names of the compiled kernels."""
    capability, kib, num_multiprocessors = GPUS[name]
    launched, num_failed = pretend(capability, kib * 1024, num_multiprocessors), 0
    for dtype in (torch.float32, torch.bfloat16 if capability >= 80 else torch.float16):
        for case, call in cases(dtype).items():
            if not re.search(pattern, case):
                continue
            first = len(launched)
            try:
                variants = []
                for count in BATCH_SIZES:
                    call(count)
                    variants.append(Counter(kernel for kernel, _ in {(x, y.hash) for x, y in launched[first:]}))
                again = [kernel for kernel, count in variants[-1].items() if count > 2 * variants[0][kernel]]
                assert not again, f"other batch sizes compile {', '.join(again)} again"
                sizes = [compiled.metadata.shared for _, compiled in launched[first:]]
                result = f"{max(sizes) / 1024:.0f} of {kib} KiB" if sizes else "left to torch"
            except Exception as error:
                result, num_failed = f"FAILED {type(error).__name__}: {str(error)[-300:]}", num_failed + 1
            print(f"{name:8} {case:11} {str(dtype).removeprefix('torch.'):9} {result}", flush=True)
    return num_failed, {kernel for kernel, _ in launched}


def all_kernels():
    root = Path(__file__).parents[2]
    return {
        f"{'.'.join(file.relative_to(root).with_suffix('').parts)}.{name}"
        for file in (root / "nemo_aligner").rglob("*.py")
        for name in re.findall(r"^@\w+\.jit\b[^@]*?^def (\w+)\(", file.read_text(), re.MULTILINE)
        if name.endswith("_kernel")
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gpus", nargs="+", choices=GPUS, default=list(GPUS))
    parser.add_argument("--cases", default="", help="a regular expression")
    args = parser.parse_args()
    with multiprocessing.get_context("fork").Pool(2, maxtasksperchild=1) as pool:  # a process pretends one GPU
        results = pool.starmap(check, [(name, args.cases) for name in args.gpus], chunksize=1)
    is_complete = not args.cases and {*WITH_ALL_KERNELS} <= {*args.gpus}
    missing = all_kernels().difference(*(compiled for _, compiled in results)) if is_complete else set()
    for kernel in sorted(missing):
        print(f"FAILED: no case compiles {kernel}")
    sys.exit(int(bool(missing) or any(num_failed for num_failed, _ in results)))


if __name__ == "__main__":
    main()

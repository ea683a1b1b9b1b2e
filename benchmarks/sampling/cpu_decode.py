"""Milliseconds per decode step on a CPU in float32, beside the machine's limit and llama.cpp.

    python -m benchmarks.sampling.cpu_decode [--model NAME] [--llama-bench PROGRAM --gguf FILE] [--save FILE]

The limit is the larger of two times: reading every weight once, and the matmuls at the speed of a large one. The
baseline multiplies with oneDNN on the weights as they are. A shared machine changes its speed within
seconds, so our steps alternate with the baseline's, after prompts of 16 tokens. Times are medians, and include drawing
the token, but not the one-time copy of the weights. PROGRAM is llama.cpp's `llama-batched-bench`.
"""

import argparse
import json
import statistics
import subprocess
import time
import timeit
from functools import partial
from pathlib import Path
from unittest import mock

import torch

from benchmarks.support.report import hardware
from nemo_aligner import load_policy
from nemo_aligner.compat.torch import cpu_linear
from nemo_aligner.data.rollout import Prompt
from nemo_aligner.generation import reordered_weights
from nemo_aligner.generation.micro_batch import MicroBatch

BATCH_SIZES = (1, 2, 4, 8, 16, 32, 64)
NUM_PROMPT_TOKENS, NUM_STEPS = 16, 32


def step_times(policy, batch_size: int) -> tuple[float, float]:
    """Seconds of our step, and of the baseline's."""
    seconds, step, mkl_rows = [], MicroBatch._step, cpu_linear._MKL_ROWS

    def timed_step(micro_batch: MicroBatch, *arguments: int) -> None:
        if is_baseline := len(seconds) % 2:
            micro_batch.reordered.chunks = micro_batch._weights
        with mock.patch.object(cpu_linear, "_MKL_ROWS", 0 if is_baseline else mkl_rows):
            start = time.perf_counter()
            step(micro_batch, *arguments)
            seconds.append(time.perf_counter() - start)

    prompts = [Prompt(100 + row + torch.arange(NUM_PROMPT_TOKENS), row) for row in range(batch_size)]
    with (
        mock.patch.object(MicroBatch, "_step", timed_step),
        mock.patch.object(reordered_weights, "_COST", 0),
        policy.sampler.sampling({"max_length": NUM_STEPS}),
    ):
        list(policy.roll_out([prompts], 1))
    return statistics.median(seconds[::2]), statistics.median(seconds[1::2])


def llama_times(program: str, gguf: str) -> list[float]:
    sizes = ",".join(map(str, BATCH_SIZES))
    command = [
        program, "-m", gguf, "-t", torch.get_num_threads(), "-c", 256 * max(BATCH_SIZES), "-npp", NUM_PROMPT_TOKENS,
        "-ntg", NUM_STEPS, "-npl", sizes, "--output-format", "jsonl",
    ]  # fmt: skip
    output = subprocess.check_output(list(map(str, command)), text=True, stderr=subprocess.DEVNULL)
    return [json.loads(line)["t_tg"] / NUM_STEPS for line in output.splitlines() if line.startswith("{")]


def limits(num_parameters: int) -> list[float]:
    def shortest(work) -> float:
        return min(timeit.repeat(work, number=1, repeat=5))

    square = torch.randn(2048, 2048)
    reading = shortest(torch.ones(num_parameters).sum)
    matmul = min(shortest(partial(each, square, square)) for each in (torch.matmul, cpu_linear.linear))
    return [max(reading, matmul / 2048**3 * num_parameters * size) for size in BATCH_SIZES]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--llama-bench", help="path of llama-batched-bench")
    parser.add_argument("--gguf", help="the same model as a float32 GGUF file")
    parser.add_argument("--save", type=Path)
    args = parser.parse_args()
    policy = load_policy(args.model, f"model.rs.length_params.min_length={NUM_STEPS - 1}")
    ours, baseline = zip(*(step_times(policy, size) for size in BATCH_SIZES), strict=True)
    seconds = {"ours": ours, "baseline": baseline, "limit": limits(sum(x.numel() for x in policy.parameters()))}
    if args.llama_bench:
        seconds["llama.cpp"] = llama_times(args.llama_bench, args.gguf)
    print(f"{'sequences':10}", *(f"{size:6}" for size in BATCH_SIZES))
    for name, times in seconds.items():
        print(f"{name:10}", *(f"{1e3 * each:6.0f}" for each in times))
    if args.save:
        record = {"machine": hardware(), "model": args.model, "batch_sizes": BATCH_SIZES, "seconds": seconds}
        args.save.write_text(json.dumps(record) + "\n")


if __name__ == "__main__":
    main()

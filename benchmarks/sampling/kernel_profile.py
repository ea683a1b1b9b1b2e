"""Sampling throughput on GSM8K prompts, and the GPU time of each kernel.

    python -m benchmarks.sampling.kernel_profile HuggingFaceTB/SmolLM2-360M-Instruct openai/gsm8k:main:train

For each batch, a first phase compiles the kernels, a second is timed, and a third is profiled. Kernels overlap, so each
is charged from the end of the one before it. On a CPU, torch's operators take their place.
"""

import argparse
import itertools
import time
from collections import Counter
from typing import Any

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from torch.profiler import ProfilerActivity, profile

from benchmarks.gsm8k.task import INSTRUCTION
from nemo_aligner import load_policy
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile

NUM_SAMPLES, NUM_SHOWN = 4, 14


def sample(policy: Any, prompts: list[str], max_length: int) -> tuple[int, float]:
    """The number of sampled tokens, and the seconds."""
    start = time.perf_counter()
    groups = list(policy.sample(prompts, NUM_SAMPLES, max_length=max_length, seed=0))
    return sum(len(each.response) for group in groups for each in group), time.perf_counter() - start


def print_profile(policy: Any, prompts: list[str], max_length: int) -> None:
    on_gpu = torch.cuda.is_available()
    with profile(activities=[ProfilerActivity.CUDA if on_gpu else ProfilerActivity.CPU]) as recorded:
        sample(policy, prompts, max_length)
    assert recorded.profiler is not None
    device = torch.autograd.DeviceType.CUDA if on_gpu else torch.autograd.DeviceType.CPU
    # The raw events: torch needs minutes to build its own table of a million kernels.
    events = (each for each in recorded.profiler.kineto_results.events() if each.device_type() == device)
    nanoseconds, launches, busy_until = Counter[str](), Counter[str](), 0
    for start, end, name in sorted((each.start_ns(), each.end_ns(), each.name()[:70]) for each in events):
        nanoseconds[name] += max(end, busy_until) - max(start, busy_until)
        launches[name] += 1
        busy_until = max(end, busy_until)
    print(f"  busy for {nanoseconds.total() / 1e9:.2f} s")
    for name, total in nanoseconds.most_common(NUM_SHOWN):
        print(f"  {total / 1e9:6.3f} s {launches[name]:8,} x {total / launches[name] / 1e3:7.1f} us  {name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("problems", help="dataset name or file, with the column question")
    parser.add_argument("--prompts", type=int, nargs="+", default=[128, 512], help="per phase, with 4 responses each")
    parser.add_argument("--max-length", type=int, default=512)
    args = parser.parse_args()
    problems = itertools.islice(iter(PromptFile(args.problems, RecordForm())), max(args.prompts))
    prompts = [f"{problem['question']}\n\n{INSTRUCTION}" for problem in problems]
    policy = load_policy(args.model, f"model.rs.generation.max_rows_in_flight={NUM_SAMPLES * len(prompts)}")
    for count in args.prompts:
        batch = prompts[:count]
        _, (num_tokens, seconds) = (sample(policy, batch, args.max_length) for _ in range(2))
        rate = f"{num_tokens / seconds:,.0f} tokens/s"
        print(f"{len(batch)} x {NUM_SAMPLES} responses: {num_tokens:,} tokens in {seconds:.2f} s, {rate}")
        print_profile(policy, batch, args.max_length)


if __name__ == "__main__":
    main()

"""Sampling time with a KV cache for half or a quarter of the sequences, relative to one for all of them.

    python -m benchmarks.sampling.small_cache cpu [--model NAME]   # a real model, by the clock
    python -m benchmarks.sampling.small_cache gpu                  # a paged cache, on the GPU of `simulated_gpu.py`

A full cache has room for each sequence at its greatest length. A small one gets a part of that memory, which its
prompts must share.
"""

import argparse
import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import nemo_aligner.compat.quiet_imports  # noqa: F401

# isort: split
from benchmarks.sampling import scheduling
from benchmarks.sampling.simulated_gpu import Device
from benchmarks.support.report import hardware
from nemo_aligner import load_policy
from nemo_aligner.compat import cpu
from nemo_aligner.generation import micro_batch
from nemo_aligner.generation.micro_batch import MicroBatch

NUM_REPEATS = 3


@contextlib.contextmanager
def noting_sequence_bytes() -> Iterator[list[int]]:
    """Yield a list that gets the bytes that all running sequences of each new cache need at their greatest length."""
    found, begin = [], MicroBatch.begin

    def noting(self: MicroBatch, *arguments: Any) -> None:
        begin(self, *arguments)
        # The simulated GPU replaces this method on the instance, with the size for a real model.
        found.append(self._scheduler.num_slots * MicroBatch._sequence_bytes(self, self._cache.capacity))

    with mock.patch.object(MicroBatch, "begin", noting):
        yield found


def compare(name: str, seconds: Callable[[], float]) -> None:
    """Print the median seconds with each cache, from alternating runs."""
    with noting_sequence_bytes() as found:
        seconds()
    times: dict[int, list[float]] = {1: [], 2: [], 4: []}
    for _, divisor in itertools.product(range(NUM_REPEATS), times):
        smaller = mock.patch.object(micro_batch, "usable_memory", return_value=found[0] // divisor)
        with smaller if divisor > 1 else contextlib.nullcontext():
            times[divisor].append(seconds())
    full, half, quarter = map(statistics.median, times.values())
    print(f"{name}: {full:.2f} s; {half / full:.2f} times with half, {quarter / full:.2f} with a quarter", flush=True)


def on_cpu(model: str) -> None:
    policy = load_policy(model)
    print(f"{model}, {hardware()}")

    def seconds(num_prompts: int, n: int, max_length: int) -> float:
        prompts = [f"What is the square of {100 + row}? Answer with one number." for row in range(num_prompts)]
        policy.seed_sampling(0)
        start = time.perf_counter()
        policy.respond(prompts, n=n, max_length=max_length, seed=0)
        return time.perf_counter() - start

    for sizes in ((64, 1, 4), (8, 8, 24)):
        compare("{} prompts x {} responses of up to {} tokens".format(*sizes), partial(seconds, *sizes))


def on_simulated_gpu() -> None:
    cpu.enable()
    with tempfile.TemporaryDirectory() as folder:
        actor = scheduling.tiny_actor(Path(folder), [])
    rates = dict.fromkeys(scheduling.prompts(128), 0.3)

    def seconds(wanted: int, most: int) -> float:
        return statistics.mean(scheduling.seconds_of_phases(actor, Device(), rates, wanted, most))

    compare("128 prompts x 8", partial(seconds, 8, 8))
    compare("128 prompts, adaptive up to 4", partial(seconds, 1, 4))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("device", choices=["cpu", "gpu"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    args = parser.parse_args()
    on_cpu(args.model) if args.device == "cpu" else on_simulated_gpu()


if __name__ == "__main__":
    main()

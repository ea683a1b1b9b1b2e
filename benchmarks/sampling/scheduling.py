"""The host's share of sampling, and the time of adaptive sampling, without a GPU; see `simulated_gpu.py`.

    python -m benchmarks.sampling.scheduling host        # host time per token, with 2,048 sequences
    python -m benchmarks.sampling.scheduling adaptive    # simulated time, relative to sampling all responses
    python -m benchmarks.sampling.scheduling wide        # simulated time per update, with several updates per phase

To measure version 0.4.0, copy both files into its checkout.
"""

import argparse
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import nemo_aligner.compat.quiet_imports  # noqa: F401

# isort: split
import torch

from benchmarks.sampling.simulated_gpu import MAX_LENGTH, Device, simulate_phase, simulated_gpu
from nemo_aligner.compat import cpu
from nemo_aligner.data.rollout import Prompt
from nemo_aligner.generation.need import Need
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.tiny import load_actor, save_tiny_llama

NUM_PROMPTS, MOST, NUM_PHASES = 64, 32, 6
STEPS = ((128, 4), (NUM_PROMPTS, MOST))  # prompts and budget: the defaults of `train` now, and in version 0.4.0
UPDATES = (1, 2, 4, 8)  # per sampling phase
COSTS = {"as measured": (1.5e-3, 7e-6), "at the bandwidth limit": (1.5e-3, 3e-6)}  # seconds per step and per token


def tiny_actor(folder: Path, end_strings: list[str]) -> Any:
    """Its KV cache is so small that copies of pages take no time."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 4}
    convert_on_cpu(save_tiny_llama(folder / "hf", **sizes, num_key_value_heads=1), folder / "tiny.nemo")
    rs = {
        "length_params.max_length": MAX_LENGTH, "sampling_params.end_strings": end_strings,
        "sampling_params.use_greedy": False, "generation": {"backend": "engine", "max_rows_in_flight": 2048},
    }  # fmt: skip
    actor = load_actor(folder / "tiny.nemo", rs=rs, micro_batch_size=1, global_batch_size=1)
    actor.prepare_for_inference()
    return actor


def prompts(number: int) -> list[Prompt]:
    dice = random.Random(0)
    return [Prompt(torch.tensor(dice.choices(range(1, 250), k=dice.randint(60, 140))), row) for row in range(number)]


def text_ids(actor: Any) -> list[int]:
    return actor.tokenizer.text_to_ids("She buys 3 boxes of 12 eggs, so she has 36 eggs. Then she uses 4 of them.\n")


def host_time(actor: Any) -> None:
    device, batch, times = Device(), prompts(NUM_PROMPTS), []
    with simulated_gpu(device, actor.tokenizer.eos_id, text_ids(actor)):
        for phase in range(NUM_PHASES):
            actor.seed_sampling(phase)
            device.real_s, start = 0.0, time.thread_time()
            stream = actor.begin_rollouts([batch], {prompt: Need(MOST, MOST) for prompt in batch})
            (rollouts,) = stream.in_order([batch], MOST)
            seconds, num_tokens = (
                time.thread_time() - start - device.real_s,
                sum(len(each.response) for each in rollouts),
            )
            times.append(1e6 * seconds / num_tokens)
    times = times[1:]
    print(
        f"{len(rollouts)} sequences of {num_tokens / len(rollouts):.0f} tokens: {statistics.median(times):.2f} µs of "
        f"host time per token ({min(times):.2f} to {max(times):.2f})"
    )


def seconds_of_phases(actor: Any, device: Device, rates: dict[Prompt, float], wanted: int, most: int) -> list[float]:
    """Each phase's simulated time."""
    actor.sampler.generator._engine, times = None, []
    with simulated_gpu(device, actor.tokenizer.eos_id, text_ids(actor)):
        for phase in range(NUM_PHASES):
            actor.seed_sampling(phase)
            device.clock_s = 0.0
            simulate_phase(actor, device, rates, wanted, most)
            times.append(device.clock_s)
    return times


def adaptive_time(actor: Any, num_prompts: int, most: int) -> None:
    dice, batch = random.Random(0), prompts(num_prompts)
    workloads = {f"{rate:.0%}": dict.fromkeys(batch, rate) for rate in (0.03, 0.1, 0.3, 0.5, 0.9)}
    for rate in (0.1, 0.5):  # real prompts differ
        workloads[f"{rate:.0%}, uneven"] = {prompt: dice.betavariate(rate, 1 - rate) for prompt in batch}
    for name, costs in COSTS.items():
        print(f"{num_prompts} x {most}, {name}: {1e3 * costs[0]:g} ms per step and {1e6 * costs[1]:g} µs per token")
        everything = seconds_of_phases(actor, Device(*costs), dict.fromkeys(batch, 0.0), most, most)
        for label, rates in workloads.items():
            times = seconds_of_phases(actor, Device(*costs), rates, 1, most)
            first, later = times[0] / everything[0], sum(times[1:]) / sum(everything[1:])
            print(f"  pass rate {label:12} {later:.2f} of {everything[-1]:.1f} s; first step {first:.2f}", flush=True)


def wide_phase_time(actor: Any) -> None:
    (per_update, most), dice = STEPS[0], random.Random(0)
    for name, costs in COSTS.items():
        print(f"seconds of sampling per update of {per_update} x {most}, {name}")
        for rate in (0.1, 0.5):
            seconds = []
            for updates in UPDATES:
                rates = {prompt: dice.betavariate(rate, 1 - rate) for prompt in prompts(updates * per_update)}
                times = seconds_of_phases(actor, Device(*costs), rates, 1, most)
                seconds.append(f"{updates}: {statistics.mean(times[1:]) / updates:.2f}")
            print(f"  pass rate {rate:.0%}, uneven; updates per phase {', '.join(seconds)}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["host", "adaptive", "wide"])
    parser.add_argument("--end", action="append", default=[], help="a stop string")
    args = parser.parse_args()
    cpu.enable()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder, torch.no_grad():
        actor = tiny_actor(Path(folder), args.end)
        if args.what == "host":
            host_time(actor)
        elif args.what == "wide":
            wide_phase_time(actor)
        else:
            for num_prompts, most in STEPS:
                adaptive_time(actor, num_prompts, most)


if __name__ == "__main__":
    main()

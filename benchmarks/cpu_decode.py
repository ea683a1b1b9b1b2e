"""Milliseconds per decode step on a CPU in float32, beside the machine's limit, llama.cpp and another checkout.

    python -m benchmarks.cpu_decode [--baseline CHECKOUT] [--llama-bench PROGRAM --gguf FILE] [--save FILE]

The limit is the larger of two times: reading every weight once, and the matmuls at the speed of a large one. A step's
time is the median over the last 32 of 64 steps, including scheduling and sampling, after prompts of 16 tokens. The
engines alternate, each in its own process, and the shortest of the rounds counts. PROGRAM is `llama-batched-bench`.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
import timeit
from functools import partial
from pathlib import Path
from unittest import mock

import torch

BATCH_SIZES = (1, 2, 4, 8, 16, 32, 64)
NUM_PROMPT_TOKENS, NUM_STEPS = 16, 64


def our_times(model: str) -> dict:
    """With the `nemo_aligner` on the path: the number of parameters, and seconds per step for each batch size."""
    from nemo_aligner import load_policy
    from nemo_aligner.generation.engine import Engine
    from nemo_aligner.rollout import Prompt

    policy, seconds, engine_step = load_policy(model), [], Engine.step

    def timed_step(engine: Engine) -> list:
        start, finished = time.perf_counter(), engine_step(engine)
        if engine.tokens_per_step:
            seconds.append(time.perf_counter() - start)
        return finished

    def step_time(batch_size: int) -> float:
        prompts = [Prompt(100 + row + torch.arange(NUM_PROMPT_TOKENS), row) for row in range(batch_size)]
        with policy.sampling(NUM_STEPS, 0, None, {}), policy.sampling_by({}, NUM_STEPS):
            policy.length_params["min_length"] = NUM_STEPS
            list(policy.roll_out([prompts], 1))
        return statistics.median(seconds[-NUM_STEPS // 2 :])

    with mock.patch.object(Engine, "step", timed_step):
        return {"parameters": sum(x.numel() for x in policy.parameters()), "seconds": list(map(step_time, BATCH_SIZES))}


def times_of_checkout(checkout: Path, model: str) -> dict:
    command = [sys.executable, __file__, "--model", model, "--worker"]
    output = subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(checkout)}, text=True)
    return json.loads(output.splitlines()[-1])


def llama_times(program: str, gguf: str) -> dict:
    sizes = ",".join(map(str, BATCH_SIZES))
    command = [
        program, "-m", gguf, "-t", torch.get_num_threads(), "-c", 256 * max(BATCH_SIZES), "-npp", NUM_PROMPT_TOKENS,
        "-ntg", NUM_STEPS, "-npl", sizes, "--output-format", "jsonl",
    ]  # fmt: skip
    output = subprocess.check_output(list(map(str, command)), text=True, stderr=subprocess.DEVNULL)
    return {"seconds": [json.loads(line)["t_tg"] / NUM_STEPS for line in output.splitlines() if line.startswith("{")]}


def limits(num_parameters: int) -> list[float]:
    from nemo_aligner.compat.torch.cpu_linear import linear

    def shortest(work) -> float:
        return min(timeit.repeat(work, number=1, repeat=5))

    square = torch.randn(2048, 2048)
    reading = shortest(torch.ones(num_parameters).sum)
    per_multiplication = min(shortest(partial(each, square, square)) for each in (torch.matmul, linear)) / 2048**3
    return [max(reading, per_multiplication * num_parameters * size) for size in BATCH_SIZES]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--llama-bench", help="path of llama-batched-bench")
    parser.add_argument("--gguf", help="the same model as a float32 GGUF file")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--save", type=Path)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        print(json.dumps(our_times(args.model)))
        return
    from benchmarks.report import ROOT, hardware

    engines = {"ours": partial(times_of_checkout, ROOT, args.model)}
    if args.baseline:
        engines["baseline"] = partial(times_of_checkout, args.baseline, args.model)
    if args.llama_bench:
        engines["llama.cpp"] = partial(llama_times, args.llama_bench, args.gguf)
    rounds = []
    for _ in range(args.rounds):
        measured = {name: measure() for name, measure in engines.items()}
        limit = limits(measured["ours"]["parameters"])
        rounds.append({**{name: each["seconds"] for name, each in measured.items()}, "limit": limit})
    print(f"{'sequences':10}", *(f"{size:6}" for size in BATCH_SIZES))
    for name in rounds[0]:
        print(f"{name:10}", *(f"{1e3 * min(times):6.0f}" for times in zip(*(x[name] for x in rounds), strict=True)))
    if args.save:
        record = {"machine": hardware(), "model": args.model, "batch_sizes": BATCH_SIZES, "seconds": rounds}
        args.save.write_text(json.dumps(record) + "\n")


if __name__ == "__main__":
    main()

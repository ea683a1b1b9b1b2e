"""The engine's GPU scheduling path on a CPU, with a model step that only ends each sequence at a GSM8K-like length.

A sequence's length and reward follow from its random numbers, so they do not depend on the schedule.
"""

import contextlib
import heapq
import itertools
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch

from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.generation import engine
from nemo_aligner.sampling.budget import Budget, PromptGroup

MAX_LENGTH = 512
WEIGHT_BYTES, BYTES_PER_POSITION = 724_000_000, 40_960  # of SmolLM2-360M


@dataclass
class Device:
    """
    Attributes:
        step_s, token_s: the simulated cost of a decode step, and of each sequence in it. A prefilled token costs a
            tenth of a decoded one.
        clock_s: simulated seconds so far.
        real_s: CPU seconds that the stand-ins for the model have taken.
    """

    step_s: float = 1.5e-3
    token_s: float = 7e-6
    clock_s: float = 0.0
    real_s: float = 0.0


@contextlib.contextmanager
def simulated_gpu(device: Device, end_id: int, text_ids: Sequence[int]) -> Iterator[None]:
    """Context manager in which new engines are paced as on a GPU. Responses repeat `text_ids`."""
    runner = getattr(engine, "MicroBatch", None) or engine.Lane  # the latter in version 0.4.0
    module, begin, text_T = sys.modules[runner.__module__], runner.begin, torch.tensor(text_ids)

    def step(micro_batch: Any, num_rows: int, chunk: int) -> None:
        start, batch = time.thread_time(), getattr(micro_batch, "_batch", None) or micro_batch._device_rows
        # log-normal, with a mean of 325 tokens after truncation
        length_B = (305 * (0.5 * torch.special.ndtri(batch.uniform_RL[:num_rows, 0])).exp()).clamp(min=2)
        generated_B = batch.num_generated(num_rows)
        token_B = text_T[(generated_B + (batch.uniform_RL[:num_rows, 1] * 2**20).long()) % len(text_T)]
        module.advance_(torch.where(generated_B + 1 >= length_B, end_id, token_B), batch)
        device.clock_s += device.step_s + device.token_s * len(
            micro_batch.running if hasattr(micro_batch, "running") else micro_batch.in_flight
        )
        device.real_s += time.thread_time() - start

    def prefill(micro_batch: Any, action: Any, *_: object) -> None:
        device.clock_s += device.step_s + device.token_s * action.num_tokens / 10

    def paced_begin(micro_batch: Any, *arguments: object) -> None:
        if hasattr(micro_batch, "pacing"):
            micro_batch.pacing = module.pacing_for(True, WEIGHT_BYTES)
            micro_batch._weight_bytes, micro_batch._sequence_bytes = (
                WEIGHT_BYTES,
                lambda length: length * BYTES_PER_POSITION,
            )
        else:  # version 0.4.0
            (
                micro_batch._page_size,
                micro_batch._prefill_step,
                micro_batch._steps_a_turn,
                micro_batch._snapshots_behind,
            ) = 64, 256, 2, 1
        begin(micro_batch, *arguments)

    with mock.patch.multiple(runner, begin=paced_begin, _step=step, _prefill=prefill):
        yield


def simulate_phase(
    actor: Any, device: Device, pass_rates: dict[Prompt, float], num_wanted: int, most: int, reward_s: float = 0.05
) -> dict[Prompt, list[Rollout]]:
    """Sample until each prompt has `num_wanted` passing responses of at most `most`; returns those that were scored.

    Every reward arrives `reward_s` simulated seconds after its response.
    """
    budget = Budget(most, lambda scored: accepted(scored, num_wanted), num_wanted, most)
    groups = {prompt: PromptGroup(prompt, budget) for prompt in pass_rates}
    needs = {prompt: group.need() for prompt, group in groups.items()}
    stream, order = actor.begin_rollouts([list(needs)], needs), itertools.count()
    due: list[tuple[float, int, Rollout]] = []
    scored: dict[Prompt, list[Rollout]] = defaultdict(list)
    while not stream.is_done or due:
        for rollout in () if stream.is_done else stream.step():
            if needs[rollout.prompt].includes(rollout.number):
                heapq.heappush(due, (device.clock_s + reward_s, next(order), rollout))
        if due and (stream.is_done or stream.is_waiting):
            device.clock_s = max(device.clock_s, due[0][0])
        while due and due[0][0] <= device.clock_s:
            rollout = heapq.heappop(due)[2]
            number = actor.sampler.request().random_numbers([(rollout.prompt.index, rollout.number)])[0, 2]
            rollout.reward = float(number < pass_rates[rollout.prompt])
            scored[rollout.prompt].append(rollout)
            if not stream.is_done:
                stream.judge({rollout.prompt: groups[rollout.prompt].decide([rollout])})
    return scored


def accepted(scored: Sequence[Rollout], num_wanted: int) -> list[Rollout]:
    return sorted((each for each in scored if each.reward), key=lambda each: each.number)[:num_wanted]

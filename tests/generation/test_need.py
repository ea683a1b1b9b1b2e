"""Sampling by need, on the host alone: which rollouts begin, which are dropped, and which are accepted."""

import heapq
import random
from collections import deque
from dataclasses import dataclass, field

import numpy as np
import pytest

from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.scheduler import Scheduler
from nemo_aligner.generation.sequence import Decoding, Sequence, SharedPrompt
from tests.support.engine import NO_STOP_STRINGS

MAX_ROLLOUTS, LENGTH = 32, 40


@dataclass
class Recorded:
    """The rollouts that each prompt would get: how long they are, and whether they pass."""

    pass_rates: list[float]
    seed: int
    rollouts: dict[tuple[int, int], tuple[int, bool]] = field(default_factory=dict)

    def __getitem__(self, key: tuple[int, int]) -> tuple[int, bool]:
        """Right responses are longer on average, so that accepting whoever comes first would prefer wrong ones."""
        if key not in self.rollouts:
            dice = random.Random(f"{self.seed} {key}")
            passes = dice.random() < self.pass_rates[key[0]]
            self.rollouts[key] = dice.randint(1, LENGTH // 2) + passes * LENGTH // 2, passes
        return self.rollouts[key]

    def first(self, prompt: int, num_wanted: int, max_rollouts: int = MAX_ROLLOUTS) -> list[int]:
        """What one chooses who has all rollouts."""
        return [number for number in range(max_rollouts) if self[prompt, number][1]][:num_wanted]


class Simulated:
    """An engine without a model: rows end when their recorded length is reached, and are judged `delay` steps later."""

    def __init__(self, recorded: Recorded, num_wanted: int, *, known=(), **cache):
        self.recorded, self.num_wanted, self.num_tokens, self.time = recorded, num_wanted, 0, 0
        self.judged = {prompt: set() for prompt in range(len(recorded.pass_rates))}
        self.made: list[tuple[int, int]] = []  # rows, by prompt and number
        self.needs, self.waiting = [], deque()
        for prompt in self.judged:
            tokens, numbers = [1] * (3 + prompt % 5), [number for of, number in known if of == prompt]

            need = Need(num_wanted, MAX_ROLLOUTS, numbers)

            def new_row(number, prompt=prompt, tokens=tokens, need=need):
                self.made.append((prompt, number))
                return Sequence(tokens, None, prompt, number, need, max_length=recorded[prompt, number][0])

            need.begin(new_row)
            self.needs.append(need)
            self.waiting.append(SharedPrompt(tokens, self.needs[-1].rows, self.needs[-1]))
        self.schedule = Scheduler(decoding=Decoding(SamplingParams(), LENGTH, 0, (0,), 2), **cache)

    def accepted(self, prompt: int) -> list[int]:
        return sorted(number for number in self.judged[prompt] if self.recorded[prompt, number][1])[: self.num_wanted]

    def judge(self, prompt: int, number: int) -> None:
        self.judged[prompt].add(number)
        accepted = self.accepted(prompt)
        first_surplus = accepted[-1] + 1 if len(accepted) == self.num_wanted else None
        self.needs[prompt].judge(Judgement([number], len(accepted), first_surplus))

    def run(self, delay: int = 0) -> None:
        schedule, due = self.schedule, []
        while any(need.may_grow or need.rows for need in self.needs) or any(
            self.needs[prompt].includes(number)
            for prompt, number in [
                *(each[1:] for each in due),
                *((row.index, row.number) for row in schedule.running),
            ]
        ):
            assert self.time < 100_000, "it does not come to an end"
            while due and due[0][0] <= self.time:
                self.judge(*heapq.heappop(due)[1:])
            schedule.remove_unneeded(0)
            while not schedule.make_room(1):
                schedule.preempt(self.waiting)
            schedule.admit(self.waiting, 1)
            schedule.take_changes()
            self.num_tokens += len(schedule.running)
            self.time += 1
            running = schedule.running
            progress = np.array([[len(row.prompt) + running.num_generated(row), 0, 1] for row in running], np.int64)
            ended = running.update(
                running.roster(), progress.reshape(-1, 3), np.zeros((len(running), 1)), NO_STOP_STRINGS
            )
            schedule.remove(ended, 0)
            for row in ended:
                heapq.heappush(due, (self.time + delay, row.index, row.number))


def begun(need: Need) -> Need:
    need.begin(lambda number: Sequence([1], None, 0, number, need))
    return need


def rates(number: int, seed: int = 0) -> list[float]:
    dice = random.Random(seed)
    return [dice.uniform(0.05, 0.95) for _ in range(number)]


def cache(num_slots: int, num_pages: int | None = None) -> dict:
    """Room for whole rows, or for so many pages of eight tokens."""
    if num_pages is None:
        return {
            "num_slots": num_slots, "num_pages": 2 * num_slots + 32, "page_size": 64, "pages_per_row": 1,
            "max_stored": num_slots + 32,
        }  # fmt: skip
    return {"num_slots": num_slots, "num_pages": num_pages, "page_size": 8, "pages_per_row": 6, "max_stored": 64}


@pytest.mark.parametrize("delay", [0, 7, 60], ids="{} steps until judged".format)
@pytest.mark.parametrize("memory", [cache(4), cache(64), cache(16, 24)], ids=["4 slots", "64 slots", "few pages"])
@pytest.mark.parametrize("num_wanted", [1, 3])
def test_the_accepted_are_those_of_all_rollouts_whatever_the_timing(num_wanted, memory, delay):
    recorded = Recorded([*rates(20), 0.0, 1.0], seed=1)
    engine = Simulated(recorded, num_wanted, **memory)
    engine.run(delay)
    assert [engine.accepted(prompt) for prompt in engine.judged] == [
        recorded.first(prompt, num_wanted) for prompt in engine.judged
    ]
    for numbers in engine.judged.values():
        assert set(range(num_wanted)) <= numbers  # those that metrics count


def test_an_impossible_prompt_gets_all_rollouts_and_an_easy_one_hardly_more_than_it_needs():
    engine = Simulated(Recorded([0.0, 1.0], seed=1), 1, **cache(64))
    engine.run()
    assert engine.judged[0] == set(range(MAX_ROLLOUTS)) and len(engine.judged[1]) <= 2


def test_a_rule_that_takes_an_acceptance_back_does_not_keep_a_run_waiting():
    need = begun(Need(1, MAX_ROLLOUTS))
    need.judge(Judgement([1], 1, 2))
    need.judge(Judgement([0], 0, None))
    assert not need.may_grow


def test_superfluous_rollouts_of_an_earlier_start_do_not_keep_others_from_beginning():
    """Nobody will judge 6 and 7: once 5 is accepted, only 2 to 4 can matter, which the earlier start had not ended."""
    need = begun(Need(1, MAX_ROLLOUTS, known={0, 1, 5, 6, 7}))
    need.judge(Judgement([0, 1, 5], 1, 6))
    assert [row.number for row in need.rows] == [2, 3] and need.num_undecided == 0


def test_what_is_known_from_an_earlier_start_is_not_sampled_again():
    recorded, known = Recorded(rates(12), seed=2), [(prompt, number) for prompt in range(12) for number in (0, 2, 5)]
    engine = Simulated(recorded, 2, known=known, **cache(8))
    for prompt, number in known:
        engine.judge(prompt, number)
    engine.run()
    assert engine.made and not set(engine.made) & set(known)
    assert [engine.accepted(prompt) for prompt in range(12)] == [recorded.first(prompt, 2) for prompt in range(12)]


@pytest.mark.parametrize(
    "num_prompts, num_slots, delay, most_tokens, most_time",
    [(256, 64, 0, 0.45, 0.55), (128, 256, 0, 0.65, 0.85), (256, 32, 200, 0.65, 0.75)],
)
def test_it_takes_far_fewer_tokens_than_eight_rollouts_for_each_prompt(
    num_prompts, num_slots, delay, most_tokens, most_time
):
    """For each accepted response, also with rewards that take five times as long as the longest response.

    A step takes as long whoever is in flight, as on a GPU.
    """
    recorded = Recorded(rates(num_prompts), seed=3)
    engine = Simulated(recorded, 1, **cache(num_slots))
    engine.run(delay)
    ends, num_tokens = [0] * num_slots, 0
    for prompt in range(num_prompts):
        for number in range(8):
            length = recorded[prompt, number][0]
            heapq.heappush(ends, heapq.heappop(ends) + length)
            num_tokens += length
    num_fixed = sum(bool(recorded.first(prompt, 1, 8)) for prompt in range(num_prompts))
    num_accepted = sum(bool(engine.accepted(prompt)) for prompt in range(num_prompts))
    assert num_accepted >= num_fixed
    assert engine.num_tokens / num_accepted <= most_tokens * num_tokens / num_fixed
    assert engine.time / num_accepted <= most_time * max(ends) / num_fixed

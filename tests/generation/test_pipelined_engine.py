"""Pipeline stages decode micro-batches of rows in turn, over gloo, and draw the same tokens as one process.

Each launch of processes runs several layouts in turn, because importing NeMo takes longer than running a tiny model.
"""

import contextlib
import os
import signal
import string
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from unittest import mock

import pytest
import torch
from megatron.core import parallel_state

from nemo_aligner.distributed.termination import StopRequested, TerminationWatch
from nemo_aligner.generation import engine, kv_cache, micro_batch
from nemo_aligner.generation.device_batch import DeviceBatch
from nemo_aligner.generation.engine import Engine
from nemo_aligner.generation.invalid_logits import INVALID_TOKEN
from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from tests.support.conversing import Echo, converse, needs_of, prompts
from tests.support.launch import end_layout, run_ranks
from tests.support.pacing import LIKE_A_GPU
from tests.support.tiny import load_actor, prompt_batch, prompts_of

pytestmark = pytest.mark.slow

MAX_LENGTH = 14
# each is in a single token, which ends a row: enough of the 320 for responses of all lengths
END_STRINGS = ["<|endoftext|>", *string.ascii_uppercase]
LENGTHS = [9, 3, 17, 1, 4, 12, 6, 2, 5, 3, 8]
NUM_STEPS_BEFORE_SIGNAL = 7


@dataclass
class Layout:
    tp: int = 1
    pp: int = 1
    virtual: int | None = None
    overrides: dict = field(default_factory=dict)


RESETS = {"data.reset_attention_mask": True, "data.reset_position_ids": True}  # not for the engine
OF_TWO = {"PP=2": Layout(pp=2), "PP=2 VPP=2": Layout(pp=2, virtual=2)}
OF_FOUR = {
    "PP=4": Layout(pp=4),
    "PP=4 resets": Layout(pp=4, overrides=RESETS),
    "TP=2 PP=2": Layout(tp=2, pp=2),
    "TP=2 PP=2 VPP=2": Layout(tp=2, pp=2, virtual=2),
}


def ragged_rows(num_rows: int, eod_id: int) -> list[list[int]]:
    """Prompts of different lengths, with an end-of-text id inside the longer ones."""
    generator = torch.Generator().manual_seed(3)
    rows = []
    for length in LENGTHS[:num_rows]:
        rows.append(torch.randint(1, 300, (length,), generator=generator).tolist())
        rows[-1][4:5] = [eod_id] * (length > 5) or rows[-1][4:5]
    return rows


def load(archive: str, layout: Layout, world_size: int):
    actor = load_actor(
        archive, world_size, rs={"length_params.max_length": MAX_LENGTH, "sampling_params.temperature": 3.0},
        tensor_model_parallel_size=layout.tp, pipeline_model_parallel_size=layout.pp,
        virtual_pipeline_model_parallel_size=layout.virtual, micro_batch_size=1, global_batch_size=4,
        **layout.overrides,
    )  # fmt: skip
    actor.prepare_for_inference()
    return actor


def generating(actor, backend: str = "engine", max_rows: int = 256):
    """The actor with a new generator."""
    actor.sampler.generator.release()
    actor.sampler.generator = RolloutGenerator(actor, GenerationSettings(backend, max_rows))
    return actor


def batch_of(actor, rows: list[list[int]]) -> dict[str, torch.Tensor]:
    actor.seed_sampling(1)
    return prompt_batch(rows, actor.tokenizer.eos_id, MAX_LENGTH)


@contextlib.contextmanager
def recorded_exchanges():
    """This rank's exchanges, in order: sets of those started together, each as (kind, ranks, running number)."""
    exchanges, counts = [], Counter()
    batch, broadcast, barrier = (
        getattr(torch.distributed, name) for name in ("batch_isend_irecv", "broadcast", "barrier")
    )
    rank = torch.distributed.get_rank()

    def begin(what: str, *ranks: int) -> tuple:
        counts[what, ranks] += 1
        return what, ranks, counts[what, ranks]

    def recording_batch(messages):
        is_send = [message.op is torch.distributed.isend for message in messages]
        ends = [(rank, m.peer) if sends else (m.peer, rank) for m, sends in zip(messages, is_send, strict=True)]
        exchanges.append({begin("message", *pair) for pair in ends})
        return batch(messages)

    def recording_broadcast(*args, **options):
        exchanges.append({begin("broadcast", *torch.distributed.get_process_group_ranks(options["group"]))})
        return broadcast(*args, **options)

    def recording_barrier(group=None):
        exchanges.append({begin("barrier", *torch.distributed.get_process_group_ranks(group))})
        return barrier(group)

    with (
        mock.patch.object(torch.distributed, "barrier", recording_barrier),
        mock.patch.object(torch.distributed, "batch_isend_irecv", recording_batch),
        mock.patch.object(torch.distributed, "broadcast", recording_broadcast),
    ):
        yield exchanges


def num_stuck(exchanges_of_ranks: list[list[set]]) -> int:
    """Number of exchanges that never complete if each rank handles its own in order and each needs all its ranks.

    NCCL's communicators work like this: a send completes together with its receive.
    """
    queues, met = [deque(exchanges) for exchanges in exchanges_of_ranks], set()
    while True:
        heads = [queue[0] if queue else set() for queue in queues]
        met |= {one for head in heads for one in head if all(one in heads[rank] for rank in one[1])}
        ended = [queue.popleft() for queue in queues if queue and queue[0] <= met]
        if not ended:
            return sum(map(len, queues))


SAMPLED = {"use_greedy": False, "end_strings": END_STRINGS}
# ragged rows that end at different times, fewer rows than stages, and a repetition penalty
SETTINGS = {
    "eleven rows": (11, SAMPLED),
    "three rows": (3, SAMPLED),
    "one row": (1, SAMPLED),
    "greedy": (5, {"use_greedy": True, "end_strings": [], "repetition_penalty": 1.5}),
}


def answers_of(actor, name: str) -> dict[str, list]:
    num_rows, sampling = SETTINGS[name]
    with mock.patch.dict(actor._sampling_params, sampling):
        rollouts = actor.infer(batch_of(actor, ragged_rows(num_rows, actor.tokenizer.eos_id)))
    return {key: value.tolist() for key, value in rollouts.items()}


def rollouts_of(actor) -> dict[str, object]:
    found = {name: answers_of(actor, name) for name in SETTINGS}
    batches = [prompts_of(ragged_rows(number, actor.tokenizer.eos_id), 20 * number) for number in (2, 7, 4, 1, 6)]
    with mock.patch.dict(actor._sampling_params, SAMPLED):
        for number, rollouts in enumerate(actor.roll_out(batches, 2)):
            torch.distributed.barrier()  # the trainer also synchronizes with the other ranks between batches
            found[f"batch {number}"] = [rollout.response.tolist() for rollout in rollouts]
    return found


class WatchedMicroBatch(micro_batch.MicroBatch):
    most_in_flight = 0

    def plan(self, *args):
        super().plan(*args)
        self.most_in_flight = max(self.most_in_flight, len(self.running))


class MicroBatchAhead(WatchedMicroBatch):
    """A micro-batch that is paced as on a GPU."""

    def __init__(self, *args):
        super().__init__(*args)
        self.pacing = replace(LIKE_A_GPU, steps_per_turn=1) if self._num_micro_batches > 1 else LIKE_A_GPU


def rollouts_with_slots_for(actor, max_rows: int) -> dict:
    """Rollouts where rows wait for slots, few prompts are prefilled at once, and the host lags behind."""
    with (
        mock.patch.object(micro_batch, "MAX_PROMPTS_PER_PREFILL", 2),
        mock.patch.object(engine, "MicroBatch", MicroBatchAhead),
    ):
        return rollouts_of(generating(actor, max_rows=max_rows))


def ending_early(actor):
    """For checks of how rows are placed, which is decided before they have many tokens."""
    return mock.patch.dict(actor._sampling_params, use_greedy=False, end_strings=list(string.printable))


def rows_in_micro_batches(actor, num_prompts: int, num_rollouts: int) -> list[int]:
    """Most rows in flight in each micro-batch for a batch of this size that follows a larger one."""
    rows = ragged_rows(num_prompts, actor.tokenizer.eos_id)
    with mock.patch.object(engine, "MicroBatch", WatchedMicroBatch), ending_early(actor):
        generating(actor).infer(batch_of(actor, [[7, 8]] * 20))
        micro_batches = actor.sampler.generator._engine.micro_batches
        for each in micro_batches:
            each.most_in_flight = 0
        actor.infer(batch_of(actor, [row for row in rows for _ in range(num_rollouts)]))
    return [each.most_in_flight for each in micro_batches]


def slots_in_micro_batches(actor) -> tuple[list[int], float]:
    """Slots in each micro-batch when memory limits them, and the share of the memory that they use."""
    memory, micro_batches = 2**20, []

    def usable_memory(device) -> float:
        used = sum(each._cache.num_bytes for each in micro_batches if each._cache is not None)
        return kv_cache.USABLE_SHARE * (memory - used)

    def noted_micro_batch(*args):
        micro_batches.append(micro_batch.MicroBatch(*args))
        return micro_batches[-1]

    with (
        mock.patch.object(micro_batch, "usable_memory", usable_memory),
        mock.patch.object(engine, "MicroBatch", noted_micro_batch),
        ending_early(actor),
    ):
        generating(actor).infer(batch_of(actor, [[7, 8]] * 200))
    return [each._scheduler.num_slots for each in micro_batches], 1 - usable_memory(
        None
    ) / kv_cache.USABLE_SHARE / memory


def error_of(actor) -> str:
    """The error when every row fails at position 13: those with longer prompts first, in an early token."""
    draw = DeviceBatch.sample

    def spoiling(self, logits_BV):
        sampled_B = draw(self, logits_BV)
        return sampled_B.masked_fill(self.position_R[: len(sampled_B)] == 13, INVALID_TOKEN)

    rows = [[5 + row] * (12 if row % 2 else 5) for row in range(8)]
    with (
        mock.patch.object(DeviceBatch, "sample", spoiling),
        mock.patch.dict(actor._length_params, min_length=MAX_LENGTH),
        pytest.raises(FloatingPointError) as error,
    ):
        generating(actor).infer(batch_of(actor, rows))
    return str(error.value)


def steps_of(actor, is_asked: bool) -> tuple[int, ...]:
    """Steps until all rows have ended, and until SIGTERM stops them, with a collective of all ranks after each."""
    prompts, watch, num_steps = prompts_of(ragged_rows(14, actor.tokenizer.eos_id)), TerminationWatch(), [0, 0]
    with watch.watching():
        for is_disturbed in (False, True):
            stream = generating(actor).begin_rollouts([prompts], {prompt: Need(1, 1) for prompt in prompts})
            with pytest.raises(StopRequested) if is_disturbed else contextlib.nullcontext():
                while not stream.is_done:
                    if is_asked and is_disturbed and num_steps[1] == NUM_STEPS_BEFORE_SIGNAL:
                        os.kill(os.getpid(), signal.SIGTERM)
                    num_steps[is_disturbed] += 1
                    stream.step()
                    watch.sync(is_done=False)
    return tuple(num_steps)


def episodes_of(actor) -> list[tuple]:
    """Conversations, of which some do not begin before others end, and some are not needed."""
    environments, judged = Echo(patience=3), {}
    environments.num_at_once = 7

    def judge(stream, ended):
        for episode in ended:
            judged.setdefault(episode.prompt, []).append(episode)
        numbers = {prompt: [each.number for each in episodes] for prompt, episodes in judged.items()}
        stream.judge({prompt: Judgement(scored, 1, min(scored) + 1) for prompt, scored in numbers.items()})

    actor.seed_sampling(1)
    episodes = converse(generating(actor), environments, {prompt: Need(1, 4) for prompt in prompts()}, judge)
    return [(each.tokens.tolist(), each.turns, each.episode.environment) for each in episodes if each.number == 0]


def growing_episodes_of(actor) -> list[list[int]]:
    """The tokens of episodes whose tool results outgrow the KV cache while other turns are in the pipeline."""
    actor.seed_sampling(1)
    with mock.patch.object(Engine, "_grow", autospec=True, side_effect=Engine._grow) as grow:
        episodes = converse(generating(actor), Echo(patience=1, wordiness=25), needs_of(prompts(), 2))
    assert grow.call_count > 1  # the first call is for the prompts
    return [each.tokens.tolist() for each in episodes]


def run_layouts(rank: int, archive: str, world_size: int, layouts: dict[str, Layout]) -> dict[str, dict]:
    outcomes = {}
    for name, layout in layouts.items():
        parallel_state.initialize_model_parallel(layout.tp, layout.pp, layout.virtual)
        actor = load(archive, layout, world_size)
        outcomes[name] = {"by modules": answers_of(generating(actor, "nemo"), "eleven rows")}
        if not layout.overrides:
            with recorded_exchanges() as exchanges:
                rollouts = rollouts_of(generating(actor))
                few = rollouts_with_slots_for(actor, 10)  # some join between two prefills of a turn
            outcomes[name] |= {
                "rollouts": rollouts, "few": few, "exchanges": exchanges, "error": error_of(actor),
                "rows in micro-batches": [rows_in_micro_batches(actor, *shape) for shape in ((8, 1), (2, 4), (1, 8))],
                "episodes": episodes_of(actor), "slots in micro-batches": slots_in_micro_batches(actor),
                "steps": steps_of(actor, is_asked=rank == 1), "growing episodes": growing_episodes_of(actor),
            }  # fmt: skip
            assert actor.sampler.generator._engine is not None
        end_layout()
    return outcomes


@pytest.fixture(scope="module")
def of_one(tiny_nemo):
    """One process's rollouts, without and with resets, and its error."""
    plain, resetting = (load(str(tiny_nemo), Layout(overrides=overrides), 1) for overrides in ({}, RESETS))
    return {
        False: rollouts_of(plain),
        True: {"eleven rows": answers_of(resetting, "eleven rows")},
        "error": error_of(plain),
        "episodes": episodes_of(plain),
        "growing episodes": growing_episodes_of(plain),
    }


@pytest.fixture(scope="module")
def of_two(tiny_nemo):
    return run_ranks(run_layouts, 2, str(tiny_nemo), 2, OF_TWO)


@pytest.fixture(scope="module")
def of_four(tiny_nemo, request):
    selected = {item.name for item in request.session.items}
    layouts = {name: each for name, each in OF_FOUR.items() if f"test_four_processes_decode_as_one[{name}]" in selected}
    return run_ranks(run_layouts, 4, str(tiny_nemo), 4, layouts)


def test_the_rows_of_these_tests_end_at_very_different_times(of_one):
    for has_resets in (False, True):
        eleven = of_one[has_resets]["eleven rows"]
        lengths = torch.tensor(eleven["response_lengths"]) - torch.tensor(eleven["prompt_lengths"])
        assert lengths.min() <= 3 and lengths.max() == MAX_LENGTH and lengths.unique().numel() >= 5
    assert "token 3 of a response to" in of_one["error"]
    assert of_one[False]["eleven rows"] != of_one[True]["eleven rows"]


@pytest.mark.parametrize("name", OF_TWO)
def test_two_processes_decode_as_one(of_one, of_two, name):
    check(OF_TWO[name], [outcomes[name] for outcomes in of_two], of_one)


@pytest.mark.parametrize("name", OF_FOUR)
def test_four_processes_decode_as_one(of_one, of_four, name):
    check(OF_FOUR[name], [outcomes[name] for outcomes in of_four], of_one)


def check(layout: Layout, outcomes: list[dict], of_one: dict) -> None:
    rollouts = of_one[bool(layout.overrides)]
    assert all(outcome["by modules"] == rollouts["eleven rows"] for outcome in outcomes)
    if layout.overrides:
        return
    exchanges = [outcome["exchanges"] for outcome in outcomes]
    assert sum(map(len, exchanges)) > 4 * MAX_LENGTH and num_stuck(exchanges) == 0
    for outcome in outcomes:
        assert outcome["rollouts"] == rollouts == outcome["few"]
        assert outcome["error"] == of_one["error"]
        assert outcome["episodes"] == of_one["episodes"] and len(outcome["episodes"]) == 5
        assert outcome["growing episodes"] == of_one["growing episodes"]
        slots, share = outcome["slots in micro-batches"]
        assert 1 < max(slots) <= min(slots) + 1 < 200 // layout.pp and 0.75 < share <= 0.85
        assert outcome["rows in micro-batches"] == [[8 // layout.pp] * layout.pp] * 3
        assert outcome["steps"] == outcomes[0]["steps"]
    num_undisturbed, num_disturbed = outcomes[0]["steps"]
    assert num_disturbed == NUM_STEPS_BEFORE_SIGNAL + 1 < num_undisturbed

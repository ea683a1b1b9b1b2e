"""An out-of-memory error at any allocation of a step: the step gives the same result, or the run stops cleanly."""

import contextlib
import gc
import importlib
from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.distributed import out_of_memory
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, is_out_of_memory
from nemo_aligner.errors import RewardError
from tests.support.allocations import Allocations
from tests.support.first_step import Step, assert_same
from tests.support.pacing import pace
from tests.support.tiers import exhaustive, exhaustive_except, slow

NUM_PARTS = 8  # of the sites of allocations


@pytest.fixture(scope="module")
def step(tmp_path_factory):
    return Step(tmp_path_factory.mktemp("llama"))


@pytest.fixture(autouse=True)
def like_a_gpu(monkeypatch):
    pace(monkeypatch, steps_per_turn=2)
    monkeypatch.setattr(out_of_memory, "gc", SimpleNamespace(collect=lambda: gc.collect(0)))  # a full one is slow


def check_sites(step, part, phases, known=()) -> set:
    """Each site of this part fails once in the middle of its allocations. Returns all sites."""
    step.run(Allocations())  # some tensors are cached
    expected = step.run(counting := Allocations())
    sites = {site for site in counting.counts if site[0] in phases} - set(known)
    assert {phase for phase, _ in sites} == set(phases)
    for site in sorted(sites)[part::NUM_PARTS]:
        failing = Allocations(lambda *now, site=site: now == (site, counting.counts[site] // 2), most=1)
        try:
            assert_same(step.run(failing), expected, site)
        except OutOfMemory as error:
            assert site[0] == "other" and "; set " in str(error), site
        assert failing.num_failed == 1, site
    return sites


@pytest.mark.exhaustive
@pytest.mark.parametrize("part", range(NUM_PARTS))
def test_every_allocation_of_a_step(step, part):
    assert len(check_sites(step, part, ("sampling", "training", "other"))) > 150


@pytest.mark.slow
@pytest.mark.parametrize(("family", "backend"), [*exhaustive([("nemotron_h", "engine")]), ("llama", "nemo")])
@pytest.mark.parametrize("part", exhaustive_except(range(NUM_PARTS), 0))
def test_allocations_of_recurrent_layers_experts_and_the_other_backend(step, tmp_path, family, backend, part):
    step.run(of_llama := Allocations())
    other = Step(tmp_path, family, backend)
    check_sites(other, part, ("sampling", "training") if backend == "engine" else ("sampling",), of_llama.counts)


@pytest.mark.parametrize("phase", ["training", *slow(["sampling"])])
def test_repeated_errors_give_the_same_result_with_one_warning(step, log_lines, phase):
    expected, failing = step.run(Allocations()), None

    def fails(site, count):
        return site[0] == phase and site[1].startswith("ops.py") and count > 2 and failing.num_failed < 2

    assert_same(step.run(failing := Allocations(fails)), expected)
    assert failing.num_failed == 2 and [line.split()[0] for line in log_lines if "out of memory" in line] == [phase]
    num_slots = step.actor.sampler.generator._backoff.reduced(8)
    assert num_slots == 2 if phase == "sampling" else step.actor.packed_passes._backoff.num_halvings == 2


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["sampling", "training"])
def test_a_step_that_never_fits_stops_and_can_be_repeated(step, tmp_path, phase):
    expected, trainer = step.run(Allocations()), step.trainer(tmp_path)
    advice = "max_rows_in_flight" if phase == "sampling" else "max_tokens_per_pack"
    with Allocations(lambda site, _: site[0] == phase), pytest.raises(OutOfMemoryOnAllRanks, match=advice):
        trainer.fit()
    assert not any(trainer.state_dict().values()) and all(map(torch.equal, step.actor.parameters(), step.start))
    assert_same(step.run(again := Allocations(), tmp_path), expected)
    ran_the_model = any(site[0] == "sampling" and site[1].startswith("ops.py") for site in again.counts)
    assert ran_the_model == (phase == "sampling")


@pytest.mark.parametrize(("failing", "num_saves"), [("clip_gradients", 1), ("step", 0)])
def test_a_partly_applied_update_is_never_saved(step, monkeypatch, failing, num_saves):
    trainer, saves = step.trainer(), []
    trainer.max_steps = 2
    owner = trainer.optimizer if failing == "step" else importlib.import_module("nemo_aligner.optim.step")
    original = getattr(owner, failing)

    def in_the_second_step(*args):
        if trainer.step == 1:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return original(*args)

    monkeypatch.setattr(owner, failing, in_the_second_step)
    monkeypatch.setattr(trainer, "save", lambda **_: saves.append(trainer.step))
    with pytest.raises(OutOfMemory, match="out of memory in the optimizer step; set") as caught:
        trainer.fit()
    assert saves == [1] * num_saves and "includes" not in str(caught.value)


def test_gradients_that_a_caller_accumulates_are_never_discarded(step):
    batch = {"response_tokens": torch.ones(8, 5, dtype=torch.int64), "mask": torch.ones(8, 4)}
    step.trainer().model.prepare_for_training()
    with Allocations(lambda site, count: site[0] == "training" and count == 0), pytest.raises(torch.OutOfMemoryError):
        step.actor.get_loss_and_metrics(batch, forward_only=False)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError("Triton Error [CUDA]: out of memory"), True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), True),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), False),
        (RewardError("the function raised OutOfMemoryError: CUDA out of memory"), False),
    ],
)
def test_errors_of_other_allocators_count(error, expected):
    assert is_out_of_memory(error) == expected


def failing_once(function):
    errors = [torch.OutOfMemoryError()]

    def call(*arguments):
        if errors:
            raise errors.pop()
        return function(*arguments)

    return call


def test_loading_the_optimizer_state_and_the_reference_is_retried(step, monkeypatch):
    actor, events = step.actor, []
    monkeypatch.setattr(actor.sampler.generator, "release", lambda with_graphs: events.append("freed"))
    actor.distributed_adam_offload_manager = SimpleNamespace(__exit__=failing_once(lambda *_: events.append("state")))
    actor.onload_adam_states()
    monkeypatch.setattr(actor, "reference_weights", SimpleNamespace(in_use=failing_once(contextlib.nullcontext)))
    monkeypatch.setattr(actor, "response_logprobs", lambda rollouts: events.append("reference"))
    actor.reference_logprobs([])
    assert events == ["freed", "state", "freed", "reference"]

"""Recovery from the allocator's own errors, and from errors during the capture of CUDA graphs."""

import gc

import pytest
import torch

from nemo_aligner.optim.step import GRADIENT_RESET
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.allocations import Allocations
from tests.support.first_step import Step, assert_same
from tests.support.tiny import load_actor, prompts_of, save_tiny_llama

NUM_ROWS, LENGTH = 64, 100


@pytest.fixture(scope="module")
def actor(tmp_path_factory):
    """Its activations are much larger than its weights and than the allocator's blocks."""
    folder = tmp_path_factory.mktemp("wide")
    archive = convert_on_cpu(save_tiny_llama(folder / "hf", intermediate_size=8192), folder / "model.nemo")
    rs = {"length_params.max_length": 6, "training.max_tokens_per_pack": NUM_ROWS * LENGTH}
    return load_actor(archive, rs=rs, micro_batch_size=NUM_ROWS, global_batch_size=NUM_ROWS)


def with_and_without_enough_memory(work):
    """The results of `work` without a limit, and with 40 % of the memory that it took then."""
    expected = work()
    gc.collect()
    torch.cuda.empty_cache()
    # Free blocks that earlier tests left in reserved segments could serve the work within the limit.
    segments = [each for each in torch.cuda.memory_snapshot() if each["segment_pool_id"] == (0, 0)]
    free = [block["size"] for each in segments for block in each["blocks"] if block["state"] == "inactive"]
    _fillers = [torch.empty(size, dtype=torch.uint8, device="cuda") for size in free]
    torch.cuda.reset_peak_memory_stats()
    reserved, allocated = torch.cuda.memory_reserved(), torch.cuda.memory_allocated()
    work()
    limit = reserved + 0.4 * (torch.cuda.max_memory_allocated() - allocated)
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    try:
        return expected, work()
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def test_sampling_continues_when_the_allocator_fails(actor, log_lines):
    rows = torch.randint(1, 300, (NUM_ROWS, LENGTH), generator=torch.Generator().manual_seed(0)).tolist()

    def sample():
        actor.prepare_for_inference()
        responses = [each.response.tolist() for batch in actor.roll_out([prompts_of(rows)], 1) for each in batch]
        actor.finish_inference()
        return responses

    expected, found = with_and_without_enough_memory(sample)
    assert found == expected and sum("out of memory" in line for line in log_lines) == 1


def test_training_continues_when_the_allocator_fails(actor, log_lines):
    tokens = torch.randint(1, 300, (NUM_ROWS, LENGTH), generator=torch.Generator().manual_seed(0))

    def gradient():
        actor.zero_grad()
        actor.prepare_for_training()
        actor.prepare_for_training_step()
        token = GRADIENT_RESET.set(actor.zero_grad)
        actor.get_loss_and_metrics({"response_tokens": tokens, "mask": torch.ones(NUM_ROWS, LENGTH - 1)}, False)
        GRADIENT_RESET.reset(token)
        return torch.cat([each.grad.flatten().cpu() for each in actor.parameters()])

    expected, found = with_and_without_enough_memory(gradient)
    assert (found - expected).norm() <= 1e-4 * expected.norm()
    assert sum("out of memory" in line for line in log_lines) == 1


def test_an_error_during_a_capture_changes_no_result(tmp_path, log_lines):
    step = Step(tmp_path)
    expected = step.run(Allocations())
    failing = Allocations(lambda site, count: torch.cuda.is_current_stream_capturing() and not failing.num_failed)
    assert_same(step.run(failing), expected)
    assert failing.num_failed == 1 and sum("out of memory" in line for line in log_lines) == 1

"""Rows that begin alike in a pack that has those tokens once: by hand, and against transformers on whole rows."""

import pytest
import torch
from megatron.core import parallel_state
from transformers import MistralForCausalLM

from nemo_aligner.layers import common_prefixes
from nemo_aligner.layers.packing import pack_batch, rows_of
from nemo_aligner.optim.gradients import clip_gradients
from nemo_aligner.optim.step import GRADIENT_RESET
from nemo_aligner.run.load_policy import load_policy
from tests.support.allocations import Allocations
from tests.support.launch import end_layout, run_ranks
from tests.support.prefixes import mixed_prompts, training_rows
from tests.support.tiny import load_actor
from tests.support.training_steps import (
    assert_same,
    hf_logprobs,
    hf_training_step,
    make_batch,
    token_loss,
    training_step,
)

PROMPT, OTHER = list(range(10, 80)), list(range(11, 81))
ROWS = [(PROMPT, [5, 6, 7]), (OTHER, [8, 9]), (PROMPT, [4]), (PROMPT, None), ([3], [2]), (PROMPT, [9] * 20)]


def test_later_rows_begin_with_the_last_token_of_their_prompt(monkeypatch):
    monkeypatch.setattr(common_prefixes, "SHORTEST_PREFIX", 2)
    rows = rows_of(make_batch([([1, 2, 3], [4, 5]), ([1, 7], [8]), ([1, 2, 3], [6, 9]), ([1, 7], [9])]))
    (pack,) = pack_batch(rows, 4, max_tokens=11, share_up_to=11, multiple=11)
    assert pack.tokens_1T.tolist() == [[1, 2, 3, 4, 3, 6, 1, 7, 1, 7, 0]]
    assert pack.position_ids_1T.tolist() == [[0, 1, 2, 3, 2, 3, 0, 1, 0, 1, 0]]
    assert pack.targets_R.tolist() == [4, 5, 6, 9, 8, 9] and pack.loss_positions_R.tolist() == [2, 3, 4, 5, 7, 9]
    assert pack.sequences.starts == [0, 2, 0, 0, 0]
    assert pack.sequences.table_Q5[:3].tolist() == [[0, 0, 4, 0, 1], [4, 2, 2, 0, 0], [6, 0, 2, 6, 0]]


def test_rows_that_share_do_not_outgrow_a_pack():
    packs = pack_batch(rows_of(make_batch([(PROMPT, [5] * 20)] * 5)), 2, max_tokens=110, share_up_to=110)
    assert [pack.sequences.lengths for pack in packs] == [[89, 20], [89, 20], [89]]
    (pack,) = pack_batch(rows_of(make_batch([(PROMPT, [5])] * 6)), 6, max_tokens=200, share_up_to=200)
    assert pack.sequences.lengths == [70, 1, 1, 1, 1, 1]


def test_different_prompts_share_their_prefix_unless_it_is_a_small_part_of_them():
    def lengths(num_shared, num_own):
        rows = [(PROMPT[:num_shared] + [first] * num_own, [5]) for first in (1, 2, 3)]
        (pack,) = pack_batch(rows_of(make_batch(rows)), 3, max_tokens=2000, share_up_to=2000)
        return pack.sequences.lengths

    assert lengths(20, 10) == [30, 10, 10] and lengths(64, 400) == [464, 400, 400]
    assert lengths(15, 10) == [25] * 3 and lengths(20, 100) == [120] * 3


def test_tokens_with_a_loss_are_not_shared():
    rows = rows_of(make_batch([(PROMPT[:30], PROMPT[30:]), (PROMPT, [5])]))
    (pack,) = pack_batch(rows, 2, max_tokens=200, share_up_to=200)
    assert pack.sequences.starts == [0, 29] and len(pack.targets_R) == 41


def test_a_loaded_policy_trains_on_short_rows_in_one_pass(tiny_nemo):
    policy = load_policy(tiny_nemo)
    policy.learn([{"text": f"{number} dogs"} for number in range(12)], ["sleep"] * 12)
    assert [pack.num_rows for pack in policy.packed_passes._packs] == [12]


@pytest.mark.parametrize("window", [None, 9])
def test_loss_and_gradients_are_those_of_transformers(tiny_hf, tiny_nemo, window):
    actor, batch = load_actor(tiny_nemo, window_size=window and [window - 1, 0]), make_batch(ROWS)
    assert [pack.sequences.lengths for pack in actor.packed_passes.pack(rows_of(batch), 90, 6)] == [[72, 1, 20, 71, 1]]
    theirs = MistralForCausalLM.from_pretrained(tiny_hf, sliding_window=window)  # a Llama with a window
    loss = token_loss(hf_logprobs(theirs, batch["response_tokens"]), batch["mask"])
    assert_same(training_step(actor, batch), hf_training_step(theirs, actor, loss))


def test_after_an_out_of_memory_error_smaller_packs_give_the_same_gradients(tiny_hf, tiny_nemo):
    actor, batch = load_actor(tiny_nemo), training_rows(mixed_prompts()[1:])
    actor.packed_passes.affordable_tokens = 1000
    theirs = MistralForCausalLM.from_pretrained(tiny_hf, sliding_window=None)
    loss = token_loss(hf_logprobs(theirs, batch["response_tokens"]), batch["mask"])
    errors = Allocations(lambda site, count: site[1].startswith("packed_attention.py") and count >= 1, most=3)
    token = GRADIENT_RESET.set(actor.zero_grad)
    with errors:
        ours = training_step(actor, batch)
    GRADIENT_RESET.reset(token)
    assert errors.num_failed == 3 and len(actor.packed_passes._packs) > 1
    assert_same(ours, hf_training_step(theirs, actor, loss))


@pytest.mark.parametrize("num_shared", [70, 500, 3000])
def test_copies_of_the_shared_keys_stay_in_proportion_to_a_packs_tokens(num_shared):
    """The memory plan counts only those; without kernels, each call of attention keeps a copy."""
    rows = rows_of(make_batch([([7] * num_shared + [row + 8], [5] * 3) for row in range(900)]))
    (pack,) = pack_batch(rows, 1, max_tokens=9000, share_up_to=9000)
    assert pack.tokens_1T.size(1) == num_shared + 900 * 3
    assert sum(call.start for call in pack.sequences.calls) <= 3 * pack.tokens_1T.size(1)


def step_in_layouts(rank, archive):
    found = []
    for tensor_size in (2, 1):
        parallel_state.initialize_model_parallel(tensor_size, 1)
        sizes = {"tensor_model_parallel_size": tensor_size, "micro_batch_size": 1, "global_batch_size": 8}
        actor, batch = load_actor(archive, 2, **sizes), training_rows(mixed_prompts()[1:])
        own = {name: rows.chunk(2 // tensor_size)[rank // tensor_size] for name, rows in batch.items()}
        actor.packed_passes.affordable_tokens = 1000
        actor.prepare_for_training()
        actor.setup_optimizer_param_groups()
        actor.prepare_for_training_step()
        loss, _ = actor.get_loss_and_metrics(own, forward_only=False)
        actor.finish_training_step()
        (pack,) = actor.packed_passes._packs
        found.append((loss, float(clip_gradients(actor, 1e9)), any(pack.sequences.starts)))
        end_layout()
    return found


@pytest.mark.slow
def test_tensor_and_data_parallel_ranks_give_the_loss_and_gradient_norm_of_transformers(tiny_hf, tiny_nemo):
    theirs, batch = MistralForCausalLM.from_pretrained(tiny_hf, sliding_window=None), training_rows(mixed_prompts()[1:])
    (loss := token_loss(hf_logprobs(theirs, batch["response_tokens"]), batch["mask"])).backward()
    expected = loss.item(), torch.nn.utils.get_total_norm([each.grad for each in theirs.parameters()]).item(), True
    for found in run_ranks(step_in_layouts, 2, str(tiny_nemo)):
        assert found == [pytest.approx(expected, rel=2e-5)] * 2

"""Rows of one prompt in a pack that has it once: worked out by hand, and against transformers on whole rows."""

import pytest
from transformers import MistralForCausalLM

from nemo_aligner.layers import shared_prompts
from nemo_aligner.layers.packing import pack_batch, rows_of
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
    monkeypatch.setattr(shared_prompts, "SHORTEST_SHARED", 2)
    rows = rows_of(make_batch([([1, 2, 3], [4, 5]), ([1, 7], [8]), ([1, 2, 3], [6, 9]), ([1, 7], [9])]))
    (pack,) = pack_batch(rows, 4, max_tokens=11, share_up_to=11, multiple=11)
    assert pack.tokens_1T.tolist() == [[1, 2, 3, 4, 3, 6, 1, 7, 1, 7, 0]]
    assert pack.position_ids_1T.tolist() == [[0, 1, 2, 3, 2, 3, 0, 1, 0, 1, 0]]
    assert pack.targets_R.tolist() == [4, 5, 6, 9, 8, 9] and pack.loss_positions_R.tolist() == [2, 3, 4, 5, 7, 9]
    assert pack.sequences.starts == [0, 2, 0, 0, 0]
    assert pack.sequences.table_Q5[:3].tolist() == [[0, 0, 4, 0, 1], [4, 2, 2, 0, 0], [6, 0, 2, 6, 0]]


def test_neither_tokens_nor_keys_outgrow_a_pack():
    packs = pack_batch(rows_of(make_batch([(PROMPT, [5] * 20)] * 5)), 2, max_tokens=110, share_up_to=110)
    assert [pack.sequences.lengths for pack in packs] == [[89, 20], [89, 20], [89]]
    (pack,) = pack_batch(rows_of(make_batch([(PROMPT, [5])] * 6)), 6, max_tokens=200, share_up_to=200)
    assert pack.sequences.lengths == [70, 1, 1, 1, 70, 1]


@pytest.mark.parametrize("window", [None, 9])
def test_loss_and_gradients_are_those_of_transformers(tiny_hf, tiny_nemo, window):
    actor, batch = load_actor(tiny_nemo, window_size=window and [window - 1, 0]), make_batch(ROWS)
    assert [pack.sequences.lengths for pack in actor._packed_passes.pack(rows_of(batch), 90, 6)] == [[72, 1, 20, 71, 1]]
    theirs = MistralForCausalLM.from_pretrained(tiny_hf, sliding_window=window)  # a Llama with a window
    loss = token_loss(hf_logprobs(theirs, batch["response_tokens"]), batch["mask"])
    assert_same(training_step(actor, batch), hf_training_step(theirs, actor, loss))

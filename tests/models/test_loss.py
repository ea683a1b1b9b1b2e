"""Edge cases of the actor's loss and gradients, compared with transformers and between batch layouts.

Legend: R rows of the global batch, S padded width; a token is trained on if the mask is 1 at the position before it.
"""

import pytest
import torch
from megatron.core import parallel_state

from tests.support.tiny import load_actor
from tests.support.training_steps import (
    END_ID,
    ROWS,
    assert_same,
    hf_logprobs,
    hf_training_step,
    make_batch,
    token_loss,
    training_step,
)


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    actor = load_actor(tiny_nemo)
    assert actor.tokenizer.eos_id == END_ID
    return actor


@pytest.fixture(scope="module")
def hf_model(tiny_hf):
    from transformers import LlamaForCausalLM

    return LlamaForCausalLM.from_pretrained(tiny_hf).eval()


@pytest.mark.parametrize("micro_batch_size", [2, 4])
def test_micro_batch_size_does_not_matter(actor, micro_batch_size):
    batch = make_batch(ROWS)
    assert_same(training_step(actor, batch, micro_batch_size), training_step(actor, batch, 1))


def test_padding_does_not_matter(actor):
    plain = training_step(actor, make_batch(ROWS), 2)
    assert_same(training_step(actor, make_batch(ROWS, width=23), 2), plain)
    assert_same(training_step(actor, make_batch(ROWS, width=23, padding=77), 2), plain)


def test_keys_that_are_not_needed_are_ignored(actor):
    batch = make_batch(ROWS)
    extra = {**batch, "prompt_tokens": torch.zeros(4, 2), "attention_mask": "anything"}
    assert training_step(actor, extra)[0] == training_step(actor, batch)[0]


def test_rows_without_masked_tokens_add_nothing(actor):
    chosen = [ROWS[0], ROWS[2]]
    with_unfit = [ROWS[0], ([50, 51, 52], None), ([53], None), ROWS[2]]
    assert_same(training_step(actor, make_batch(with_unfit), 2), training_step(actor, make_batch(chosen), 2), rel=1e-6)
    # rows and micro-batches without a token count in no mean
    assert_same(training_step(actor, make_batch(with_unfit), 1), training_step(actor, make_batch(chosen), 1), rel=1e-6)


def test_a_batch_without_masked_tokens_gives_exactly_zero(actor):
    loss, gradients = training_step(actor, make_batch([([50, 51], None), ([52], None)]))
    assert loss == 0.0
    assert all(torch.equal(gradient, torch.zeros_like(gradient)) for gradient in gradients.values())


def test_extreme_logits(actor):
    weight = actor.model.decoder.final_layernorm.weight
    before = weight.detach().clone()
    with torch.no_grad():
        weight.mul_(1e4)  # gaps of about 10^5 nats: the log of a softmax would always be -inf
    try:
        loss, gradients = training_step(actor, make_batch(ROWS))
    finally:
        weight.data.copy_(before)
    assert 1e4 < loss < 1e7
    assert all(gradient.isfinite().all() for gradient in gradients.values())
    assert sum(gradient.abs().sum() for gradient in gradients.values()) > 0


def test_gradients_of_two_batches_accumulate(actor):
    batch = make_batch(ROWS)
    _, once = training_step(actor, batch)
    actor.get_loss_and_metrics(batch, forward_only=False)
    for name, parameter in actor.model.named_parameters():
        torch.testing.assert_close(parameter.grad, 2 * once[name], rtol=1e-5, atol=1e-6)


def test_the_global_batch_size_does_not_matter(actor, hf_model):
    training_step(actor, make_batch(ROWS), 2)
    batch = make_batch(ROWS[:3])
    expected = token_loss(hf_logprobs(hf_model, batch["response_tokens"]), batch["mask"]).item()
    assert actor.get_loss_and_metrics(batch, forward_only=True)[0] == pytest.approx(expected, rel=5e-6)


@pytest.mark.parametrize(("micro_batch_size", "groups"), [(1, [[0], [1], [2], [3]]), (2, [[0, 1], [2, 3]])])
def test_micro_batch_normalization_is_a_mean_of_means(tiny_nemo, hf_model, micro_batch_size, groups):
    actor = load_actor(tiny_nemo, rs={"loss_normalization": "micro_batch"})
    batch = make_batch(ROWS)
    logprobs = hf_logprobs(hf_model, batch["response_tokens"])
    expected = torch.stack([token_loss(logprobs[group], batch["mask"][group]) for group in groups]).mean()
    assert expected.item() != pytest.approx(token_loss(logprobs, batch["mask"]).item(), rel=1e-3)
    ours = training_step(actor, batch, micro_batch_size)
    assert_same(ours, hf_training_step(hf_model, actor, expected))


# Document resets: rows of several documents, each ending with, and including, an end token

DOCUMENTS = [([5, 6, END_ID, 7], [8, END_ID, 9, END_ID]), ([10, END_ID], [11, 12]), ([13, 14], [15, END_ID])]


def same_document(tokens_RS):
    """[R, S, S]: whether a position may attend to another one, determined position by position."""
    allowed = torch.zeros(*tokens_RS.shape, tokens_RS.size(1), dtype=torch.bool)
    for row, tokens in enumerate(tokens_RS.tolist()):
        for query in range(len(tokens)):
            for key in range(query, -1, -1):
                if key < query and tokens[key] == END_ID:
                    break
                allowed[row, query, key] = True
    return allowed


@pytest.mark.parametrize("reset_position_ids", [False, True])
def test_attention_reset_per_document(actor, hf_model, monkeypatch, reset_position_ids):
    # Rotary positions are relative, so restarting the count in each document changes nothing within a document.
    batch = make_batch(DOCUMENTS)
    joined = training_step(actor, batch)
    monkeypatch.setitem(actor.resets, "reset_attention_mask", True)
    monkeypatch.setitem(actor.resets, "reset_position_ids", reset_position_ids)
    reset = training_step(actor, batch)
    tokens_RS = batch["response_tokens"]
    expected = token_loss(hf_logprobs(hf_model, tokens_RS, same_document(tokens_RS)), batch["mask"])
    assert_same(reset, hf_training_step(hf_model, actor, expected))
    assert reset[0] != pytest.approx(joined[0], rel=1e-3)
    assert_same(training_step(actor, make_batch(DOCUMENTS, width=20)), reset)
    assert_same(training_step(actor, make_batch(DOCUMENTS, width=20), 3), reset)


def test_resets_are_read_from_the_data_section(tiny_nemo):
    for keys in ({}, {"reset_attention_mask": True}, {"reset_position_ids": True}):
        actor = load_actor(tiny_nemo, data={"seq_length": 128, **keys})
        tokens = torch.tensor([[5, END_ID, 6]])
        mask, loss_mask, position_ids = actor.get_ltor_masks_and_position_ids(tokens)
        blocked = [[False, True, True], [False, False, True], [False, False, False]]
        if keys.get("reset_attention_mask"):
            blocked[2] = [True, True, False]
        assert mask.dtype == torch.bool and mask.tolist() == [[blocked]]
        assert loss_mask.tolist() == [[1, 1, 1]]
        assert position_ids.tolist() == [[0, 1, 0 if keys.get("reset_position_ids") else 2]]


def test_stages_send_what_the_next_one_expects(actor, monkeypatch):
    """Whatever dtype a stage computes in; the last stage's loss is float32."""
    monkeypatch.setattr(parallel_state, "is_pipeline_last_stage", lambda ignore_virtual=False: False)
    for config in (actor.model_parallel_config, actor.model.config):
        monkeypatch.setattr(config, "pipeline_dtype", torch.bfloat16)
    hidden = torch.zeros(1, 2, 3)
    step = actor.get_actor_forward_output_and_loss_func()
    output, _ = step(iter([make_batch(ROWS)]), lambda *args, **kwargs: hidden)
    assert output.dtype == torch.bfloat16

    batch = make_batch(ROWS)
    monkeypatch.undo()
    logits = torch.randn(*batch["response_tokens"].shape, 384).bfloat16()
    output, loss_func = step(iter([batch]), lambda *args, **kwargs: logits)
    loss, report = loss_func(output)
    assert [each.dtype for each in (loss, report["loss"])] == [torch.float32] * 2

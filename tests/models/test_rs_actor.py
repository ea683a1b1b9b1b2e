"""The four capabilities of `MegatronGPTRSModel`, on a tiny Llama, compared with transformers and plain PyTorch.

The tests run on a GPU where there is one. Edge cases are in test_loss.py, test_subclassing.py and
tests/generation/test_generation.py.
"""

from unittest import mock

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf
from transformers import LlamaForCausalLM

from nemo_aligner.common.device import current_device, on_cpu
from nemo_aligner.generation.rollouts import RolloutGenerator
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.run.setup import init_using_ptl
from nemo_aligner.utils.text_generation_utils import TrackLengthGPTModelTextGenerationStrategy
from tests.support.engine import responses_of
from tests.support.launch import run_ranks
from tests.support.tiny import load_actor, prompt_batch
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

PROMPTS = [[5, 6, 7], [9, 10, 11, 12, 13], [40], [200, 3, 50, 60, 70, 80, 90, 8, 9]]
MAX_LENGTH = 16
NO_TOKENS = list(range(320, 384))  # ids of the model that its tokenizer lacks
ADAM = {"lr": 1e-3, "betas": [0.9, 0.98], "eps": 1e-4, "weight_decay": 0.0}  # see `SMOOTH_ADAM` for this eps


@pytest.fixture
def reference(tiny_hf):
    return LlamaForCausalLM.from_pretrained(tiny_hf).to(current_device()).eval()


def reference_loss(reference, batch):
    tokens, mask = (batch[name].to(reference.device) for name in ("response_tokens", "mask"))
    return token_loss(hf_logprobs(reference, tokens), mask)


def reference_responses(reference, end_ids):
    """Greedy responses."""
    options = {"max_new_tokens": MAX_LENGTH, "do_sample": False, "suppress_tokens": NO_TOKENS}
    inputs = [torch.tensor([prompt], device=reference.device) for prompt in PROMPTS]
    return [reference.generate(ids, eos_token_id=end_ids, **options)[0, ids.size(1) :].tolist() for ids in inputs]


def with_distributed_adam(archive, **rs):
    optim = OmegaConf.create({"name": "mcore_distributed_optim", **ADAM})
    actor = load_actor(
        archive, rs=rs, optim=optim, micro_batch_size=2, global_batch_size=4, gradient_as_bucket_view=True
    )
    init_using_ptl(actor.trainer, actor, None, [])
    return actor


def train_one_step(actor, batch):
    actor.prepare_for_training()
    actor._optimizer.zero_grad()
    actor.prepare_for_training_step()
    loss, _ = actor.get_loss_and_metrics(batch, forward_only=False)
    actor.finish_training_step()
    actor._optimizer.step()
    actor.finish_training()
    return loss


# 1. Inference with length tracking


@pytest.mark.parametrize("route", ["engine", "fallback", "overridden generate"])
def test_infer_gives_the_tokens_and_lengths_of_transformers(tiny_nemo, reference, route):
    end_ids = [END_ID, reference_responses(reference, [END_ID])[1][4]]  # the second response ends early
    expected = reference_responses(reference, end_ids)
    actor = load_actor(tiny_nemo, hf_generation_config={"eos_token_id": end_ids})
    if route == "fallback":
        actor.sampler.generator = RolloutGenerator(actor, GenerationSettings("nemo"))
    if route == "overridden generate":
        actor.generate = mock.Mock(wraps=actor.generate)

    actor.prepare_for_inference()
    rollouts = actor.infer(prompt_batch(PROMPTS, END_ID, MAX_LENGTH))
    actor.finish_inference()

    assert responses_of(rollouts) == expected
    assert rollouts["prompt_lengths"].tolist() == list(map(len, PROMPTS))
    assert rollouts["is_end"].tolist() == [response[-1] in end_ids for response in expected]
    assert set(rollouts["is_end"].tolist()) == {True, False}
    rows = [prompt + response for prompt, response in zip(PROMPTS, expected, strict=True)]
    assert rollouts["response_tokens"].tolist() == prompt_batch(rows, END_ID, 0)["text"].tolist()
    assert rollouts["response_tokens"].is_cuda != on_cpu()
    if route == "overridden generate":
        assert isinstance(actor.generate.call_args.kwargs["strategy"], TrackLengthGPTModelTextGenerationStrategy)


def test_nemos_generate_takes_texts(tiny_nemo, reference):
    actor = load_actor(tiny_nemo)
    ids = torch.tensor([actor.tokenizer.text_to_ids("the quick brown")], device=reference.device)
    actor.prepare_for_inference()
    found = actor.generate(["the quick brown"], {"max_length": 4, "min_length": 0})["token_ids"]
    assert found == reference.generate(ids, max_new_tokens=4, do_sample=False, suppress_tokens=NO_TOKENS).tolist()


# 2. The loss, through Megatron's pipeline schedule


@pytest.mark.parametrize("packing", [True, False], ids=["packed", "padded"])
def test_loss_and_gradients_equal_those_of_transformers(tiny_nemo, reference, packing):
    actor, batch = load_actor(tiny_nemo, rs={"training.packing": packing}), make_batch(ROWS)
    expected = hf_training_step(reference, actor, reference_loss(reference, batch))
    assert_same(training_step(actor, batch, micro_batch_size=2), expected)


def test_forward_only_leaves_no_gradients(tiny_nemo, reference):
    actor, batch = load_actor(tiny_nemo, micro_batch_size=2, global_batch_size=4), make_batch(ROWS)
    actor.prepare_for_training()
    loss, metrics = actor.get_loss_and_metrics(batch, forward_only=True)
    assert metrics == {"loss": loss} and loss == pytest.approx(reference_loss(reference, batch).item(), rel=5e-6)
    assert all(parameter.grad is None for parameter in actor.parameters())


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="its processes run on the CPU")
def test_both_pipeline_stages_return_the_loss_of_transformers(tiny_nemo, reference):
    """On the CPU; tests/end_to_end/test_parallel_layouts.py compares the gradients in every parallel layout."""
    expected = reference_loss(reference, make_batch(ROWS)).item()
    assert run_ranks(loss_on_a_stage, 2, tiny_nemo) == pytest.approx([expected] * 2, rel=5e-6)


def loss_on_a_stage(rank, archive):
    actor = load_actor(archive, world_size=2, pipeline_model_parallel_size=2)
    return training_step(actor, make_batch(ROWS))[0]


# 3. Offloading of the Adam state


def test_training_with_offloading_equals_torch_adam(tiny_nemo, reference):
    actor, batch = with_distributed_adam(tiny_nemo), make_batch(ROWS)
    adam = torch.optim.AdamW(reference.parameters(), **ADAM)
    for _ in range(4):  # from the third loss on, lost moments would show
        expected = reference_loss(reference, batch)
        assert train_one_step(actor, batch) == pytest.approx(expected.item(), rel=1e-4)
        expected.backward()
        adam.step()
        adam.zero_grad()

        state = list(actor.learner.kind.state_tensors())
        before = [tensor.clone() for tensor in state]
        for _ in range(2):
            actor.offload_adam_states()
        assert actor.distributed_adam_offload_manager is not None
        assert {tensor.untyped_storage().nbytes() == 0 for tensor in state} == {not on_cpu()}  # a CPU is the host
        for _ in range(2):
            actor.onload_adam_states()
        assert actor.distributed_adam_offload_manager is None
        assert all(tensor.any() for tensor in before) and all(map(torch.equal, state, before))


@pytest.mark.parametrize("is_streamed", [False, True])
def test_the_hooks_move_the_state_and_a_streamed_one_returns_only_for_a_checkpoint(tiny_nemo, is_streamed):
    actor = with_distributed_adam(tiny_nemo, **{"training.stream_adam_states": is_streamed})
    copies = actor.learner.placement.copies

    def copies_in(*hooks):
        with (
            mock.patch.object(copies, "offload", wraps=copies.offload) as to_host,
            mock.patch.object(copies, "start_onload", wraps=copies.start_onload) as to_gpu,
        ):
            for hook in hooks:
                hook()
        return {name for name, method in (("to host", to_host), ("to GPU", to_gpu)) if method.called}

    assert copies_in(actor.prepare_for_inference, actor.finish_inference) == {"to host"}
    assert copies_in(actor.prefetch_adam_states) == (set() if is_streamed else {"to GPU"})
    assert copies_in(actor.prepare_for_training, actor.finish_training_step) == {"to host" if is_streamed else "to GPU"}
    assert copies_in(actor.onload_adam_states) == ({"to GPU"} if is_streamed else set())


# 4. The lifecycle


def test_inference_switches_off_the_training_settings_and_restores_them(tiny_nemo):
    checkpointing = {
        "activations_checkpoint_granularity": "full",
        "activations_checkpoint_method": "uniform",
        "activations_checkpoint_num_layers": 1,
    }
    actor = load_actor(tiny_nemo, **checkpointing)
    training = {key: actor.cfg[key] for key in checkpointing}
    assert training == checkpointing and actor.model.config.recompute_granularity == "full"
    actor.prepare_for_inference()
    actor.prepare_for_inference()
    assert actor.cfg.activations_checkpoint_granularity is None and not actor.model.training
    assert actor.model.config.recompute_granularity is None
    actor.finish_inference()
    assert {key: actor.cfg[key] for key in checkpointing} == checkpointing
    assert actor.model.config.recompute_granularity == "full" and actor.model.training


@pytest.mark.parametrize("overrides_generate", [False, True])
def test_alternating_phases_sample_from_the_updated_weights(tiny_nemo, reference, overrides_generate):
    actor, batch = with_distributed_adam(tiny_nemo), make_batch(ROWS)
    if overrides_generate:
        actor.generate = mock.Mock(wraps=actor.generate)
    adam, seen = torch.optim.AdamW(reference.parameters(), **ADAM), []
    for _ in range(2):
        actor.prepare_for_inference()
        seen.append(responses_of(actor.infer(prompt_batch(PROMPTS, END_ID, MAX_LENGTH))))
        actor.finish_inference()
        assert seen[-1] == reference_responses(reference, [END_ID])

        train_one_step(actor, batch)
        reference_loss(reference, batch).backward()
        adam.step()
        adam.zero_grad()
    assert seen[0] != seen[1]


@pytest.mark.parametrize("name", ["respond", "sample", "learn"])
def test_the_text_methods_are_ordinary_methods(name):
    method = getattr(MegatronGPTRSModel, name)
    assert method.__qualname__ == f"MegatronGPTRSModel.{name}" and method.__doc__


def test_max_length_may_be_a_numpy_integer(tiny_nemo):
    actor = load_actor(tiny_nemo)
    assert actor.respond(["one two"], max_length=np.int64(4)) == actor.respond(["one two"], max_length=4)

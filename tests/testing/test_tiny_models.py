"""The tiny policies that users' tests build."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.testing import save_tiny_model, tiny_policy
from tests.support.own_losses import Focal, batch_with_columns, reference
from tests.support.tiers import by_tier


@pytest.mark.parametrize(
    "model_type", by_tier(list(FAMILIES), quick=["llama", "gpt2"], slow=["qwen3_moe", "nemotron_h", "gemma4_text"])
)
def test_a_policy_of_a_class_equals_its_model_in_transformers(tmp_path, model_type):
    policy = tiny_policy(Focal, folder=tmp_path, model_type=model_type)
    hf_model = AutoModelForCausalLM.from_pretrained(tmp_path)
    batch = batch_with_columns(hf_model)
    assert type(policy) is Focal and hf_model.num_parameters() < 10**6 and (tmp_path / "model.nemo").is_file()
    assert policy.get_loss_and_metrics(batch, True)[1] == pytest.approx(reference(Focal, hf_model, batch)[1], rel=5e-6)


def test_greedy_responses_are_those_of_transformers(tmp_path):
    policy = tiny_policy(None, "model.rs.sampling_params.use_greedy=True", folder=tmp_path)
    hf_model = AutoModelForCausalLM.from_pretrained(tmp_path)
    for prompt in torch.arange(5, 17).view(4, 1, 3):
        tokens = policy.infer({"text": prompt, "length": torch.tensor([3])})["response_tokens"]
        assert torch.equal(
            tokens.cpu(), hf_model.generate(prompt, max_new_tokens=16, min_new_tokens=1, do_sample=False)
        )


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("model_type", by_tier(list(FAMILIES), quick=["llama"], slow=["gemma3_text"]))
def test_the_gradient_on_a_chat_equals_that_of_transformers(tmp_path, model_type, dtype):
    policy = tiny_policy(folder=tmp_path, model_type=model_type, dtype=dtype, initializer_range=0.05).eval()
    chat = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Good morning"}]
    tokens = torch.tensor([policy.tokenizer.tokenizer.apply_chat_template(chat)["input_ids"]])
    policy.get_loss_and_metrics({"response_tokens": tokens, "mask": torch.ones_like(tokens[:, 1:])}, forward_only=False)
    hf_model = AutoModelForCausalLM.from_pretrained(tmp_path, attn_implementation="eager")
    hf_model(tokens, labels=tokens).loss.backward()
    ours = policy.model.embedding.word_embeddings.weight
    theirs = hf_model.get_input_embeddings().weight.grad
    assert ours.dtype == dtype and 0 in tokens[0, :-1]
    assert (ours.grad.cpu() - theirs).norm() <= (1e-4 if dtype == torch.float32 else 0.15) * theirs.norm()


def test_each_policy_is_new_and_can_chat():
    first = tiny_policy(None, "model.rs.length_params.max_length=3")
    before = first.respond(["Hello?"], seed=0, n=2)
    assert first.learn(["Hello?"], ["Hi."], lr=0.1) > 0
    assert tiny_policy(None, "model.rs.length_params.max_length=3").respond(["Hello?"], seed=0, n=2) == before
    assert (
        first.respond(["Hello?"], seed=0, n=2)
        != before
        != tiny_policy(seed=1).respond(["Hello?"], seed=0, n=2, max_length=3)
    )


def test_saving_a_model_leaves_the_random_generator_alone(tmp_path):
    state = torch.get_rng_state()
    save_tiny_model(tmp_path)
    assert torch.equal(torch.get_rng_state(), state)


def test_mistakes():
    with pytest.raises(ValueError, match=r"'gemma3' must be one of .*gemma3_text"):
        tiny_policy(model_type="gemma3")
    with pytest.raises(ValueError, match=r"dtype='bf16' must be torch\.float32 or torch\.bfloat16"):
        tiny_policy(dtype="bf16")
    with pytest.raises(TypeError, match="a llama model has no key 'num_layers'"):
        tiny_policy(num_layers=2)
    with pytest.raises(TypeError, match="model_class must be a subclass of MegatronGPTRSModel, not 'trainer"):
        tiny_policy("trainer.precision=bf16")

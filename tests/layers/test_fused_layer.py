"""A fused layer over a pack, compared with the modules of the same layer, and when those are used instead."""

import weakref
from contextlib import nullcontext

import pytest
import torch
from megatron.core import parallel_state
from megatron.core.transformer.transformer_layer import TransformerLayer

from nemo_aligner.layers import fused_layer
from nemo_aligner.layers import spec as layer_spec
from nemo_aligner.layers.packed_attention import PackedSequences
from tests.support.adapters import adapted, randomize_
from tests.support.fused_layers import LENGTHS, MODELS, assert_same, is_mixture, outcome, part_of
from tests.support.tiny import load_actor, save_gpt2_like


@pytest.fixture(scope="module", params=["llama", *MODELS])
def layer(request, tiny_hf, tiny_nemo, tmp_path_factory):
    """Grouped queries, RMSNorm, gated MLP, no biases; or LayerNorm, biases, half of the channels rotated and GELUs."""
    path = tiny_nemo
    if request.param != "llama":
        path = tmp_path_factory.mktemp("fused") / "model.nemo"
        save_gpt2_like(tiny_hf, path, **MODELS[request.param])
    return load_actor(path).model.decoder.layers[0].train()


@pytest.fixture
def calls(monkeypatch):
    """The layers that ran fused."""
    seen, fused_layer = [], layer_spec.fused_layer

    def spy(layer, *args):
        seen.append(layer)
        return fused_layer(layer, *args)

    monkeypatch.setattr(layer_spec, "fused_layer", spy)
    return seen


def test_output_and_gradients_are_those_of_the_modules(layer, calls):
    expected = outcome(layer, TransformerLayer.forward)
    assert not calls
    assert_same(outcome(layer), expected)
    assert calls == [layer]


def with_lora(path, **lora) -> torch.nn.Module:
    actor = adapted(path, alpha=12, **lora)
    randomize_(actor, scale=0.02)  # small, so that every expert is still chosen
    return actor.model.decoder.layers[0].train()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "target"), [("gpt2", "all"), ("experts", "all"), ("scaled", "attention_dense")])
def test_lora_is_fused_and_has_the_gradients_of_the_modules(tiny_hf, tmp_path, calls, kind, target):
    layer = with_lora(save_gpt2_like(tiny_hf, tmp_path / "model.nemo", **MODELS[kind]), target_modules=[target])
    expected = outcome(layer, TransformerLayer.forward)
    assert all((expected[name] is not None) == ("adapter" in name) for name, _ in layer.named_parameters())
    assert_same(outcome(layer), expected)
    assert calls == [layer]


def test_lora_dropout_is_left_to_the_modules(tiny_nemo):
    layer = with_lora(tiny_nemo, adapter_dropout=0.1)
    assert not layer_spec.can_fuse(layer, torch.float32) and layer_spec.can_fuse(layer.eval(), torch.float32)


def test_parameters_that_are_not_trained_get_no_gradient(layer):
    # megatron-core computes no gradient of the bias if the weight is frozen
    frozen = [*layer.self_attention.linear_qkv.parameters(), *part_of(layer, "mlp.linear_fc1").parameters()]
    frozen.append(layer.input_layernorm.weight)
    for parameter in frozen:
        parameter.requires_grad_(False)
    try:
        expected = outcome(layer, TransformerLayer.forward)
        assert sum(gradient is None for gradient in expected.values()) == len(frozen)
        assert_same(outcome(layer), expected)
    finally:
        for parameter in frozen:
            parameter.requires_grad_()


def test_hooks_see_each_gradient_once(layer):
    seen, weight = [], layer.pre_mlp_layernorm.weight
    handle = weight.register_hook(seen.append)
    outcome(layer)
    handle.remove()
    assert len(seen) == 1 and torch.equal(seen[0], weight.grad)


def test_queries_keys_and_values_are_let_go_with_the_backward_pass(layer, monkeypatch):
    """Even though the output, and with it the layer's part of the graph, is still alive."""
    of_attention, attend = [], fused_layer.attention_of_heads

    def spy(*args):
        context, gradient = attend(*args)
        of_attention.append(weakref.ref(gradient))
        return context, gradient

    monkeypatch.setattr(fused_layer, "attention_of_heads", spy)
    hidden_TH = torch.randn(sum(LENGTHS), 64, requires_grad=True)
    output_TH = fused_layer.fused_layer(layer, hidden_TH, None, PackedSequences.of(LENGTHS))
    assert of_attention[0]() is not None
    output_TH.sum().backward()
    assert output_TH.grad_fn is not None and of_attention[0]() is None


PARTS = [
    "input_layernorm", "self_attention", "self_attention.linear_qkv", "self_attention.core_attention",
    "self_attention.linear_proj", "pre_mlp_layernorm", "mlp", "mlp.linear_fc1", "mlp.linear_fc2",
]  # fmt: skip


def is_expert(layer, part):
    return is_mixture(layer) and part.startswith("mlp.")


def refusal_if_expert(layer, part):
    """The layer reads an expert's weights without calling it."""
    return pytest.raises(NotImplementedError, match="would never run") if is_expert(layer, part) else nullcontext()


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("kind", ["forward", "forward_pre", "full_backward", "full_backward_pre"])
def test_modules_that_have_hooks_are_called(layer, calls, part, kind):
    called = []
    handle = getattr(part_of(layer, part), f"register_{kind}_hook")(lambda *args: called.append(part))
    with handle, refusal_if_expert(layer, part):
        outcome(layer)
    assert called == ([] if is_expert(layer, part) else [part]) and not calls


@pytest.mark.parametrize("part", PARTS)
def test_modules_that_were_replaced_or_have_another_forward_are_called(layer, calls, part):
    module = part_of(layer, part)
    kind, forward = type(module), module.forward
    module.__class__ = type("Other", (kind,), {})
    outcome(layer)
    module.__class__ = kind
    module.forward = lambda *args, **kwargs: forward(*args, **kwargs)
    with refusal_if_expert(layer, part):
        outcome(layer)
    del module.forward
    assert not calls


def test_sequence_parallelism_and_selective_recomputation_are_left_to_the_modules(layer, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(parallel_state, "get_tensor_model_parallel_world_size", lambda: 2)
        assert layer_spec.can_fuse(layer, torch.float32)
        patch.setattr(layer.config, "sequence_parallel", True)
        assert not layer_spec.can_fuse(layer, torch.float32)
    monkeypatch.setattr(layer.self_attention, "checkpoint_core_attention", True)
    assert not layer_spec.can_fuse(layer, torch.float32)


@pytest.mark.parametrize("key", ["hidden_dropout", "attention_dropout"])
def test_dropout_is_left_to_the_modules(layer, calls, monkeypatch, key):
    monkeypatch.setattr(layer.config, key, 0.1)
    assert not layer_spec.can_fuse(layer, torch.float32)
    layer.eval()
    assert layer_spec.can_fuse(layer, torch.float32)
    layer.train()


def test_other_dtypes_and_autocast_are_left_to_the_modules(layer):
    assert not layer_spec.can_fuse(layer, torch.bfloat16)
    with torch.autocast("cpu"):
        assert not layer_spec.can_fuse(layer, torch.float32)


@pytest.mark.parametrize(
    "rope", [{"rotary_interleaved": True}, {"rotary_percentage": 0.45}], ids=["interleaved", "odd"]
)
def test_the_modules_get_the_angles_that_megatron_gives_them(tiny_hf, tmp_path, rope):
    model = load_actor(save_gpt2_like(tiny_hf, tmp_path / "model.nemo", position_embedding_type="rope", **rope)).model
    given = model.eval().decoder.layers[0], torch.randn(20, 1, 64), None
    kinds, table = (layer_spec.Layer, TransformerLayer), model.rotary_pos_emb(20)
    assert torch.equal(*(kind.forward(*given, rotary_pos_emb=table)[0] for kind in kinds))

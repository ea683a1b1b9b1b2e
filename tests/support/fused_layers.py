"""Kinds of fused layers, and their outputs and gradients over a pack."""

import torch

from nemo_aligner.layers import spec as layer_spec
from nemo_aligner.layers.packed_attention import PackedSequences
from tests.support.rounding import TINY_LAYER, assert_only_rounding

LENGTHS = [5, 1, 9]
HALF_TURNED = {"position_embedding_type": "rope", "rotary_percentage": 0.5}
MODELS = {
    "gpt2": {"normalization": "layernorm1p", **HALF_TURNED},
    "gelu_tanh": {"bias_activation_fusion": True, **HALF_TURNED},
    "geglu_tanh": {"activation": "geglu", "bias_activation_fusion": True, **HALF_TURNED},
    "normalized_heads": {"qk_layernorm": True, "window_size": [3, 0], **HALF_TURNED},
    "norms_on_both_sides": {"norms": "both", "qk_layernorm": True, "norms_of_all_heads": True, **HALF_TURNED},
    "scaled": {"residual_scale": 0.3, "attention_softcap": 2.0, **HALF_TURNED},
    "experts": {"num_moe_experts": 4, "moe_router_topk": 2, "mlp_bias": False, **HALF_TURNED},
}


def part_of(layer, name: str) -> torch.nn.Module:
    """The linear layers of a mixture's MLP are those of its first expert."""
    return layer.get_submodule(name.replace("mlp.", "mlp.experts.local_experts.0.") if is_mixture(layer) else name)


def is_mixture(layer) -> bool:
    return layer.config.num_moe_experts is not None


def angles(num_channels: int) -> torch.Tensor:
    """Rotary angles [T, 1, channels], laid out as in megatron-core's table."""
    half = torch.rand(sum(LENGTHS), num_channels // 2, generator=torch.Generator().manual_seed(3)) * 6
    return torch.cat([half, half], dim=1).unsqueeze(1)


def outcome(layer, forward=layer_spec.Layer.forward) -> dict[str, torch.Tensor]:
    """The output and all gradients, for a random input and a random gradient of the output."""
    generator = torch.Generator().manual_seed(1)
    device = layer.pre_mlp_layernorm.weight.device
    hidden_T1H, grad_T1H = torch.randn(2, sum(LENGTHS), 1, 64, generator=generator).to(device)
    hidden_T1H.requires_grad_()
    layer.zero_grad()
    # 16 channels per head, half of them rotated in the second model
    turned = angles(16 if layer.config.normalization == "RMSNorm" else 8).to(device)
    output_T1H, context = forward(
        layer, hidden_T1H, None, rotary_pos_emb=turned, packed_seq_params=PackedSequences.of(LENGTHS)
    )
    assert output_T1H._base is None  # pipeline schedules refuse views
    output_T1H.backward(grad_T1H)
    assert context is None
    gradients = {name: parameter.grad for name, parameter in layer.named_parameters()}
    return {"output": output_T1H.detach(), "input": hidden_T1H.grad, **gradients}


def assert_same(ours: dict, theirs: dict) -> None:
    assert ours.keys() == theirs.keys()
    for name, expected in theirs.items():
        if expected is None:
            assert ours[name] is None, name
        else:
            assert expected.any(), name
            assert_only_rounding(ours[name], expected, TINY_LAYER, name)

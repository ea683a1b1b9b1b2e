"""Small norm and attention modules, with inputs and the formulas of the norms."""

import torch
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.transformer_config import TransformerConfig

from nemo_aligner.layers.norm import Norm
from nemo_aligner.layers.spec import ScaledDotProductAttention

SCALE = torch.linspace(-1.0, 2.0, 8)
SHIFT = torch.linspace(0.5, -0.5, 8)


def config(**changes):
    sizes = {"num_layers": 1, "hidden_size": 8, "num_attention_heads": 4, "num_query_groups": 2}
    return TransformerConfig(**{**sizes, "use_cpu_initialization": True, **changes})


def norm(name, zero_centered=False, eps=1e-3, dtype=torch.float32):
    made = Norm(config(normalization=name, layernorm_zero_centered_gamma=zero_centered, params_dtype=dtype), 8, eps)
    with torch.no_grad():
        made.weight.copy_(SCALE)
        if made.bias is not None:
            made.bias.copy_(SHIFT)
    return made


def rms_formula(hidden, scale, eps=1e-3):
    hidden = hidden.double()
    return hidden / (hidden.square().mean(-1, keepdim=True) + eps).sqrt() * scale.double()


def layer_norm_formula(hidden, scale, shift, eps=1e-3):
    hidden = hidden.double()
    centered = hidden - hidden.mean(-1, keepdim=True)
    return centered / (centered.square().mean(-1, keepdim=True) + eps).sqrt() * scale.double() + shift.double()


def attention(**changes):
    return ScaledDotProductAttention(config(**changes), 1, AttnMaskType.causal, "self").eval()


def random_qkv(num_queries=5, num_keys=5):
    generator = torch.Generator().manual_seed(1)
    shapes = ((num_queries, 2, 4, 3), (num_keys, 2, 2, 3), (num_keys, 2, 2, 3))
    return [torch.randn(*shape, generator=generator) for shape in shapes]

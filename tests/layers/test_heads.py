"""Norms and RoPE of a QKV projection, against their definitions in float64, with RoPE as a complex product."""

import torch

from nemo_aligner.layers.heads import heads_gradient_, prepare_heads
from tests.support.heads import KINDS, SHAPES, a_layer, exact_heads, some_angles
from tests.support.rounding import assert_only_rounding


@SHAPES
@KINDS
def test_heads_and_their_gradient(G, Q, D, A, kind):
    qkv, grad = torch.randn(2, 7, G, Q + 2, D, generator=torch.Generator().manual_seed(0))
    layer, angles = a_layer(G, Q, D, A, kind, torch.float32), some_angles(7, A)
    expected = exact_heads(qkv, grad, layer, angles)
    parts = [x if x is None else torch.full((3, len(x)), torch.nan) for x in expected[2]]
    heads = prepare_heads(qkv.clone(), layer, angles)
    heads_gradient_(grad, qkv, layer, angles, *parts)
    found = heads, grad, *(x.sum(0) for x in parts if x is not None)
    for ours, exact in zip(found, (*expected[:2], *(x for x in expected[2] if x is not None)), strict=True):
        assert_only_rounding(ours, exact, additions=D + len(qkv))

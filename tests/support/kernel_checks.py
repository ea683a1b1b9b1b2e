"""Checks of single kernels, shared by tests/gpu and tests/interpreter."""

import pytest
import torch

from nemo_aligner.layers import ops
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.norm import NormWeights
from nemo_aligner.layers.ops import Branch
from nemo_aligner.layers.packed_attention import PackedSequences
from tests.support.kernel_errors import SUMMED, error, on_device
from tests.support.kernel_setup import DEVICE, HALF, assert_close

packed = pytest.importorskip("nemo_aligner.layers.kernels.packed_attention")
embedding_kernels = pytest.importorskip("nemo_aligner.layers.kernels.embedding")
IDS = {
    "one": [3],
    "all different": list(range(40, 0, -1)),
    "all the same": [5] * 37,
    "first and last": [49, 0, 49, 0, 0, 1, 48],
    "some often": [7, 2] * 20 + [7] * 9 + [1, 30, 2, 8, 8, 8, 8, 8, 8, 8, 8],
}
triton_ops = pytest.importorskip("nemo_aligner.layers.kernels.ops")
triton_products = pytest.importorskip("nemo_aligner.layers.kernels.products")
add_norm_in_torch = ops.add_norm.__wrapped__


def attention(query_SGQD, key_TGD, value_TGD, options):
    """Of the last S of T positions, [S, G * Q, D]."""
    scores = torch.einsum("sgqd,tgd->gqst", query_SGQD, key_TGD) * (options.scale or key_TGD.size(2) ** -0.5)
    if options.softcap:
        scores = options.softcap * (scores / options.softcap).tanh()
    distance = torch.arange(len(key_TGD))[-len(query_SGQD) :, None] - torch.arange(len(key_TGD))
    weights = scores.masked_fill((distance < 0) | (distance > (options.window or 10**9)), -torch.inf).softmax(-1)
    return torch.einsum("gqst,tgd->sgqd", weights, value_TGD).flatten(1, 2)


def check_packed_attention(normal, monkeypatch, options, G, Q, D, kibibytes):
    if kibibytes:
        monkeypatch.setattr(packed.launch, "shared_memory", lambda device: kibibytes * 1024)
    lengths, starts = [300, 9, 131, 1, 128, 64], [0, 140, 140, 0, 0, 64]
    heads, grad = normal(sum(lengths), G, Q + 2, D, dtype=HALF), normal(sum(lengths), G * Q, D, dtype=HALF)
    exact, contexts = heads.double().requires_grad_(), []
    for own, start in zip(exact.split(lengths), starts, strict=True):
        if start == 0:
            whole = own
        contexts.append(attention(own[:, :, :Q], *torch.cat([whole[:start], own])[:, :, Q:].unbind(2), options))
    torch.cat(contexts).backward(grad.double())

    sequences = PackedSequences.of(lengths, starts).to(torch.device(DEVICE))
    context, gradient = packed.attention_of_heads(heads.to(DEVICE), sequences, options)
    (found,) = gradient(grad.to(DEVICE))
    assert_close(context.cpu(), torch.cat(contexts), HALF)
    for part in (slice(Q), Q, Q + 1):
        assert_close(found.cpu()[:, :, part], exact.grad[:, :, part], HALF)

    leaf = heads.to(DEVICE).requires_grad_()  # with autograd, and to the bit
    again = packed.packed_attention(leaf[:, :, :Q].flatten(1, 2), *leaf[:, :, Q:].unbind(2), sequences, 0.0, options)
    again.backward(grad.to(DEVICE))
    assert torch.equal(again, context) and torch.equal(leaf.grad, found)


def check_cached_tokens(normal):
    lengths, starts, options = [140, 9, 131, 5, 70, 1], [0, 140, 140, 0, 0, 70], AttentionOptions(window=100)
    heads, contexts = normal(sum(lengths), 1, 4, 64, dtype=HALF), []
    for own, start in zip(heads.double().split(lengths), starts, strict=True):
        if start == 0:
            whole = own
        contexts.append(attention(own[:, :, :2], *torch.cat([whole[:start], own])[:, :, 2:].unbind(2), options))
    heads[:140, :, :2] = heads[285:355, :, :2] = torch.nan
    sequences = PackedSequences.of(lengths, starts, cached={0, 4}).to(torch.device(DEVICE))
    found = packed.attention_of_heads(heads.to(DEVICE), sequences, options)[0].cpu()
    for number in (1, 2, 3, 5):
        assert_close(found.split(lengths)[number], contexts[number], HALF)


def check_added_rows(normal, dtype, kind, H):
    ids_M = torch.tensor(IDS[kind])
    rows_MH, sum_VH = normal(len(ids_M), H, dtype=dtype) + 0.5, normal(50, H, dtype=torch.float32)
    exact_VH = sum_VH.double().index_add(0, ids_M, rows_MH.double())
    ours_VH = on_device(sum_VH)
    embedding_kernels.add_rows_(ours_VH, on_device(ids_M), on_device(rows_MH))
    is_touched = torch.zeros(50, dtype=torch.bool)
    is_touched[ids_M] = True
    assert torch.equal(ours_VH.cpu()[~is_touched], sum_VH[~is_touched])
    assert error(ours_VH[on_device(is_touched)], exact_VH[is_touched]) <= SUMMED


def check_products_in_parts(normal, rows, size_in, size_out):
    dtype = HALF
    x, weight = normal(rows, size_in, dtype=dtype), normal(size_out, size_in, dtype=dtype) / size_in**0.5
    hidden, bias = normal(rows, size_out, dtype=dtype), normal(size_out, dtype=dtype)
    ones = torch.ones(size_out, device=DEVICE)
    parts = triton_products.product_in_parts(x, weight)
    assert len(parts) > 1 and parts.shape[1:] == (rows, size_out)
    expected = hidden.float() + x.float() @ weight.float().T + bias.float()
    summed, normed = triton_ops.add_norm(
        hidden.clone(), Branch(parts, bias), NormWeights(ones.to(dtype), None, 1e-5, True, False)
    )
    assert_close(summed, expected, dtype)
    assert_close(normed, add_norm_in_torch(expected, None, NormWeights(ones, None, 1e-5, True, False))[1], dtype)

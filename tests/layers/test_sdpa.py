"""Which of torch's kernels attention may choose from: the choice is made on a GPU, but limits are set on a CPU too."""

import pytest
import torch
from megatron.core.transformer.enums import AttnMaskType
from torch.nn import functional as F

from nemo_aligner.compat.torch.sdpa import scaled_dot_product_attention
from nemo_aligner.layers.packed_attention import PackedSequences, packed_attention
from tests.support.layer_formulas import attention, random_qkv

OURS, TORCHS = ["flash", "math", "mem_efficient"], ["cudnn", "flash", "math", "mem_efficient"]


def allowed() -> list[str]:
    return [name for name in TORCHS if getattr(torch.backends.cuda, f"{name}_sdp_enabled")()]


@pytest.fixture
def choices(monkeypatch):
    """The kernels that each call of torch's operator could choose from."""
    found, operator = [], F.scaled_dot_product_attention

    def recording(*args, **more):
        found.append(allowed())
        return operator(*args, **more)

    monkeypatch.setattr(F, "scaled_dot_product_attention", recording)
    return found


def test_attention_is_computed_by_any_kernel_but_cudnns(choices):
    query, key, value = random_qkv()
    assert allowed() == TORCHS
    attention()(query, key, value, None)
    attention()(query[:1], key, value, None, attn_mask_type=AttnMaskType.no_mask)
    packed_attention(query[:, 0], key[:, 0], value[:, 0], PackedSequences.of([3, 2]))
    blocked = torch.ones(5, 5, dtype=torch.bool).triu(1)
    scaled_dot_product_attention(*(x.permute(1, 2, 0, 3) for x in (query, query, query)), attn_mask=~blocked)
    assert choices == [OURS] * 5 and allowed() == TORCHS


@pytest.mark.parametrize("is_cuda", [True, False])
def test_with_a_mask_keys_and_values_of_grouped_queries_are_repeated_on_a_gpu(monkeypatch, is_cuda):
    """Otherwise no fused kernel but cuDNN's applies there."""
    is_grouped, operator = [], F.scaled_dot_product_attention

    def recording(*args, enable_gqa, **more):
        is_grouped.append(enable_gqa)
        return operator(*args, enable_gqa=enable_gqa, **more)

    generator = torch.Generator().manual_seed(0)
    qkv = [torch.randn(2, heads, 5, 8, generator=generator, dtype=torch.float64) for heads in (6, 2, 2)]
    is_seen = torch.ones(5, 5, dtype=torch.bool).tril()
    expected = operator(*qkv, attn_mask=is_seen, enable_gqa=True)
    monkeypatch.setattr(F, "scaled_dot_product_attention", recording)
    monkeypatch.setattr(torch.Tensor, "is_cuda", is_cuda, raising=False)
    torch.testing.assert_close(scaled_dot_product_attention(*qkv, attn_mask=is_seen, enable_gqa=True), expected)
    assert is_grouped == [not is_cuda]


@pytest.mark.parametrize("was_enabled", [True, False])
def test_what_others_may_choose_is_left_as_it_was(choices, was_enabled):
    query, key, value = random_qkv()
    torch.backends.cuda.enable_cudnn_sdp(was_enabled)
    try:
        before = allowed()
        assert ("cudnn" in before) == was_enabled
        attention()(query, key, value, None)
        attention()(query, key, value, torch.zeros(1, 1, 5, 5, dtype=torch.bool))
        with pytest.raises(RuntimeError, match="dropout"):
            scaled_dot_product_attention(query, query, query, dropout_p=-1.0)
        assert choices == [OURS] * 3 and allowed() == before
    finally:
        torch.backends.cuda.enable_cudnn_sdp(True)

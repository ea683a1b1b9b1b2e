"""The kernels of attention against its definition in float64. They also run in Triton's interpreter, in float16.

Legend: B rows, G key/value groups, Q query heads per group, T positions, D channels per head.
"""

import random

import pytest
import torch

from nemo_aligner.generation.pacing import PAGE_SIZE
from nemo_aligner.layers.config import ALL_BEFORE, AttentionOptions
from nemo_aligner.layers.packed_attention import PackedSequences, attention_of_heads
from tests.support.kernel_checks import attention, check_cached_tokens, check_packed_attention
from tests.support.kernel_setup import BOUND, DEVICE, DTYPES, HALF

decoding = pytest.importorskip("nemo_aligner.layers.kernels.decode_attention")
packed = pytest.importorskip("nemo_aligner.layers.kernels.packed_attention")

RUNS_INTERPRETED = True
OPTIONS = pytest.mark.parametrize(
    "options",
    [ALL_BEFORE, AttentionOptions(scale=0.2, window=70), AttentionOptions(scale=0.2, softcap=1.5)],
    ids=["all", "window", "softcap"],
)


def rows_with_common_pages(B: int, T: int) -> tuple[list[int], torch.Tensor]:
    """Positions and pages. Most rows begin with some full pages of an earlier one; page 0 is nobody's."""
    rng, num_pages = random.Random(B), -(-T // PAGE_SIZE)
    positions = [T - 1, T // PAGE_SIZE * PAGE_SIZE - PAGE_SIZE, 0, *(rng.randrange(T) for _ in range(B))][:B]
    table = 1 + torch.tensor(rng.sample(range(B * num_pages), B * num_pages)).view(B, -1)
    for row in range(1, B):
        other = rng.randrange(row)
        num_shared = min(positions[row] // PAGE_SIZE, positions[other] // PAGE_SIZE, rng.randint(1, num_pages))
        table[row, :num_shared], table[row, positions[row] // PAGE_SIZE + 1 :] = table[other, :num_shared], 0
    return positions, table


@DTYPES
@OPTIONS
@pytest.mark.parametrize(
    ("B", "G", "Q", "D", "T", "num_sms"),
    [
        (70, 2, 1, 128, 384, 4),  # a program has many rows
        (33, 8, 2, 64, 200, 132),  # or one, if they are many and short
        (33, 8, 2, 64, 200, 4),
        (256, 1, 3, 64, 576, 132),  # or, with small heads, if they are very many
        (3, 2, 1, 64, 2000, 132),  # and a row many programs
        (19, 3, 3, 64, 512, 9),  # SmolLM2's heads
        (12, 1, 4, 128, 4096, 132),
        (2, 2, 4, 256, 300, 132),
        (5, 1, 8, 512, 130, 4),  # Gemma 4's full attention
        (3, 1, 16, 512, 600, 132),
        (4, 2, 2, 80, 300, 1),  # channels are not a power of two
        (2, 1, 24, 32, 192, 132),  # no room for the queries of another row
        (1, 8, 8, 128, 192, 1),
        (40, 4, 7, 128, 700, 132),  # Qwen2.5's
        (5, 1, 24, 128, 64, 132),  # some programs have no position
    ],
)
def test_a_new_token_attends_to_its_row_and_reads_no_more(
    normal, monkeypatch, for_hopper, dtype, options, B, G, Q, D, T, num_sms
):
    if for_hopper and (dtype != HALF or D not in (64, 128)):
        pytest.skip("the same kernel")
    monkeypatch.setattr(decoding.launch, "num_multiprocessors", lambda device: num_sms)
    positions, table = rows_with_common_pages(B, T)
    heads, cached = normal(B, G, Q + 2, D, dtype=dtype), normal(2, table.numel() + 1, PAGE_SIZE, G, D, dtype=dtype)
    only_needed, given_rows = torch.full_like(cached, torch.nan), []
    for row, position in enumerate(positions):
        seen = torch.arange(max(0, position - (options.window or T)), position + 1)
        at = slice(None), table[row, seen // PAGE_SIZE], seen % PAGE_SIZE
        if for_hopper:  # it reads the first page of a window from its beginning
            before = slice(None), table[row, seen[0] // PAGE_SIZE], slice(seen[0] % PAGE_SIZE)
            only_needed[before] = cached[before]
        only_needed[at] = cached[at]
        given_rows.append((heads[row, None, :, :Q], *cached[at]))
    exact, in_float32 = (
        torch.cat([attention(*(x.to(precision) for x in row), options) for row in given_rows]).flatten(1)
        for precision in (torch.float64, torch.float32)
    )
    given = torch.tensor(positions, device=DEVICE), table.int().to(DEVICE)
    keys, values = only_needed.transpose(2, 3).contiguous().to(DEVICE)
    pages, attend = decoding.plan_attention(*given, keys, Q, options.window)
    context = attend(heads.to(DEVICE), keys, values, options)
    assert pages.tolist() == [table[row, position // PAGE_SIZE] for row, position in enumerate(positions)]
    # with large scores, torch's own result in float32 is as far off as the bound
    assert (context.cpu() - exact).norm() <= BOUND[dtype] * exact.norm() + (in_float32 - exact).norm()


class Chosen(Exception):
    pass


def tiling_of(monkeypatch, is_hopper=True, B=256, G=32, Q=1, D=64, T=768, dtype=HALF, window=None, **more):
    """The tiling with which `plan_attention` would launch its kernels, on a GPU with 132 multiprocessors."""

    def stop(*fields, **named):
        raise Chosen(tiling(*fields, **named))

    tiling = decoding.Tiling
    positions, table = (torch.zeros(shape, dtype=torch.int32) for shape in ([B], [B, T // PAGE_SIZE]))
    with monkeypatch.context() as patch, pytest.raises(Chosen) as chosen:
        patch.setattr(decoding.launch, "num_multiprocessors", lambda device: 132)
        patch.setattr(decoding.launch, "shared_memory", lambda device: 227 * 1024)
        patch.setattr(decoding.hopper, "can_run", lambda device: is_hopper)
        patch.setattr(decoding, "Tiling", stop)
        decoding.plan_attention(positions, table, torch.empty(1, G, PAGE_SIZE, D, dtype=dtype), Q, window, **more)
    return chosen.value.args[0]


def test_small_heads_get_the_measured_tilings_only_where_they_were_measured(monkeypatch):
    per_row, for_hopper, general = (None, 32, 1, 3, False), (12, 64, 4, 2, True), (24, 64, 2, 2, False)
    for measured in ({}, {"T": 1024, "longest_part": 512}, {"window": 4096}, {"Q": 3}):
        assert tiling_of(monkeypatch, **measured) == tiling_of(monkeypatch, False, **measured) == per_row
        assert tiling_of(monkeypatch, B=255, **measured) == for_hopper
        assert tiling_of(monkeypatch, False, B=255, **measured) == general
    for other in ({"T": 1088}, {"longest_part": 576}, {"window": 128}, {"has_sinks": True}, {"Q": 17}, {"D": 32}):
        assert tiling_of(monkeypatch, **other) == tiling_of(monkeypatch, B=255, **other) == general
    assert tiling_of(monkeypatch, dtype=torch.float32) == (24, 32, 4, 2, False)
    assert tiling_of(monkeypatch, D=128) == (8, 64, 4, 2, True)


@OPTIONS
@pytest.mark.parametrize(("G", "Q", "D"), [(2, 1, 128), (2, 3, 64), (1, 2, 80), (1, 2, 256), (2, 2, 8)])
@pytest.mark.parametrize("kibibytes", [None, 99], ids=["this GPU", "little shared memory"])
def test_sequences_attend_to_themselves_and_to_their_prompt(normal, monkeypatch, options, G, Q, D, kibibytes):
    check_packed_attention(normal, monkeypatch, options, G, Q, D, kibibytes)


@pytest.mark.parametrize("window", [None, 70])
def test_sinks_and_their_gradient_in_a_pack(normal, window):
    sequences, grad = PackedSequences.of([150, 9, 1], [0, 100, 0]), normal(160, 6, 64, dtype=HALF)
    heads, sinks = normal(160, 2, 5, 64, dtype=HALF), 2 + normal(6, dtype=HALF)
    exact = AttentionOptions(window=window, sinks=sinks.double())
    expected, exact_gradient = attention_of_heads(heads.double(), sequences, exact)  # in torch, on the CPU
    options = AttentionOptions(window=window, sinks=sinks.to(DEVICE))
    context, gradient = packed.attention_of_heads(heads.to(DEVICE), sequences.to(torch.device(DEVICE)), options)
    pairs = zip((context, *gradient(grad.to(DEVICE))), (expected, *exact_gradient(grad.double())), strict=True)
    for found, theirs in pairs:
        assert (found.cpu() - theirs).norm() <= 1e-2 * theirs.norm()


def test_cached_tokens_only_provide_keys_and_values(normal):
    check_cached_tokens(normal)

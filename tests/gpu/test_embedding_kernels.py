"""Rows added to an embedding's gradient, against float64.

Also runs on a CPU, in Triton's interpreter: `TRITON_INTERPRET=1 pytest tests/gpu/test_embedding_kernels.py`.

Legend: M tokens, V vocabulary, H hidden size.
"""

import pytest
import torch

from nemo_aligner.layers import embedding
from tests.support.kernel_checks import IDS, check_added_rows
from tests.support.kernel_errors import DTYPES
from tests.support.kernel_setup import INTERPRETED

RUNS_INTERPRETED = True


@DTYPES
@pytest.mark.parametrize("kind", IDS)
@pytest.mark.parametrize("H", [64, 1100])
def test_rows_are_added(normal, dtype, kind, H):
    check_added_rows(normal, dtype, kind, H)


@pytest.mark.skipif(INTERPRETED, reason="the interpreter has one program after the other, on the CPU")
def test_the_sum_does_not_depend_on_chance(normal):
    ids_M = torch.randint(9, (4000,), generator=torch.Generator().manual_seed(1)).cuda()
    rows_MH = normal(4000, 512, dtype=torch.bfloat16).cuda()
    sums = []
    for _ in range(3):
        sums.append(torch.zeros(9, 512, device="cuda"))
        embedding.add_rows_(sums[-1], ids_M, rows_MH)
    assert sums[0].norm() > 0 and all(torch.equal(sum_VH, sums[0]) for sum_VH in sums)

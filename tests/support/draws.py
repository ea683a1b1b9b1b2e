"""Compare drawn tokens with their expected distribution."""

import torch

NUM_DRAWS = 20_000
CHI_SQUARE_9999 = {1: 15.1, 2: 18.4, 3: 21.1, 4: 23.5, 5: 25.7}
PROBABILITIES = [0.05, 0.4, 0.15, 0.1, 0.29, 0.01]


def assert_drawn_from(drawn, expected_V):
    """Pearson's chi-square test of int64 [draws] against the probabilities of the ids."""
    expected_V = torch.as_tensor(expected_V, dtype=torch.float64)
    possible = expected_V > 0
    counts_V = torch.bincount(drawn, minlength=expected_V.numel())
    assert counts_V[~possible].sum() == 0
    expected_counts = expected_V[possible] * drawn.numel()
    chi_square = ((counts_V[possible] - expected_counts) ** 2 / expected_counts).sum()
    assert chi_square < CHI_SQUARE_9999[int(possible.sum()) - 1]


def uniforms(seed: int) -> torch.Tensor:
    return torch.rand(NUM_DRAWS, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))

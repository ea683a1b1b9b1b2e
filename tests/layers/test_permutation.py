import pytest
import torch

from nemo_aligner.layers.permutation import Permutation


@pytest.mark.parametrize(("num_tokens", "num_copies"), [(5, 1), (5, 3), (0, 1)])
def test_values_and_gradients_equal_plain_indexing(num_tokens, num_copies):
    torch.manual_seed(0)
    order, x = torch.randperm(num_tokens * num_copies), torch.randn(num_tokens, 4, dtype=torch.float64).requires_grad_()
    scale, grad = torch.randn(2, len(order), 4, dtype=torch.float64)
    permutation = Permutation.of(order)
    found = permutation.undo(permutation.apply(x, num_copies) * scale)
    expected = (x.repeat_interleave(num_copies, 0)[order] * scale)[order.argsort()]
    assert torch.equal(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(y, x, grad) for y in (found, expected)))

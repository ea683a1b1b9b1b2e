import itertools

import pytest
import torch
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.distributed.param_and_grad_buffer import _ParamAndGradBuffer

from tests.support.tiny import load_actor

SIZES = list(itertools.product([8, 64, 128, 192], repeat=3))


@pytest.fixture
def is_aligned(tiny_nemo):
    """Whether every parameter lies within its bucket, in a buffer of an embedding and parameters of these sizes."""
    load_actor(tiny_nemo)  # for the process groups

    def check(construct, sizes, bucket_size):
        parameters = [torch.nn.Parameter(torch.zeros(size)) for size in (256, *sizes)]
        parameters[0].shared_embedding = True
        buffer = _ParamAndGradBuffer.__new__(_ParamAndGradBuffer)
        config = DistributedDataParallelConfig(use_distributed_optimizer=True)
        names, indices = dict.fromkeys(parameters, "weight"), list(range(len(parameters)))
        construct(buffer, config, torch.float32, torch.float32, parameters, None, bucket_size, names, 1.0, indices)
        buckets = buffer.bucket_indices
        return all(buckets[i][0] <= start < end <= buckets[i][1] for start, end, i in buffer.param_index_map.values())

    return check


@pytest.mark.parametrize("bucket_size", [None, 150])
def test_a_tied_embedding_lies_within_its_own_bucket(is_aligned, bucket_size):
    assert [sizes for sizes in SIZES if not is_aligned(_ParamAndGradBuffer.__init__, sizes, bucket_size)] == []


def test_the_workaround_is_still_needed(is_aligned):
    assert not is_aligned(_ParamAndGradBuffer.__init__.__wrapped__, [64], None)

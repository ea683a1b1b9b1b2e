"""Optimizer state that stays on the host in training: who requests what, and when. tests/gpu tests the copies."""

from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.optim.apex import ApexOptimizer
from nemo_aligner.optim.plain import PlainOptimizer

NO_MODEL = SimpleNamespace(get_model_module_list=list)


class FakeOffload:
    def __init__(self, calls: list):
        self.calls, self.num_bytes_away = calls, 0

    def passing_through(self, groups):
        for key, tensors in groups.items():
            self.calls.append(("in", key, [int(tensor) for tensor in tensors]))
            yield key
            self.calls.append(("out", key))


@pytest.fixture
def calls():
    return []


def bucket(number: int) -> SimpleNamespace:
    moments = torch.tensor(10 * number), torch.tensor(10 * number + 1)
    return SimpleNamespace(
        params_shard=None, param_remainders_shard=None, exp_avg_shard=moments[0], exp_avg_sq_shard=moments[1]
    )


def test_buckets_are_stepped_one_at_a_time_where_they_are_away(calls):
    offload = FakeOffload(calls)
    optimizer = SimpleNamespace(
        param_groups=[],
        state={"buckets": [bucket(number) for number in range(4)]},
        _local_step=lambda ids: calls.append(("step", ids)),
    )
    ApexOptimizer(NO_MODEL, optimizer).complete(offload, streams_state=True)
    optimizer._local_step([1, 3])
    assert calls == [("step", [1, 3])]
    offload.num_bytes_away = 1
    calls.clear()
    optimizer._local_step([3, 1])
    assert calls == [
        ("in", 3, [30, 31]), ("step", [3]), ("out", 3),
        ("in", 1, [10, 11]), ("step", [1]), ("out", 1),
    ]  # fmt: skip


def test_another_optimizer_is_refused(calls):
    optimizer = torch.optim.AdamW([torch.zeros(1)])
    with pytest.raises(ValueError, match=r"needs a distributed optimizer .* not AdamW"):
        PlainOptimizer(NO_MODEL, optimizer).complete(FakeOffload(calls), streams_state=True)

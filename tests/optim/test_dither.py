"""Each optimizer keeps a small update in bf16, and copies of a weight stay equal."""

from types import SimpleNamespace

import pytest
import torch
from megatron.core import parallel_state
from transformers import LlamaForCausalLM

from nemo_aligner import load_policy
from nemo_aligner.common.rounding import dither_
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.apex import ApexOptimizer
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.kept_update import kept_share, trained, weights_of, with_optimizer
from tests.support.launch import end_layout, run_ranks
from tests.support.tiny import load_actor, save_tiny_llama

OPTIMIZERS = ["adamw", "mcore_distributed_optim"]
# PP comes first, as megatron-core remembers the ranks of an earlier layout's position embeddings.
LAYOUTS = {"pp": {"pipeline_model_parallel_size": 2}, "tp": {"tensor_model_parallel_size": 2}, "dp": {}}


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    folder = save_tiny_llama(tmp_path_factory.mktemp("bf16_values"), num_hidden_layers=2)
    LlamaForCausalLM.from_pretrained(folder).bfloat16().save_pretrained(folder)
    return convert_on_cpu(folder, folder / "model.nemo")


@pytest.fixture(scope="module")
def in_float32(archive):
    actor = with_optimizer(archive, "adamw", None)
    return weights_of(actor), trained(actor)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_stochastic_rounding_keeps_the_update_that_nearest_loses(archive, in_float32, optimizer):
    nearest, stochastic = (trained(with_optimizer(archive, optimizer, each)) for each in ("nearest", "stochastic"))
    assert kept_share(*in_float32, nearest) < 0.5
    assert 0.9 < kept_share(*in_float32, stochastic) < 1.1


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_weights_without_an_update_stay(archive, in_float32, optimizer):
    result = trained(with_optimizer(archive, optimizer, "stochastic", lr=0.0), num_steps=1)
    assert all(torch.equal(weight, in_float32[0][name]) for name, weight in result.items())


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_learn_keeps_the_update(archive, optimizer):
    def start_and_end(*overrides):
        policy = load_policy(archive, *overrides)
        start = weights_of(policy)
        for _ in range(4):
            policy.learn(["one two", "the quick"], [" three", " brown fox"], lr=3e-5)
        assert policy.respond(["one two"], max_length=2)
        return start, weights_of(policy)

    _, in_bf16 = start_and_end("trainer.precision=bf16", f"model.optim.name={optimizer}")
    assert 0.9 < kept_share(*start_and_end(), in_bf16) < 1.1


def test_the_seed_decides_the_noise(archive):
    first, same, other = (trained(with_optimizer(archive, "adamw", "stochastic", seed=x), 1) for x in (1, 1, 2))
    assert all(torch.equal(first[name], same[name]) for name in first)
    assert not all(torch.equal(first[name], other[name]) for name in first)


def test_bf16_without_master_weights_is_refused(archive):
    actor = load_actor(archive, rs={"rounding": "stochastic"}, precision="bf16", megatron_amp_O2=False)
    with pytest.raises(ConfigError, match=r"rounding=stochastic needs model\.megatron_amp_O2=True"):
        actor.configure_optimizers()


def train_in_each_layout(rank, archive):
    results = {}
    for name, layout in LAYOUTS.items():
        for optimizer in OPTIMIZERS:
            parallel_state.initialize_model_parallel(**layout)
            actor = with_optimizer(archive, optimizer, "stochastic", lr=5e-4, world_size=2, **layout)
            results[optimizer, name] = [
                {key: x.numpy() for key, x in weights.items()} for weights in (weights_of(actor), trained(actor, 2))
            ]
            end_layout()
    return results


@pytest.mark.slow
def test_copies_of_a_weight_stay_equal(archive):
    first, second = run_ranks(train_in_each_layout, 2, archive)
    for (optimizer, layout), (start, end) in first.items():
        copies = {name: name for name in end if layout == "dp" or (layout == "tp" and "norm" in name)}
        copies = copies or {"embedding.word_embeddings.weight": "output_layer.weight"}
        for name, other in copies.items():
            assert (end[name] == second[optimizer, layout][1][other]).all(), (optimizer, layout, name)
        assert any((end[name] != start[name]).any() for name in copies)


def test_apex_rebuilds_the_dithered_master_weights_from_its_remainders():
    """With buckets in the form of Apex's; tests/gpu/test_rounding.py has the real optimizer."""
    weight = torch.randn(40, 50, generator=torch.Generator().manual_seed(0)).bfloat16()
    weight[::3] = 0
    before, flat = weight.clone(), weight.flatten()
    here = SimpleNamespace(in_local_shard=True, shard_param_range=(500, 2000), shard_range=(100, 1600))
    fragments = [here, SimpleNamespace(in_local_shard=False)]
    remainders, masters = torch.zeros(1700, dtype=torch.int16), torch.cat([torch.zeros(100), flat[500:].float()])
    buckets = [
        SimpleNamespace(fragments=fragments, params_shard=None, param_remainders_shard=remainders),
        SimpleNamespace(fragments=fragments, params_shard=masters, param_remainders_shard=None),
    ]
    apex = SimpleNamespace(param_groups=[], state={"buckets": buckets}, parameter=lambda fragment: weight)
    ApexOptimizer(SimpleNamespace(get_model_module_list=list), apex).dither(seed=1)

    dither_(expected := flat.float(), weight, seed=1)
    rebuilt = (flat[500:].float().view(torch.int32) + remainders[100:1600]).view(torch.float32)
    assert torch.equal(rebuilt, expected[500:]) and torch.equal(masters[100:], expected[500:])
    assert torch.equal(weight, before) and not remainders[:100].any() and not remainders[1600:].any()

"""What a script's own loop saved with an earlier release still loads; see `samples.py`."""

import json

import pytest
import torch

from nemo_aligner import load_policy
from tests.stored.samples import NEWEST, unpack

LOOPS = ["float32", "bf16", "distributed", "adapters"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpack("0.15.0", tmp_path_factory.mktemp("sample")) / "loops"


@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_continues_with_the_same_losses(folder, name):
    loop = json.loads((folder / "loops.json").read_text())[name]
    policy = load_policy(folder / "tiny.nemo", "trainer.precision=32", *loop["settings"])
    weights, state = torch.load(folder / f"{name}.pt")
    policy.load_state_dict(weights)
    policy.get_optimizer().load_state_dict(state)
    losses = [policy.learn(["the sun?"], ["the moon"]) for _ in range(3)]
    assert losses == pytest.approx(loop["losses"], rel=1e-5 if name == "float32" else 2**-8)


@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_continues_from_its_checkpoint(tmp_path, name):
    folder = unpack(NEWEST, tmp_path) / "loops"
    loop = json.loads((folder / "loops.json").read_text())[name]
    policy = load_policy(folder / "tiny.nemo", "trainer.precision=32", *loop["settings"])
    assert policy.load_checkpoint(folder / name) == 2
    losses = [policy.learn(["the sun?"], ["the moon"]) for _ in range(3)]
    assert losses == pytest.approx(loop["losses"], rel=1e-5 if name == "float32" else 2**-8)


def test_adapters_without_a_sample_of_their_base_model_load(folder):
    policy = load_policy(folder / "tiny.nemo", "trainer.precision=bf16")
    policy.load_adapters(folder / "adapters.nemo")
    weights, _ = torch.load(folder / "adapters.pt")
    assert all(torch.equal(weight.cpu(), weights[name]) for name, weight in policy.state_dict().items())

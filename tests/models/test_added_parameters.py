"""A parameter that a subclass adds is trained and saved like any other. test_two_ranks.py has the parallel layouts."""

import pytest
import torch
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from transformers import AutoModelForCausalLM

from nemo_aligner import load_policy
from nemo_aligner.utils.train_utils import clip_gradients
from tests.support.habits import ADAM, backward, optimizer_of, random_batch, tiny, update, with_each_optimizer
from tests.support.own_losses import Balance
from tests.support.training_steps import hf_logprobs


@with_each_optimizer
def test_it_trains_as_in_plain_pytorch(tmp_path, precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name, model_class=Balance, folder=tmp_path)
    optimizer = optimizer_of(policy, optimizer_name)
    reference = AutoModelForCausalLM.from_pretrained(tmp_path)
    log_z = torch.zeros((), requires_grad=True)
    parameters = [log_z, *reference.parameters()]
    adam = torch.optim.AdamW(parameters, **ADAM)
    tolerance = 1e-4 if precision == "float32" else 0.02
    for _ in range(3):
        adam.zero_grad()
        (log_z + hf_logprobs(reference, random_batch()["response_tokens"])).square().mean().backward()
        norm = torch.nn.utils.clip_grad_norm_(parameters, 2.0).item()
        adam.step()
        optimizer.zero_grad()
        backward(policy)
        assert clip_gradients(policy, 2.0) == pytest.approx(norm, rel=tolerance)
        optimizer.step()
    assert policy.log_z.item() == pytest.approx(log_z.item(), rel=tolerance)


@pytest.mark.parametrize("has_adapters", [False, True])
def test_it_is_saved_in_archives_and_state_dicts(tmp_path, has_adapters, log_lines):
    def load(model_class):
        policy = tiny(model_class=model_class)
        if has_adapters:
            policy.load_adapters(archive)
            return policy
        return load_policy(archive, model_class=model_class)

    archive = tmp_path / "trained.nemo"
    first, second = (tiny(model_class=Balance) for _ in range(2))
    for policy in (first, second) if has_adapters else ():
        policy.add_adapter(LoraPEFTConfig(policy.cfg))
    update(first, first.get_optimizer())
    first.save_to(archive)
    assert load(Balance).log_z == first.log_z != 0
    assert not hasattr(load(None), "log_z") and "MegatronGPTRSModel has no log_z" in log_lines[-1]

    second.load_state_dict(first.state_dict())
    second.get_optimizer().load_state_dict(first.get_optimizer().state_dict())
    for policy in (first, second):
        update(policy, policy.get_optimizer())
    assert second.log_z == first.log_z


@pytest.mark.parametrize("order", [1, -1])
def test_a_script_may_give_it_an_optimizer_of_its_own_for_a_while(order):
    policy = tiny(model_class=Balance)
    own = torch.optim.SGD([policy.log_z], lr=0.01)
    for _ in range(2):
        policy.zero_grad()
        backward(policy)
        expected = (policy.log_z - 0.01 * policy.log_z.grad).item()
        for optimizer in [own, policy.get_optimizer()][::order]:
            optimizer.step()
            optimizer.zero_grad()
        assert policy.log_z.item() == pytest.approx(expected)
    del own, optimizer
    update(policy, policy.get_optimizer())
    assert policy.log_z.item() != pytest.approx(expected)


def test_a_script_may_give_it_a_group_of_its_own():
    policy = tiny(model_class=Balance)
    optimizer = policy.get_optimizer()
    optimizer.add_param_group({"params": [policy.log_z], "lr": 0.0})
    update(policy, optimizer)
    assert policy.log_z == 0 != policy.log_z.grad


def test_another_policy_as_an_attribute_is_not_part_of_it():
    policy = tiny()
    names = list(policy.state_dict())
    policy.teacher = tiny(seed=1)
    update(policy, policy.get_optimizer())
    assert list(policy.state_dict()) == names
    policy.add_adapter(LoraPEFTConfig(policy.cfg))
    assert [name for name, _ in policy.teacher.named_parameters()] == names

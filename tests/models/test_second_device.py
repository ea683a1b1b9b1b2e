"""The check for wrong devices finds one. `make test-devices` and tests/end_to_end/test_manual.py apply it."""

import pytest
import torch

from nemo_aligner.models.nlp.gpt import token_columns
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.testing import tiny_policy
from nemo_aligner.utils.ppo_utils import create_mask
from tests.support import second_device
from tests.support.launch import run_ranks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU finds wrong devices")]


class Weighted(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        return -columns["rewards"] * logprobs


def places_of_results(rank):
    """Also checks that the same loss is refused once a copy to the device has been removed."""
    with second_device.checking():
        policy = tiny_policy(Weighted)
        batch = policy.infer({"text": torch.tensor([[5, 6], [7, 8]]), "length": torch.tensor([2, 2])})
        batch["mask"] = create_mask(batch["response_tokens"][:, 1:], batch["prompt_lengths"], batch["response_lengths"])
        policy.get_loss_and_metrics(batch | {"rewards": torch.ones(2)}, forward_only=False)
        on_host = {name: column.cpu() for name, column in batch.items()}
        places = [second_device.place_of(policy.token_logprobs(each)) for each in (batch, on_host)]
        token_columns.to_device_async = lambda tensor, device: tensor
        with pytest.raises(second_device.WrongDevice, match="mul of host and device tensors"):
            policy.get_loss_and_metrics(batch | {"rewards": torch.ones(2)}, forward_only=False)
        return places


def test_log_probabilities_lie_on_the_device_of_their_batch_and_a_removed_copy_is_caught():
    assert run_ranks(places_of_results, 1) == [[second_device.DEVICE, second_device.HOST]]

"""Clients of a `HurtableServer`, with rollouts to send and the rewards to expect."""

import pytest
import torch
from megatron.core import parallel_state
from omegaconf import OmegaConf

from nemo_aligner.rewards.reward_models.client import RemoteGPTRMClient


@pytest.fixture(scope="module", autouse=True)
def one_process():
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    parallel_state.initialize_model_parallel()
    yield
    parallel_state.destroy_model_parallel()
    torch.distributed.destroy_process_group()


@pytest.fixture
def connect():
    clients = []

    def connect(port, **patience):
        server = {"name": "reward_model", "ip": "localhost", "port": port}
        clients.append(RemoteGPTRMClient(OmegaConf.create({"reward_model": server, "pad_to_length": None, **patience})))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


def rollouts(number: int) -> dict:
    """Two rollouts whose rewards are `number` and `number` + 1, modulo 7."""
    tokens = torch.tensor([[number, 0, 0], [number, 1, 5]])
    return {"response_tokens": tokens, "response_lengths": torch.tensor([3, 2])}


def expected(number: int) -> list[list[float]]:
    return [[number % 7], [(number + 1) % 7]]

"""How much of a small update survives in bf16: the measure, and short runs of the actor with each optimizer."""

import torch
from megatron.core import parallel_state
from omegaconf import OmegaConf

from nemo_aligner.optim.learner import configure_batch_sizes
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.run.setup import init_using_ptl
from tests.support.tiny import load_actor

IN_BF16 = {"precision": "bf16", "megatron_amp_O2": True}


def kept_share(start, reference, result) -> float:
    """The projection of `result - start` onto `reference - start`, for tensors by name."""
    wanted, got = (
        torch.cat([(end[name].cpu().double() - start[name].cpu().double()).flatten() for name in start])
        for end in (reference, result)
    )
    return float(got @ wanted / (wanted @ wanted))


def weights_of(actor) -> dict[str, torch.Tensor]:
    parameters = actor.get_model_module_list()[0].named_parameters()
    return {name: parameter.detach().to("cpu", torch.float32, copy=True) for name, parameter in parameters}


def with_optimizer(archive, optimizer, rounding, lr=2e-5, world_size=1, rs=None, **model):
    """An actor that is ready to train: in bf16 with this rounding, or in float32 if that is None."""
    optim = OmegaConf.create({"name": optimizer, "lr": lr, "weight_decay": 0.0, "betas": [0.9, 0.98]})
    precision = IN_BF16 if rounding else {"precision": 32, "megatron_amp_O2": False}
    rs = {"rounding": rounding or "stochastic", **(rs or {})}
    sizes = {"micro_batch_size": 2, "global_batch_size": 4, "gradient_as_bucket_view": True}
    actor = load_actor(archive, world_size, rs, optim=optim, **precision, **sizes, **model)
    init_using_ptl(actor.trainer, actor, None, [])
    return actor


def trained(actor, num_steps=6) -> dict[str, torch.Tensor]:
    """The actor's weights after some steps on fixed batches of four sequences."""
    replica, num_replicas = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
    generator = torch.Generator().manual_seed(3)
    for _ in range(num_steps):
        tokens = torch.randint(1, 300, (4, 12), generator=generator).chunk(num_replicas)[replica]
        actor.prepare_for_training()
        configure_batch_sizes(2, 4, num_replicas)
        optimizer_step(actor, actor._optimizer, {"response_tokens": tokens, "mask": torch.ones(len(tokens), 11)}, 1.0)
        actor.finish_training()
    return weights_of(actor)

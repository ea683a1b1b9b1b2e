"""What the names under `model.optim.name` stand for."""

from dataclasses import dataclass


@dataclass(frozen=True)
class OptimizerKind:
    """
    Attributes:
        is_distributed: replicas share its state, which can leave the GPU. The class of each is in this folder.
        needs_apex: Apex has to be installed.
        stores_remainders: in bf16, its master weights are the 16 bits that the weights lack.
        saves_from_host: its state is created, saved and restored without all of it being on the GPU.
    """

    is_distributed: bool = False
    needs_apex: bool = False
    stores_remainders: bool = False
    saves_from_host: bool = False


OF_MEGATRON = {
    "fused_adam": OptimizerKind(needs_apex=True),
    "distributed_fused_adam": OptimizerKind(is_distributed=True, needs_apex=True, stores_remainders=True),
    "mcore_distributed_optim": OptimizerKind(is_distributed=True, saves_from_host=True),
}


def kind_of(name: str) -> OptimizerKind:
    """Others that NeMo knows are of torch's kind."""
    return OF_MEGATRON.get(name, OptimizerKind())

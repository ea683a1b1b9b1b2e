"""What the names under `model.optim.name` stand for."""

from dataclasses import dataclass

from nemo_aligner.errors import ConfigError
from nemo_aligner.flag_names import assigned
from nemo_aligner.precision import O2, ROUNDING, is_bf16


@dataclass(frozen=True)
class OptimizerKind:
    """
    Attributes:
        is_distributed: replicas share its state, which can leave the GPU. The class of each is in this folder.
        needs_apex: Apex has to be installed.
        stores_remainders: in bf16, its master weights are the 16 bits that the weights lack.
        saves_from_host: its state is created, saved and restored without all of it being on the GPU.
        can_dither: its master weights can be dithered, for stochastic rounding.
    """

    is_distributed: bool = False
    needs_apex: bool = False
    stores_remainders: bool = False
    saves_from_host: bool = False
    can_dither: bool = True


OF_MEGATRON = {
    "fused_adam": OptimizerKind(needs_apex=True),
    # Its dither needs remainders of zero, which a resumed run that switches to stochastic rounding does not have.
    "distributed_fused_adam": OptimizerKind(
        is_distributed=True, needs_apex=True, stores_remainders=True, can_dither=False
    ),
    "mcore_distributed_optim": OptimizerKind(is_distributed=True, saves_from_host=True),
}


def kind_of(name: str) -> OptimizerKind:
    """Others that NeMo knows are of torch's kind."""
    return OF_MEGATRON.get(name, OptimizerKind())


def rounding_obstacle(precision: object, has_master_weights: bool | None, optimizer: str) -> str | None:
    """Return the setting that training lacks for stochastic rounding, in words; None if it lacks none.

    The arguments are `trainer.precision`, `model.megatron_amp_O2` and `model.optim.name`.
    """
    if not is_bf16(precision):
        return None
    if not has_master_weights:
        return f"{O2}=True"
    return None if kind_of(optimizer).can_dither else "mcore_distributed_optim or adamw as model.optim.name"


def check_rounding(rounding: object, precision: object, has_master_weights: bool | None, optimizer: str) -> None:
    """Raise ConfigError if `model.rs.rounding` is stochastic although there is a `rounding_obstacle`."""
    if rounding == "stochastic" and (obstacle := rounding_obstacle(precision, has_master_weights, optimizer)):
        raise ConfigError(f"{assigned(ROUNDING, rounding)} needs {obstacle}; or set {assigned(ROUNDING, 'nearest')}")

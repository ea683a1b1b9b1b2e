"""The settings of a model's precision and of its rounding to bf16. Imports nothing slow."""

from typing import Literal

Rounding = Literal["stochastic", "nearest"]

PRECISION, O2, ROUNDING = "trainer.precision", "model.megatron_amp_O2", "model.rs.rounding"


def is_bf16(precision: object) -> bool:
    """Return whether a value of `trainer.precision` or `--precision` means bf16."""
    return "bf16" in str(precision)


def trainer_precision(flag: str) -> str | int:
    """Return the value of `trainer.precision` for a value of `--precision`."""
    return "bf16" if is_bf16(flag) else 32

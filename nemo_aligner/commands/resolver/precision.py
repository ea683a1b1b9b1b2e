"""The automatic settings of `megatron-rs train` that concern its precision and its rounding to bf16."""

from collections.abc import Iterator
from pathlib import Path

from omegaconf import DictConfig

from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.precision import O2, PRECISION, ROUNDING, is_bf16
from nemo_aligner.common.settings import value_at
from nemo_aligner.configuration.continuing import AS_BEFORE
from nemo_aligner.configuration.draft import Choice, Draft, Origin
from nemo_aligner.configuration.shared_choices import for_rounding
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.settings import kind_of, rounding_obstacle
from nemo_aligner.run.memory.sizing import OPTIMIZER


def for_precision(draft: Draft, earlier: DictConfig | None) -> Iterator[Choice]:
    """Yield the precision, master-weight and rounding settings. A resumed run keeps those saved in `earlier`."""
    if earlier is not None and is_bf16(before := value_at(earlier, PRECISION)) != is_bf16(draft[PRECISION]):
        yield Choice(PRECISION, before, AS_BEFORE, Origin.RESUMED)
    in_bf16 = is_bf16(draft[PRECISION])
    if earlier is not None and in_bf16 and is_bf16(value_at(earlier, PRECISION)) and not value_at(earlier, O2):
        yield Choice(O2, False, AS_BEFORE, Origin.RESUMED)
    elif draft[O2] != in_bf16:
        yield Choice(O2, in_bf16, "bf16 weights need master weights, and float32 weights do not")
    if earlier is None or rounding_obstacle(draft[PRECISION], draft[O2]):
        yield for_rounding(draft)
    else:
        yield Choice(ROUNDING, value_at(earlier, ROUNDING), AS_BEFORE)


def check_resumed_precision(earlier: DictConfig, cfg: DictConfig, folder: Path) -> None:
    """Raise ConfigError if the optimizer state of the run in `folder` does not fit the precision in `cfg`.

    A distributed optimizer's state has the same form in every precision. Any other optimizer's state has master weights
    only if the weights are in bf16.
    """
    optimizer, before = value_at(earlier, OPTIMIZER), value_at(earlier, PRECISION)
    if not kind_of(optimizer).is_distributed and _has_bf16_weights(earlier) != _has_bf16_weights(cfg):
        raise ConfigError(
            f"{folder} holds a run with {'bf16' if _has_bf16_weights(earlier) else 'float32'} weights, and {optimizer} "
            f"cannot resume it in another precision; use {assigned(PRECISION, before)}, or give {folder} as the model "
            "of another --run"
        )


def _has_bf16_weights(cfg: DictConfig) -> bool:
    return is_bf16(value_at(cfg, PRECISION)) and bool(value_at(cfg, O2))

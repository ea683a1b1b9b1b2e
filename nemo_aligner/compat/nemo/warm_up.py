"""The warm-up of NeMo 2.0.0's cosine schedule with `constant_steps`.

It begins at a learning rate of 0, so that the first optimizer step changes nothing; the warm-ups of NeMo's other
schedules begin one step above 0, and so does this one here.

Removal: with a NeMo whose `_linear_warmup_with_cosine_annealing` is above 0 at step 0.
"""

from nemo.core.optim.lr_scheduler import CosineAnnealing

_rates_from_zero = CosineAnnealing._get_linear_warmup_with_cosine_annealing_lr


def apply() -> None:
    CosineAnnealing._get_linear_warmup_with_cosine_annealing_lr = _rates


def _rates(schedule: CosineAnnealing, step: int) -> list[float]:
    if step >= schedule.warmup_steps:
        return _rates_from_zero(schedule, step)
    return [schedule.base_lrs[0] * (step + 1) / (schedule.warmup_steps + 1)] * len(schedule.base_lrs)

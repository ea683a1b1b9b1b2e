"""The curves of a run that is resumed while Weights & Biases is offline.

Offline, wandb resumes nothing: each start of a run leaves a folder of its own, and of several with one id, `wandb sync`
keeps the last. So a resumed run begins its folder with the curves that it has in TensorBoard. Removal: with the first
wandb that resumes runs offline (https://github.com/wandb/wandb/issues/4624).
"""

from collections import defaultdict
from collections.abc import Callable, Sequence


def repeat_curves(loggers: Sequence, read_metrics: Callable[[], dict]) -> None:
    """Log the curves of earlier starts, which `read_metrics` returns, where they would be lost. For rank 0."""
    for logger in loggers:
        is_offline = type(logger).__name__ == "WandbLogger" and getattr(logger.experiment, "offline", False)
        if is_offline and logger.experiment.step == 0:  # it may be a later version, which has resumed it
            by_step = defaultdict(dict)
            for name, values in read_metrics().items():
                for step, value in values.items():
                    by_step[step][name] = value
            for step, metrics in sorted(by_step.items()):
                logger.log_metrics(metrics, step)

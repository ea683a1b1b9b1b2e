"""The state that the trainer's methods share within one step."""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from nemo_aligner.data.rollout import Rollout, RolloutBatch
from nemo_aligner.monitoring.measurement import SampledStep
from nemo_aligner.monitoring.rollout_log import RolloutLog


@dataclass(frozen=True)
class Shortcuts:
    """The fast paths that a step may take, because no override of the trainer's methods could notice them.

    Attributes:
        keeps_kv_cache: selection runs before the KV cache is freed; an override may need that memory for a model.
        defers_metrics: the metrics, and the rewards that only they need, are computed after the update.
        skips_padding: the selected rollouts reach the optimizer as they are, without padded tensors.
        balances_tokens: replicas may get equal numbers of tokens; an override of `run_training` expects equal rows.
        trains_all_selected: the rollout log need not check which selected rollouts reached the optimizer.
    """

    keeps_kv_cache: bool
    defers_metrics: bool
    skips_padding: bool
    balances_tokens: bool
    trains_all_selected: bool


class Unlogged(NamedTuple):
    """Rollouts that are not yet in the rollout log, with the split and step under which they will be logged."""

    split: str
    step: int
    rollouts: list[Rollout]


@dataclass
class StepState:
    """What a step has produced so far, on this replica. An override may sample several times in a step.

    Attributes:
        shortcuts: None outside a step of `fit`, where a script calls the trainer's methods itself.
        num_samplings: the calls of `generate` within `fit`; each has its own random numbers.
        first_rollouts: the first call's rollouts, which are saved for a resumed run if training runs out of memory.
        unlogged: the latest call's rollouts, which are logged even if the step fails.
        skipped: the indices of the prompts that `selection.skip_unsolved` leaves out, by their latest sampling.
        threshold: with `selection.skip_failed`, the lowest reward of the latest sampling that is no failure.
        samples: each sampling's rollouts and selection, until the step is logged.
        rows: the rollouts of which `generate_rs_data` has made padded tensors.
        trained_batches: the batches of the optimizer steps within `fit`.
    """

    shortcuts: Shortcuts | None = None
    num_samplings: int = 0
    first_rollouts: list[Rollout] | None = None
    unlogged: Unlogged | None = None
    skipped: set[int] = field(default_factory=set)
    threshold: float | None = None
    samples: list[SampledStep] = field(default_factory=list)
    rows: RolloutBatch | None = None
    trained_batches: list[Mapping] = field(default_factory=list)

    @property
    def is_in_fit(self) -> bool:
        """Whether `fit` is sampling or training; false while it validates or saves."""
        return self.shortcuts is not None

    def take_samples(self) -> list[SampledStep]:
        """Return the step's rollouts and selections for the caller to log, and clear `samples` and `unlogged`."""
        samples, self.samples, self.unlogged = self.samples, [], None
        return samples

    @contextlib.contextmanager
    def logging_on_error(self, log: RolloutLog) -> Iterator[None]:
        """If the block raises, write the rollouts that are not yet logged to `log`, clear `samples`, and re-raise."""
        try:
            yield
        except BaseException:
            unlogged, self.unlogged, self.samples = self.unlogged, None, []
            if unlogged is not None:
                log.write(*unlogged)
            raise

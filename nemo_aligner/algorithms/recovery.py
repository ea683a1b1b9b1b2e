"""Ends a run early without losing work: after a signal, an error or its time limit.

During sampling, a signal saves a checkpoint with the finished responses; during an update, the update is completed
first. The signal may also have reached a reward's or an environment's processes, so rewards and episodes that arrive
after it are repeated when the run resumes.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state

from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.step_state import StepState
from nemo_aligner.algorithms.step_store import ENDS_OF_A_RUN, UnscoredRollouts
from nemo_aligner.checkpoint.in_flight import checkpoints_of
from nemo_aligner.common.log import note
from nemo_aligner.common.tensors import gc_frozen
from nemo_aligner.distributed.agreement import get_model_parallel_src_rank
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, explaining_out_of_memory
from nemo_aligner.distributed.termination import StopRequested, TerminationWatch


class Recovery:
    """Handles a run's signals, background saves and the journals of interrupted steps.

    In all methods, `callback` is the checkpoint callback.

    Args:
        model, rm, num_rollouts: the policy, the reward and the samples per prompt (None with adaptive sampling).
            Saved rollouts are reused only if these are the same.
        folder: where the journals are written; with None, no journal is written.

    Attributes:
        unscored: the journals.
    """

    def __init__(self, model: Any, rm: Any, num_rollouts: int | None, folder: Path | None):
        self.termination, self._saved_step = TerminationWatch(), 0
        environment = getattr(getattr(model, "environments", None), "environment", None)
        made_with = _made_with(model, rm, num_rollouts)
        self.unscored = UnscoredRollouts(folder, get_model_parallel_src_rank(), made_with, environment)

    def note_saved(self, step: int, callback: Any, is_train_end: bool) -> None:
        """Record `step` as the last saved step, if the checkpoint `callback` has `save_last` or training has ended."""
        if checkpoints_of(callback).keeps_last or is_train_end:
            self._saved_step = step

    @contextlib.contextmanager
    def supervising(self, position: Position, callback: Any) -> Iterator[None]:
        """Defer termination signals and write checkpoints in the background while the block runs the training loop.

        On entry, the rollouts that were saved for steps after the current one are dropped, and existing objects are
        exempted from garbage collection.
        """
        self._saved_step = position.step
        self.unscored.drop_later(position.step)
        with (
            self.termination.watching(),
            checkpoints_of(callback).in_background(ENDS_OF_A_RUN, position.saves_before_end),
            gc_frozen(),
        ):
            yield

    @contextlib.contextmanager
    def saving_on_early_end(
        self, position: Position, callback: Any, save: Callable[..., None], finish_inference: Callable[[], None]
    ) -> Iterator[None]:
        """Save a checkpoint of unsaved steps with `save` if a signal, an error or a time limit ends the block early.

        Print why the run ended and where its model is saved; exceptions are re-raised. After an `OutOfMemory` other
        than `OutOfMemoryOnAllRanks`, nothing is saved, and the error's message says where the last saved model is.
        """

        def end_early(reason: str, has_saved_rollouts: bool = False) -> None:
            checkpoints = checkpoints_of(callback)
            checkpoints.advance(wait=True)
            checkpoints.forgo_export()
            if position.step > self._saved_step or checkpoints.has_failed:
                save(is_train_end=not checkpoints.keeps_last)
                checkpoints = checkpoints_of(callback)  # if a script has bound the save function, this may be its first
                checkpoints.advance(wait=True)
            if checkpoints.has_failed and checkpoints.archive_would_keep(position.step):
                save(is_train_end=True)  # the archive may fit, and then the checkpoint in place of the last one
            left = _place_of_model(position.step, callback)
            is_repeated = position.step == 0 or checkpoints.keeps_last  # or else a resumed run skips it
            if has_saved_rollouts and is_repeated:
                left += "; the responses sampled so far are saved"
            note(f"{reason}; {left}")

        try:
            with explaining_out_of_memory("training"):
                yield
            if position.step < position.max_steps:
                end_early(f"{position.step_in_words()} {position.reason_to_pause}")
        except ENDS_OF_A_RUN as end:
            finish_inference()
            when = f" after {position.step_in_words().rstrip()}" if position.step else ""
            if isinstance(end, StopRequested):
                end_early(f"stopped by {end.sender}{when}", has_saved_rollouts=bool(str(end)))
            else:
                end_early(f"stopped by an error{when}")
            raise
        except OutOfMemory as error:
            if torch.distributed.get_world_size() == 1:
                checkpoints_of(callback).advance(wait=True)
            raise OutOfMemory(f"{error}; {_place_of_model(position.step, callback)}") from error

    @contextlib.contextmanager
    def keeping_rollouts(self, position: Position, state: StepState) -> Iterator[None]:
        """Save the step's rollouts for a resumed run if the block runs out of memory, and re-raise the error.

        The rollouts are not saved if the run would resume from an earlier step, which has other weights.
        """
        num_updates = position.rs_optimization_step
        try:
            with explaining_out_of_memory("training"):
                yield
        except OutOfMemory as error:
            is_ahead = position.step > self._saved_step
            if state.first_rollouts is None:
                raise
            if is_ahead and not isinstance(error, OutOfMemoryOnAllRanks):
                raise  # a resumed run begins at an earlier step, with other weights
            where = self.unscored.save("train", position.step, state.first_rollouts)
            if is_ahead and position.rs_optimization_step > num_updates:
                where += "; the checkpoint includes some of the unfinished step's optimizer steps"
            raise type(error)(f"{error}{where}") from error


def _place_of_model(step: int, callback: Any) -> str:
    return checkpoints_of(callback).where_is_model() if step > 0 else "no step is complete"


def _made_with(model: Any, rm: Any, num_rollouts: int | None) -> dict[str, object]:
    """Return the settings that must be unchanged for saved rollouts and their rewards to be reused."""
    return {
        "sampling_params": model.sampling_params,
        "length_params": model.length_params,
        "num_rollouts_per_prompt": num_rollouts,
        "val_sampling_params": model.val_sampling_params or None,
        "data_parallel_size": parallel_state.get_data_parallel_world_size(),
        "reward": getattr(rm, "description", None),
        "environment": getattr(getattr(model, "environments", None), "description", None),
        "model.seed": model.cfg.get("seed"),
        "pretrained_checkpoint.restore_from_path": getattr(model, "restored_from", None),
        "model.peft.restore_from_path": (model.cfg.get("peft") or {}).get("restore_from_path"),
    }

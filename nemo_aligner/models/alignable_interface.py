"""What a trainer may call on a model, and when.

Training and inference alternate. The trainer opens each phase with its `prepare_*` call and closes it with `finish_*`.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

import torch

from nemo_aligner.common.tensors import batch_pad_to_fixed_len
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.generation.ends import end_strings_of
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.models.rounds import Request, Rounds


class SupervisedInterface(ABC):
    """A model that can be trained on a batch."""

    @abstractmethod
    def get_loss_and_metrics(self, batch: Mapping, forward_only: bool) -> tuple[float, dict]:
        """Run forward, and backward unless `forward_only`, over this replica's rows of a global batch.

        Gradients are left accumulated. Loss and metrics are host numbers, equal on every rank.
        """

    @abstractmethod
    def prepare_for_training_step(self) -> None:
        """Called before the `get_loss_and_metrics` of each optimizer step."""

    @abstractmethod
    def finish_training_step(self) -> None:
        """Called after `get_loss_and_metrics`, before gradients are clipped: reduces them over the ranks."""

    def prepare_for_validation_step(self) -> None:
        raise NotImplementedError

    def finish_validation_step(self) -> None:
        raise NotImplementedError


class Inferrable(ABC):
    """A model that can be run for inference."""

    @abstractmethod
    def prepare_for_inference(self) -> None:
        """Called before a phase of `infer` calls."""

    @abstractmethod
    def infer(self, *args, **kwargs):
        """Run inference. All ranks of a replica call it together with the same input."""

    def infer_each(self, batches: Iterable, check: Callable[[], object] | None = None) -> Iterator:
        """`infer` for each batch, in order. A model may work on several of them at a time.

        Args:
            check: called periodically while several batches are in flight, by all ranks of a replica at the same
                token; an exception it raises ends inference.
        """
        return map(self.infer, batches)

    @abstractmethod
    def finish_inference(self) -> None:
        """Called after a phase of `infer` calls."""


class AlignableGenerativeInterface(SupervisedInterface, Inferrable):
    """A policy: it generates responses and is trained on them.

    A subclass sets `cfg` and `tokenizer`, and `_sampling_params` and `_length_params`: plain dicts of the sections
    `sampling_params` and `length_params` of `cfg.rs`.
    """

    cfg: Any
    tokenizer: Any
    _sampling_params: dict[str, Any]
    _length_params: dict[str, int]

    environments: Environments | None = None  # the tools that it can call while it responds

    restored_from: str | None = None  # archive or folder of its initial weights

    trains_with_sequence_parallel = False  # if so, training rows are padded to a multiple of the TP size

    # Whether the replicas may train on different numbers of rows, in any order, in an optimizer step.
    trains_on_packs = False

    # Whether a subclass has replaced the loss.
    has_own_loss = False

    # What replaces some of `_sampling_params` in validation; a plain dict.
    val_sampling_params: Mapping[str, object] = MappingProxyType({})

    @property
    def sampling_params(self) -> dict[str, Any]:
        """The section `rs.sampling_params`, with the changes of `sampling_by`."""
        return dict(self._sampling_params)

    @property
    def length_params(self) -> dict[str, int]:
        """The section `rs.length_params`."""
        return dict(self._length_params)

    @property
    def log_dir(self) -> Path | None:
        """The run's folder, which NeMo's exp_manager has set up, or None."""
        from nemo.utils import AppState  # here, as policies without NeMo have this interface, too

        folder = AppState().log_dir
        return None if folder is None else Path(folder)

    @property
    def has_time_limit_per_run(self) -> bool:
        """Return whether NeMo's exp_manager has given the model's Lightning trainer a `max_time_per_run`."""
        callbacks = getattr(getattr(self, "trainer", None), "callbacks", ())
        return any(type(callback).__name__ == "StatelessTimer" for callback in callbacks)

    @abstractmethod
    def prepare_for_training(self) -> None:
        """Called before a phase of training steps."""

    @abstractmethod
    def finish_training(self) -> None:
        """Called after a phase of training steps."""

    def begin_rollouts(
        self,
        batches: Sequence[Sequence[Prompt]],
        needs: Mapping[Prompt, Need],
        check: Callable[[], object] | None = None,
    ) -> RolloutStream:
        """Begin to sample as many rollouts of each prompt as it needs.

        Args:
            batches: the prompts, in micro-batches.
            check: for `infer_each`.
        """
        return self.begin_rounds(batches, needs, check)

    def begin_rounds(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object] | None
    ) -> RolloutStream:
        """Do the work of `begin_rollouts` with `infer_each`, one micro-batch after the other."""

        def answer(rounds: Sequence[Sequence[Request]]) -> Iterator[list[Rollout]]:
            answers = self.infer_each(list(map(self._columns, rounds)), check)
            return map(self._rollouts, rounds, answers)

        return Rounds(answer, batches, needs)

    def roll_out(self, batches: Sequence[Sequence[Prompt]], num_rollouts: int) -> Iterator[list[Rollout]]:
        """Yield `num_rollouts` neighbouring rollouts for each prompt of each batch, in order."""
        needs = {prompt: Need(num_rollouts, num_rollouts) for prompts in batches for prompt in prompts}
        return self.begin_rollouts(batches, needs).in_order(batches, num_rollouts)

    def _columns(self, requests: Sequence[Request]) -> dict[str, torch.Tensor]:
        """What `infer` takes."""
        prompts = [request.prompt.tokens for request in requests]
        lengths = torch.tensor(list(map(len, prompts)))
        width = int(lengths.max()) + self._length_params["max_length"]
        text = batch_pad_to_fixed_len(prompts, width, self.tokenizer.eos_id)
        row_ids = torch.tensor([(request.prompt.index, request.number) for request in requests])
        return {"text": text, "length": lengths, "prompt_index": row_ids[:, 0], "rollout_id": row_ids}

    def _rollouts(self, requests: Sequence[Request], answers: dict[str, torch.Tensor]) -> list[Rollout]:
        """What `infer` has answered; if that does not say which rows ended, their last tokens do."""
        end_strings = end_strings_of(self._sampling_params["end_strings"], self.tokenizer)
        rollouts = []
        for row, answered in enumerate(RolloutBatch.of(answers).rollouts):
            prompt, response = answered.prompt.tokens.tolist(), answered.response.tolist()
            is_end = answered.is_end
            if "is_end" not in answers and response:
                is_end = response[-1] in end_strings.token_ids or end_strings.ending(prompt + response) != ""
            asked, is_empty = requests[row], end_strings.are_all_of(prompt, response)
            rollouts.append(Rollout(asked.prompt, answered.response, is_end, is_empty, number=asked.number))
        return rollouts

    @contextlib.contextmanager
    def sampling_by(self, changes: Mapping[str, object]) -> Iterator[None]:
        """Context manager in which `changes` replace some of `sampling_params`."""
        own = self._sampling_params
        self._sampling_params = {**own, **changes}
        try:
            yield
        finally:
            self._sampling_params = own

    def seed_step(self, step: int) -> None:
        """Called before each RS step: reseed the random generators of this process as a function of the step."""

    def seed_sampling(self, *key: int) -> None:
        """Make the responses that follow a function of the model's seed and `key`."""

    def prefetch_adam_states(self, beside_rollouts: bool = False) -> None:
        """Called when rollouts end, or are about to: the optimizer state will soon be needed on the device."""

    def onload_adam_states(self) -> None:
        """Bring the optimizer state to the device."""

    @contextlib.contextmanager
    def saving_adam_states(self, rollouts_follow: bool) -> Iterator[None]:
        """Context manager in which a checkpoint begins to be written: the optimizer state is where that reads it.

        Afterwards it is where training needs it, unless `rollouts_follow`.
        """
        self.onload_adam_states()
        yield

    def mean_nll(self, batch: Mapping) -> float:
        """Return the negative log-likelihood per trained token of a global batch, in nats, whatever the loss is.

        Collective over the job. A policy whose loss is something else must override this.
        """
        return self.get_loss_and_metrics(batch=batch, forward_only=True)[0]

    def response_logprobs(self, rollouts: Sequence[Rollout]) -> list[float]:
        """For a KL penalty: the log-probability of each response in nats. Collective; called outside inference."""
        raise NotImplementedError(f"a KL penalty needs {type(self).__name__}.response_logprobs")

    def reference_logprobs(self, rollouts: Sequence[Rollout]) -> list[float]:
        """As `response_logprobs`, with the weights that the run started from."""
        raise NotImplementedError(f"a KL penalty needs {type(self).__name__}.reference_logprobs")

    def get_init_policy_logprobs(self, rollout_batches: list[dict]):
        """Log-probabilities under the policy that training started from. Rejection sampling does not need them."""
        raise NotImplementedError

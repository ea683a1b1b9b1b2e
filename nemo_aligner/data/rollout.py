"""Prompts, and the rollouts that answer them: plain objects on the host, without padding.

NeMo-Aligner's scripts, rewards and models know rollouts as padded tensors by name: that is a `RolloutBatch`.

Legend: B rollouts, S their padded width, P that of their prompts.
"""

import math
import pickle
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeGuard

import numpy as np
import torch

from nemo_aligner.common.tensors import batch_pad_to_fixed_len
from nemo_aligner.data.chat.completion import Completion
from nemo_aligner.data.chat.response_format import SCHEMA_ERROR
from nemo_aligner.data.reward_parts import PART_PREFIX

NO_TOKENS = torch.empty(0, dtype=torch.int64)  # of prompts and responses that exist only as text
DETAIL_PREFIX = "reward/"  # of those with the numbers that a reward returned beside the score


def shortest_reward(reward: float) -> float:
    """Return the shortest decimal for a reward that has been through float32, such as 0.7 for 0.699999988079071.

    Both are the same float32, but the decimal equals a threshold or another reward that was written as 0.7. Whole
    numbers and all other values stay as they are.
    """
    is_rounded = abs(reward) < 2**23 and float(np.float32(reward)) == reward
    return float(str(np.float32(reward))) if is_rounded and reward != int(reward) else reward


@dataclass(eq=False)
class Prompt:
    """
    Attributes:
        tokens: int64 [L].
        index: its row in the dataset, which tells equal prompts apart.
        record: its line of the prompt file; empty for datasets that have none.
        is_stand_in: it takes the place of another prompt, whose rollouts are not trained on.
        is_padding: it only fills a batch, and is not counted.
        is_open_ended: its truncated responses may be trained on. They have no end token, so they teach no stopping.
    """

    tokens: torch.Tensor
    index: int = 0
    record: dict = field(default_factory=dict)
    is_stand_in: bool = False
    is_padding: bool = False
    is_open_ended: bool = False


@dataclass(frozen=True, eq=False)
class Episode:
    """A multi-turn rollout, with tools or an environment.

    Attributes:
        opening: the tokens before the first assistant turn, int64 [L]: the prompt, the tools and the observation.
        messages: the whole chat.
        tools: the JSON schemas of the tools.
        environment: what reward functions receive of it, or a `Failure` that says why it could not go on.
        num_bad_calls: calls that could not be parsed, or that named an unknown tool.
        is_well_formed: every assistant turn could be parsed; otherwise the episode is not imitated.
    """

    opening: torch.Tensor
    messages: Sequence[dict] = ()
    tools: Sequence[dict] = ()
    environment: Any = None
    num_bad_calls: int = 0
    is_well_formed: bool = True


class SampledText(str):
    """The text of a response that does not show all that was sampled: a truncation, a stop string, or earlier turns.

    It refers to its rollout, also after `strip`, so that it can be trained as it was sampled.
    """

    rollout: "Rollout"

    @classmethod
    def of(cls, text: str, rollout: "Rollout") -> "SampledText":
        sampled = cls(text)
        sampled.rollout = rollout
        return sampled

    def __getstate__(self) -> bytes:
        """Return the rollout by value. `multiprocessing` would share each tensor through a file that must stay open."""
        return pickle.dumps(self.rollout)

    def __setstate__(self, state: bytes) -> None:
        self.rollout = pickle.loads(state)

    def strip(self, chars: str | None = None, /) -> "SampledText":
        return self.of(super().strip(chars), self.rollout)

    def lstrip(self, chars: str | None = None, /) -> "SampledText":
        return self.of(super().lstrip(chars), self.rollout)

    def rstrip(self, chars: str | None = None, /) -> "SampledText":
        return self.of(super().rstrip(chars), self.rollout)


@dataclass(eq=False)
class Rollout:
    """A response to a prompt.

    Attributes:
        response: int64 [L], with the token or tokens that ended it.
        is_end: it ended by itself, within its budget of tokens.
        is_empty: it has only its EOS token or stop string. `set_text` also sets it for a malformed tool call.
        reward: NaN if it could not be judged, None before it is scored.
        parts: the rewards of which `reward` is a weighted sum, by name; NaN: it does not apply, or there is none.
        details: what the reward said beside its number, by name; under `unjudged`, why there is none; under
            `schema_error`, why the answer does not satisfy the response format, so that it is not trained on.
        number: among the rollouts of its prompt.
        logprob: of the response, when it was sampled, under the model at temperature 1; NaN if it is not known.
        turns: the start and end of each span that the model generated, in order; only these spans are trained on.
            None: all are its own.
        episode: if the model had tools; the response then is all that follows its opening.
        weight: factor of its tokens in the loss; a negative one makes the response less likely.
        completion: the response as text, once it has been parsed.
        log_ratio: `logprob` minus that under the reference policy, in nats; None without a KL penalty.
    """

    prompt: Prompt
    response: torch.Tensor
    is_end: bool
    is_empty: bool = False
    reward: float | None = None
    parts: dict[str, float] = field(default_factory=dict)
    details: dict[str, float | str | None] = field(default_factory=dict)
    number: int = 0
    logprob: float = math.nan
    turns: Sequence[tuple[int, int]] | None = None
    episode: Episode | None = None
    weight: float = 1.0
    completion: Completion | None = None
    log_ratio: float | None = None

    @classmethod
    def of_text(cls, prompt: Prompt, completion: Completion, number: int = 0) -> "Rollout":
        """A response from an endpoint or a file."""
        rollout = cls(prompt, NO_TOKENS, is_end=False, number=number)
        rollout.set_text(completion)
        return rollout

    def set_text(self, completion: Completion) -> None:
        """Let the text decide whether the response is usable. A failed request needs no reward."""
        self.completion, self.is_end = completion, completion.finish_reason == "stop"
        self.is_empty = completion.is_blank or not completion.is_well_formed
        if completion.error:
            self.reward = math.nan

    @property
    def parsed(self) -> Completion:
        """`completion`, where it is known to be set."""
        assert self.completion is not None
        return self.completion

    @property
    def text(self) -> str:
        """Return the response's last turn with any reasoning in a `<think>` block, and without a stop string."""
        answer = self.parsed.answer
        text = answer.prefill + answer.inline
        return text if self.has_eos and self.episode is None else SampledText.of(text, self)

    @property
    def has_eos(self) -> bool:
        """Return whether the response was neither truncated nor ended by a stop string."""
        return self.is_end and not self.parsed.stop_string

    @property
    def row(self) -> dict:
        """Return the dataset row of the prompt."""
        return self.prompt.record

    @property
    def has_reasoning(self) -> bool:
        """False if it has no `completion` yet."""
        return self.completion is not None and self.completion.answer.has_reasoning

    def score_fields(self) -> dict[str, Any]:
        """The reward, its parts and its details as keys of a line in a log or a rollouts file; null for NaN."""
        rewards = {"reward": self.reward, **{f"{PART_PREFIX}{name}": part for name, part in self.parts.items()}}
        fields = {name: None if value is None or math.isnan(value) else value for name, value in rewards.items()}
        return {**fields, **({"details": self.details} if self.details else {})}

    @property
    def before(self) -> torch.Tensor:
        """What the response answers, int64 [L]."""
        return self.prompt.tokens if self.episode is None else self.episode.opening

    @property
    def tokens(self) -> torch.Tensor:
        """All, int64 [L]."""
        return torch.cat((self.before, self.response))

    @property
    def own_parts(self) -> Sequence[tuple[int, int]]:
        """`turns`, also where there is just one."""
        return [(0, len(self.response))] if self.turns is None else self.turns

    @property
    def num_sampled(self) -> int:
        """The model's own tokens."""
        return self.response.shape[0] if self.turns is None else sum(end - start for start, end in self.turns)

    @property
    def is_judged(self) -> bool:
        return self.reward is not None and not math.isnan(self.reward)

    @property
    def is_fit(self) -> bool:
        """Whether it may be trained on; before it is scored, whether it may once it is judged."""
        has_content = not self.is_empty if self.is_end else self.prompt.is_open_ended
        is_usable = has_content and (self.episode is None or self.episode.is_well_formed)
        is_usable = is_usable and SCHEMA_ERROR not in self.details
        is_filler = self.prompt.is_stand_in or self.prompt.is_padding
        return is_usable and not is_filler and (self.reward is None or self.is_judged)

    @property
    def is_in_loss(self) -> bool:
        """A response that is not imitated can still be penalized."""
        return self.is_fit or self.weight < 0

    @property
    def mask(self) -> torch.Tensor:
        """Return float32 [L - 1] for `tokens`: entry t is 1 if the model has sampled token t + 1."""
        mask = torch.zeros(len(self.before) + len(self.response) - 1)
        first = len(self.before) - 1
        for start, end in self.own_parts:
            mask[first + start : first + end] = 1
        return mask

    def loss_mask(self) -> torch.Tensor:
        """Return `mask` if a run trains on this rollout, and otherwise zeros."""
        return self.mask * self.is_in_loss


class RolloutBatch(MutableMapping[str, torch.Tensor]):
    """Rollouts and, as a mapping, the columns in which NeMo-Aligner knows them, made when they are asked for.

    int64: `response_tokens` [B, S] (prompt, response and padding), `prompt_tokens` [B, P], `response_lengths` [B] (with
    the prompt), `prompt_lengths` [B], `prompt_index` [B]. bool [B]: `is_end`, `is_fit`, `is_padding`. float32: `mask`
    [B, S - 1] (see `Rollout.loss_mask`) and, once they are scored, `rewards` [B] and its parts as `reward_<name>`.
    `weights`, float32 [B], is present if any differs from 1. `records` is a list of B dicts.

    Once a column is changed, even in place, the columns count and not the rollouts; see `is_intact`.

    Args:
        pad_id: the token behind rows.
        width: S at least.
        step: how many steps the run had done when they were sampled; None if that is not known.
    """

    def __init__(self, rollouts: Sequence[Rollout], pad_id: int, width: int = 0, step: int | None = None):
        self.rollouts, self.pad_id, self.step = rollouts, pad_id, step
        self.width = max([width, *(len(each.tokens) for each in rollouts)])
        self._made: tuple[dict, dict] | None = None  # the columns, and a copy that shows whether they were changed

    @classmethod
    def of(cls, columns: Mapping) -> "RolloutBatch":
        """The rollouts in columns of tensors on any device; all but tokens and lengths are optional."""
        if is_intact(columns):
            return columns
        columns = {key: value.cpu() if isinstance(value, torch.Tensor) else value for key, value in columns.items()}
        tokens, size = columns["response_tokens"], len(columns["response_tokens"])

        def column(name: str, default) -> list:
            return columns[name].flatten().tolist() if name in columns else [default] * size

        starts, ends = (columns[name].flatten().tolist() for name in ("prompt_lengths", "response_lengths"))
        index, records = columns.get("prompt_index", range(size)), columns.get("records", [{}] * size)
        is_padding, is_end, rewards = column("is_padding", False), column("is_end", True), column("rewards", None)
        is_fit, weights = column("is_fit", True), column("weights", 1.0)
        parts = {name.removeprefix(PART_PREFIX): column(name, None) for name in columns if name.startswith(PART_PREFIX)}
        rollouts = []
        for row, (start, end) in enumerate(zip(starts, ends, strict=True)):
            prompt = Prompt(tokens[row, :start], int(index[row]), records[row], is_padding=is_padding[row])
            of_row = {name: part[row] for name, part in parts.items()}
            prompt.is_open_ended = "is_fit" in columns and is_fit[row] and not is_end[row]
            response, is_empty = tokens[row, start:end], not is_fit[row]
            rollouts.append(Rollout(prompt, response, is_end[row], is_empty, rewards[row], of_row, weight=weights[row]))
            if "mask" in columns and rollouts[-1].is_in_loss:
                _set_turns(rollouts[-1], columns["mask"][row, start - 1 : end - 1])
        return cls(rollouts, pad_id=0, width=tokens.size(1))

    def __getitem__(self, name: str) -> torch.Tensor:
        return self._columns[name]

    def __setitem__(self, name: str, column: torch.Tensor) -> None:
        self._columns[name] = column

    def __delitem__(self, name: str) -> None:
        del self._columns[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns)

    def __len__(self) -> int:
        return len(self._columns)

    @property
    def _columns(self) -> dict:
        if self._made is None:
            columns = self._make_columns()
            copies = {name: x.clone() if isinstance(x, torch.Tensor) else x for name, x in columns.items()}
            self._made = columns, copies
        return self._made[0]

    def _make_columns(self) -> dict[str, Any]:
        rollouts = self.rollouts
        prompts = [rollout.prompt for rollout in rollouts]
        prompt_lengths = torch.tensor([len(rollout.before) for rollout in rollouts], dtype=torch.int64)
        num_new = torch.tensor([len(rollout.response) for rollout in rollouts], dtype=torch.int64)
        prompt_width = max(prompt_lengths.tolist(), default=0)
        columns = {
            "response_tokens": batch_pad_to_fixed_len([each.tokens for each in rollouts], self.width, self.pad_id),
            "prompt_tokens": batch_pad_to_fixed_len([each.before for each in rollouts], prompt_width, self.pad_id),
            "response_lengths": prompt_lengths + num_new,
            "prompt_lengths": prompt_lengths,
            "prompt_index": torch.tensor([prompt.index for prompt in prompts], dtype=torch.int64),
            "is_padding": torch.tensor([prompt.is_padding for prompt in prompts], dtype=torch.bool),
            "is_end": torch.tensor([rollout.is_end for rollout in rollouts], dtype=torch.bool),
            "is_fit": torch.tensor([rollout.is_fit for rollout in rollouts], dtype=torch.bool),
            "mask": batch_pad_to_fixed_len([rollout.loss_mask() for rollout in rollouts], max(0, self.width - 1), 0.0),
            "records": [prompt.record for prompt in prompts],
        }
        if (weights := sequence_weights(self)) is not None:
            columns["weights"] = weights
        if all(rollout.reward is not None for rollout in rollouts):
            columns["rewards"] = torch.tensor([rollout.reward for rollout in rollouts])
            for name in rollouts[0].parts if rollouts else ():
                columns[f"{PART_PREFIX}{name}"] = torch.tensor([each.parts.get(name, 0.0) for each in rollouts])
        return columns


def is_intact(batch: Mapping) -> TypeGuard[RolloutBatch]:
    """Whether it is a `RolloutBatch` whose columns nobody has changed, so that its rollouts can stand for them."""
    return isinstance(batch, RolloutBatch) and (batch._made is None or are_equal_columns(*batch._made))


def are_equal_columns(first: Mapping, second: Mapping) -> bool:
    """Whether they have the same keys, with equal tensors (NaN equals NaN) or the very same objects."""

    def are_equal(a: object, b: object) -> bool:
        if not (isinstance(a, torch.Tensor) and isinstance(b, torch.Tensor)):
            return a is b
        is_alike = (a.shape, a.dtype, a.device) == (b.shape, b.dtype, b.device)
        return is_alike and bool(((a == b) | (a.isnan() & b.isnan())).all())

    return first.keys() == second.keys() and all(are_equal(first[name], second[name]) for name in first)


def _set_turns(rollout: Rollout, mask: torch.Tensor) -> None:
    """Have only those tokens of the response trained on at which `mask` [L] is not 0."""
    edges = torch.nn.functional.pad((mask != 0).int(), (1, 1)).diff().nonzero().flatten().tolist()
    if edges != [0, len(mask)]:
        rollout.turns = list(zip(edges[::2], edges[1::2], strict=True))
        rollout.is_empty |= not edges


def sequence_weights(batch: Mapping[str, torch.Tensor]) -> torch.Tensor | None:
    """The loss weight of each row, float32 [B] on the CPU; None for an unweighted batch.

    Raises:
        ValueError: if `weights` is not one finite number per row, or `mask` has a negative value.
    """
    if is_intact(batch):
        weights = torch.tensor([each.weight for each in batch.rollouts], dtype=torch.float32)
        return weights if (weights != 1).any() else None
    if (batch["mask"] < 0).any():
        raise ValueError("the batch's mask has negative values; pass signed weights as batch['weights'], one per row")
    if "weights" not in batch:
        return None
    weights = torch.as_tensor(batch["weights"])
    if weights.shape != batch["mask"].shape[:1] or not weights.isfinite().all():
        raise ValueError(f"the batch's weights must be {len(batch['mask'])} finite numbers, one per row")
    return weights.detach().float().cpu()

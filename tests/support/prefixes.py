"""Prompts that begin alike, and checks of what is computed for them against transformers on whole rows."""

import contextlib
import random
from dataclasses import replace
from unittest import mock

import pytest
import torch

from nemo_aligner.generation import micro_batch
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.generation.pacing import Pacing, pacing_for
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from tests.support.kernel_setup import INTERPRETED
from tests.support.pacing import LIKE_A_GPU
from tests.support.tiny import prompts_of

# The pacing and the length of the responses. A CPU takes small pages where the prefix is most of a sequence.
ROUTES = {"whole rows": (Pacing(), 36), "small pages": (Pacing(), 4), "like a GPU": (LIKE_A_GPU, 12)}


def mixed_prompts(lengths=(79, 64), number=4, seed=0) -> list[list[int]]:
    """`number` prompts after a prefix of each length, alternating, and one with nothing in common.

    The first prompt after each prefix has a single token of its own.
    """
    dice = random.Random(seed)
    prefixes = [[dice.randint(1, 299) for _ in range(length)] for length in lengths]
    own = [[1 + row, *(dice.randint(1, 299) for _ in range(2 * row % 7))] for row in range(number)]
    return [*(prefix + tokens for tokens in own for prefix in prefixes), list(range(7, 40))]


def num_computed(prompts: list[list[int]], lengths=(79, 64), number=4) -> int:
    """Prefilled tokens of `mixed_prompts` if each prefix is computed once."""
    return sum(len(prompt) - 1 for prompt in prompts) - (number - 1) * sum(lengths)


def training_rows(prompts: list[list[int]]) -> dict[str, torch.Tensor]:
    """The prompts with random responses, all to the same width."""
    tokens = torch.randint(1, 300, (len(prompts), max(map(len, prompts)) + 5), generator=torch.manual_seed(0))
    mask = torch.zeros(len(prompts), tokens.size(1) - 1)
    for row, prompt in enumerate(prompts):
        tokens[row, : len(prompt)] = torch.tensor(prompt)
        mask[row, len(prompt) - 1 : len(prompt) + row % 5] = 1
    return {"response_tokens": tokens, "mask": mask}


@contextlib.contextmanager
def counting_prefills():
    """Yields a list that gets the number of tokens of each prefill, without padding."""
    counts, prefill = [], MicroBatch._prefill

    def counting(self, action, *args):
        counts.append(action.num_tokens - action.num_padding)
        return prefill(self, action, *args)

    with mock.patch.object(MicroBatch, "_prefill", counting):
        yield counts


@contextlib.contextmanager
def sampling_by(actor, route: str, max_rows: int | None = None):
    """On a GPU, every route has that GPU's pacing, except that short prefixes are shared, too."""
    pacing, max_length = ROUTES[route]
    if next(actor.parameters()).is_cuda or INTERPRETED:
        pacing = replace(pacing_for(has_kernels=True, weight_bytes=0), prefill_step=16, least_saved=32)
    with (
        mock.patch.object(micro_batch, "pacing_for", lambda *args: pacing),
        mock.patch.object(actor.sampler, "generator", RolloutGenerator(actor, GenerationSettings("engine", max_rows))),
        mock.patch.dict(actor._length_params, max_length=max_length),
        mock.patch.dict(actor._sampling_params, use_greedy=False),
    ):
        actor.prepare_for_inference()
        actor.seed_sampling(1)
        yield
        actor.finish_inference()


def sampled(actor, prompts: list[list[int]], num_samples: int = 2) -> list:
    (rollouts,) = actor.roll_out([prompts_of(prompts)], num_samples)
    return rollouts


def assert_logprobs_of(reference, rollouts) -> None:
    """Each response has the log-probability that transformers gives it in a row of its own."""
    for each in rollouts:
        with torch.no_grad():
            logits = reference(each.tokens[None]).logits[0, len(each.prompt.tokens) - 1 : -1]
        expected = logits.log_softmax(-1).gather(1, each.response[:, None]).sum()
        assert each.logprob == pytest.approx(expected.item(), abs=5e-4)


def check_sampling(actor, reference, route: str) -> None:
    prompts = mixed_prompts()
    with sampling_by(actor, route, max_rows=7), counting_prefills() as counts:
        rollouts = sampled(actor, prompts)
    assert_logprobs_of(reference, rollouts)
    assert len(rollouts) == 2 * len(prompts) and sum(counts) < 1.1 * num_computed(prompts)

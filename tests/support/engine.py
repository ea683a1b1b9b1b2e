"""A tiny actor that generates, with prompts for it and views of its responses."""

from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from tests.support.tiny import load_actor, prompt_batch

NUM_PROMPTS, NUM_NEW_TOKENS = 64, 64
NO_STOP_STRINGS = EndStrings((), SimpleNamespace(eos_id=0))


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    rs = {"length_params.max_length": NUM_NEW_TOKENS, "sampling_params.end_strings": []}
    actor = load_actor(tiny_nemo, rs=rs, micro_batch_size=2, global_batch_size=4)
    actor.prepare_for_inference()
    return actor


@pytest.fixture
def generating(actor, monkeypatch):
    """generating(backend, max_rows) -> the actor with these settings and its own engine."""

    def change(backend="engine", max_rows=256):
        monkeypatch.setattr(actor.sampler, "generator", RolloutGenerator(actor, GenerationSettings(backend, max_rows)))
        return actor

    return change


def ragged_prompts(number: int = NUM_PROMPTS, longest: int = 30) -> list[list[int]]:
    """Prompts of 1 to `longest` tokens; some adjacent ones are equal."""
    generator = torch.Generator().manual_seed(7)
    prompts = []
    while len(prompts) < number:
        length = int(torch.randint(1, longest + 1, (), generator=generator))
        prompt = torch.randint(1, 300, (length,), generator=generator).tolist()
        prompts += [prompt] * int(torch.randint(1, 4, (), generator=generator))
    return prompts[:number]


def responses_of(rollouts) -> list[list[int]]:
    if isinstance(rollouts, list):
        return [rollout.response.tolist() for rollout in rollouts]
    bounds = zip(rollouts["prompt_lengths"].tolist(), rollouts["response_lengths"].tolist(), strict=True)
    return [row[start:end].tolist() for row, (start, end) in zip(rollouts["response_tokens"], bounds, strict=True)]


def batch_of(actor, prompts, **more):
    return {**prompt_batch(prompts, actor.tokenizer.eos_id, actor._length_params["max_length"]), **more}


def ids_with(characters: str, tokenizer) -> set[int]:
    """The ids that end a row if the characters are end strings: tokens that have one of them, and the end token."""
    texts = [tokenizer.ids_to_text([token]) for token in range(tokenizer.vocab_size)]
    return {tokenizer.eos_id, *(token for token, text in enumerate(texts) if set(text) & set(characters))}


def bytes_per_page(actor) -> int:
    cache = actor.sampler.generator._engine.micro_batches[0]._cache
    return cache.num_bytes // (cache.num_pages + 1)

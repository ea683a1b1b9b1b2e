"""Scores a Hugging Face model with transformers alone, so that both trainers are measured by the same code."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from benchmarks.sentiment import task

_BATCH = 50


@torch.no_grad()
def evaluate(model: str | Path, prompts: Sequence[str]) -> dict[str, Any]:
    """Of one sample per prompt at temperature 1: means with their standard errors over prompts, and three examples.

    `kl` is from the untrained model, in nats per response. `positive` is the share of rewards above 0.
    """
    torch.manual_seed(0)
    policy, reference = (AutoModelForCausalLM.from_pretrained(name).eval() for name in (model, task.POLICY))
    (tokenizer, stops), responses, ratios, lengths = task.policy_tokenizer(), [], [], []
    for start in range(0, len(prompts), _BATCH):
        batch = tokenizer(list(prompts[start : start + _BATCH]), padding=True, return_tensors="pt")
        sampled = policy.generate(
            **batch, do_sample=True, top_k=0, max_new_tokens=task.MAX_LENGTH, eos_token_id=stops,
            pad_token_id=stops[0], output_logits=True, return_dict_in_generate=True,
        )  # fmt: skip
        new = sampled.sequences[:, batch.input_ids.size(1) :]
        is_stop = torch.isin(new, torch.tensor(stops)).long()
        is_sampled = is_stop.cumsum(1) == is_stop
        mask = torch.cat([batch.attention_mask, is_sampled], 1)
        positions = (mask.cumsum(1) - 1).clamp(min=0)
        before = reference(
            sampled.sequences, attention_mask=mask, position_ids=positions, logits_to_keep=new.size(1) + 1
        )
        now, then = (
            each.log_softmax(-1).gather(2, new[..., None])[..., 0]
            for each in (torch.stack(sampled.logits, 1), before.logits[:, :-1])
        )
        responses += tokenizer.batch_decode(new, skip_special_tokens=True)
        ratios.append(((now - then) * is_sampled).sum(1))
        lengths.append(is_sampled.sum(1))
    reward = task.logits(prompts, responses)[:, 1]
    values = {
        "reward": reward,
        "positive": reward > 0,
        "kl": torch.cat(ratios),
        "tokens": torch.cat(lengths),
    }
    pairs = [pair for response in responses for pair in pairwise(response.split())]
    return {
        **{name: _mean_and_error(each.double()) for name, each in values.items()},
        "distinct_pairs": round(len(set(pairs)) / max(1, len(pairs)), 3),
        "examples": responses[:3],
    }


def _mean_and_error(values: torch.Tensor) -> list[float]:
    return [round(values.mean().item(), 3), round(values.std().item() / len(values) ** 0.5, 3)]

"""Samples and trains on this process's device, and compares the results with plain PyTorch on the same device."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import transformers

from nemo_aligner.common.device import current_device
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.convert.fused_experts import unfused
from nemo_aligner.convert.tensor_map import TensorMap
from nemo_aligner.data.rollout import Rollout, RolloutBatch
from nemo_aligner.generation.sampling import random_streams

# One prompt is longer than a page of the KV cache, and the responses to the other cross into a second page.
PROMPTS = ("THE QUICK BROWN FOX JUMPS OVER THE LAZY DOG, WHICH SLEEPS IN THE SUN.", "0123456789" * 6 + "ab")
_FLOAT32_LIMIT = 1e-3  # rounding gives about 1e-6, and a wrong kernel 1e-2 or more
_TIMES_THE_REFERENCE = 3.0  # in bf16, of the error that transformers has in bf16


@dataclass(frozen=True)
class Deviation:
    """A result's error relative to transformers in float32, and the largest error that is allowed."""

    found: float
    limit: float

    @property
    def is_ok(self) -> bool:
        """Whether the error is within the limit; False for NaN."""
        return self.found <= self.limit


def compare(
    policy: Any, folder: Path, prompts: Sequence[str] = PROMPTS, num_samples: int = 3, max_length: int = 24
) -> dict[str, Deviation]:
    """Sample from the policy, backpropagate the loss on the samples, and return the deviations from transformers.

    Args:
        policy: a `MegatronGPTRSModel` on one device, loaded from the Hugging Face model in `folder`.

    Returns:
        The deviations by name: the sampled "tokens" in probability, "log-probabilities" and "loss" in nats per token,
        and "gradients" relative to their norm, for the worst parameter.
    """
    groups = policy.sample([{"text": text} for text in prompts], num_samples, max_length=max_length, seed=0)
    sampled = [rollout for group in groups for rollout in group]
    rollouts = [Rollout(each.prompt, each.response, is_end=True) for each in sampled]
    loss, gradients = _train(policy, rollouts)
    ours = _Result([each.logprob for each in sampled], loss, gradients)
    exact, probabilities = _reference(policy, folder, rollouts, torch.float32)
    found = ours.errors(exact, rollouts)
    limits = dict.fromkeys(found, _FLOAT32_LIMIT)
    if (dtype := next(policy.parameters()).dtype) != torch.float32:
        errors = _reference(policy, folder, rollouts, dtype)[0].errors(exact, rollouts)
        # The errors of single tokens may cancel in a loss, so the reference's own is no measure.
        errors["loss"] = errors["log-probabilities"]
        limits = {name: _FLOAT32_LIMIT + _TIMES_THE_REFERENCE * error for name, error in errors.items()}
    drawn = Deviation(_error_of_draws(policy, sampled, probabilities), limits["log-probabilities"])
    return {"tokens": drawn, **{name: Deviation(found[name], limits[name]) for name in found}}


@dataclass(frozen=True)
class _Result:
    logprobs: list[float]  # of each response
    loss: float
    gradients: Mapping[str, torch.Tensor]  # by the policy's names

    def errors(self, exact: "_Result", rollouts: Sequence[Rollout]) -> dict[str, float]:
        lengths = torch.tensor([len(each.response) for each in rollouts])
        of_responses = (torch.tensor(self.logprobs) - torch.tensor(exact.logprobs)).abs() / lengths.sqrt()
        of_parameters = [
            (self.gradients[name][: len(expected)].float() - expected).norm() / expected.norm().clamp(min=1e-6)
            for name, expected in exact.gradients.items()
        ]
        return {
            "log-probabilities": of_responses.mean().item(),
            "loss": abs(self.loss - exact.loss),
            "gradients": torch.stack(of_parameters).max().item(),
        }


def _train(policy: Any, rollouts: Sequence[Rollout]) -> tuple[float, dict[str, torch.Tensor]]:
    (model,) = policy.get_model_module_list()
    model.zero_grad()
    policy.prepare_for_training()
    policy.prepare_for_training_step()
    loss, _ = policy.get_loss_and_metrics(RolloutBatch(rollouts, policy.tokenizer.eos_id), forward_only=False)
    return loss, {name: torch.zeros_like(x) if x.grad is None else x.grad for name, x in model.named_parameters()}


def _reference(
    policy: Any, folder: Path, rollouts: Sequence[Rollout], dtype: torch.dtype
) -> tuple[_Result, list[torch.Tensor]]:
    """Return the log-probabilities, loss and gradients that transformers computes for these rollouts in `dtype`.

    The second result has each response's probabilities [tokens, vocabulary].
    """
    options = {"dtype": dtype, "attn_implementation": "eager", "experts_implementation": "eager"}
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **options).to(current_device())
    sums, probabilities = [], []
    for rollout in rollouts:
        tokens, count = rollout.tokens.to(current_device()), len(rollout.response)
        logprobs = model(tokens[None]).logits[0, -count - 1 : -1].float().log_softmax(1)
        sums.append(logprobs.gather(1, tokens[-count:, None]).sum())
        probabilities.append(logprobs.detach().exp().cpu())
    loss = -torch.stack(sums).sum() / sum(len(each.response) for each in rollouts)
    loss.backward()
    family = FAMILIES[model.config.model_type]
    parts = {part: x.grad[at] for name, x in model.named_parameters() for part, at in unfused(name, x.shape, family)}
    tensors, (own,) = TensorMap(family, policy.cfg), policy.get_model_module_list()
    gradients = {
        name: tensors.pack(name, [parts[each].float() for each in tensors.hf_names(name)])
        for name, _ in own.named_parameters()
    }
    return _Result([each.item() for each in sums], loss.item(), gradients), probabilities


def _error_of_draws(policy: Any, rollouts: Sequence[Rollout], probabilities: Sequence[torch.Tensor]) -> float:
    """Return how far the sampled tokens are from those that the reference `probabilities` would give, on average.

    For each token, this is the distance of the uniform random number that drew it from the token's interval of the
    reference CDF. It is 0 if the reference would have drawn the same token.
    """
    key = policy.randomness.key_of(0)  # of the streams from which `compare` has sampled
    distances = []
    for rollout, of_tokens in zip(rollouts, probabilities, strict=True):
        allowed = of_tokens[:, : policy.tokenizer.vocab_size].double()
        ends = torch.nn.functional.pad((allowed / allowed.sum(1, keepdim=True)).cumsum(1), (1, 0))
        low, high = (ends.gather(1, rollout.response[:, None] + shift)[:, 0] for shift in (0, 1))
        uniform = random_streams(key, [(rollout.prompt.index, rollout.number)], len(low))[0]
        distances.append(torch.maximum(low - uniform, uniform - high).clamp(min=0))
    return torch.cat(distances).mean().item()

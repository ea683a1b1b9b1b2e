"""Pretraining, one fine-tuning run, and their evaluation."""

import copy
from dataclasses import dataclass

import torch
from torch import Tensor

from benchmarks.proxy.methods import METHODS, loss_of, sample
from benchmarks.proxy.model import Model
from benchmarks.proxy.task import BLANK, is_correct, problems, response_mask

NUM_EVALUATED, NUM_EVALUATIONS = 1000, 4
NUM_TOKENS = 512_000  # sampled in a run: about 200 steps of GRPO
SLIPS = {0.03: 0.45, 0.3: 0.1}  # in the pretraining data, by starting pass rate
SPLITS = {"validation": 1001, "test": 1002}  # seeds; only short problems can also occur in training


@dataclass(frozen=True)
class Run:
    start: float
    method: str
    lr: float
    warmup: int
    seed: int
    split: str


def _dice(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def _update(model: Model, optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def _adamw(model: Model, lr: float) -> torch.optim.Optimizer:
    """With the library's defaults."""
    return torch.optim.AdamW(model.parameters(), lr, betas=(0.9, 0.98), weight_decay=0.1, fused=True)


def pretrain(pass_rate: float) -> Model:
    """The model as it is when it first reaches this pass rate, a key of `SLIPS`, on the validation problems."""
    torch.manual_seed(0)
    model, dice = Model(), _dice(1000)
    optimizer, (held_out, answers, _) = _adamw(model, 3e-3), problems(NUM_EVALUATED, _dice(SPLITS["validation"]))
    while is_correct(model.sample(held_out, dice), answers).float().mean() < pass_rate:
        for _ in range(20):
            prompts, _, solutions = problems(64, dice, SLIPS[pass_rate])
            _update(model, optimizer, -model.logprobs(prompts, solutions)[response_mask(solutions)].mean())
    return model


@torch.no_grad()
def evaluate(model: Model, split: str) -> dict[str, float]:
    """Accuracies in percent. `shortcuts`: the percentage of sampled responses that skip a step."""
    prompts, answers, _ = problems(NUM_EVALUATED, _dice(SPLITS[split]))
    samples = sample(model, prompts, answers, (8,), _dice(0))
    first, lengths = samples.responses[:, 0], response_mask(samples.responses.flatten(0, 1)).sum(1).view(-1, 8)
    full_length = 2 * (prompts[:, 1:-1] != BLANK).sum(1, keepdim=True) + 3
    values = {
        "greedy": 100 * is_correct(model.sample(prompts, None), answers).float(),
        "pass@1": 100 * samples.correct,
        "pass@8": 100 * samples.correct.amax(1),
        "entropy": -model.logprobs(prompts, first)[response_mask(first)],
        "shortcuts": 100.0 * (lengths < full_length),
    }
    return {name: round(value.mean().item(), 3) for name, value in values.items()}


def fine_tune(model: Model, run: Run) -> list[dict[str, float]]:
    """An evaluation after each equal share of `NUM_TOKENS`. Every step has new problems."""
    model, dice, method = copy.deepcopy(model), _dice(run.seed), METHODS[run.method]
    optimizer, step, num_tokens, curve = _adamw(model, run.lr), 0, 0, []
    for share in range(1, NUM_EVALUATIONS + 1):
        while num_tokens < NUM_TOKENS * share / NUM_EVALUATIONS:
            prompts, answers, _ = problems(method.num_prompts, dice)
            samples = sample(model, prompts, answers, method.rounds, dice)
            step, num_tokens = step + 1, num_tokens + samples.num_tokens
            optimizer.param_groups[0]["lr"] = run.lr * min(1.0, step / max(1, run.warmup))
            if (loss := loss_of(model, prompts, samples.responses, method.weigh(samples.correct))) is not None:
                _update(model, optimizer, loss)
        curve.append({"step": step, **evaluate(model, run.split)})
    return curve

"""Pretraining, one fine-tuning run, and their evaluation."""

import copy
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import torch
from torch import Tensor

from benchmarks.proxy.methods import METHODS, Samples, loss_of, sample
from benchmarks.proxy.model import Model
from benchmarks.proxy.task import BLANK, has_valid_steps, is_correct, problems, response_mask

NUM_EVALUATED, QUARTERS = 1000, (0.25, 0.5, 0.75, 1.0)
NUM_TOKENS = 512_000  # sampled in a run: about 200 steps of GRPO
NUM_PROMPTS, PROMPTS_PER_STEP = 4000, 32
SLIPS = {0.03: 0.45, 0.3: 0.1}  # in the pretraining data, by starting pass rate
SPLITS = {"validation": 1001, "test": 1003}  # seeds; only short problems can also occur in training


@dataclass(frozen=True)
class Run:
    start: float
    method: str
    lr: float
    warmup: int
    seed: int
    split: str
    updates: int = 1  # per sampling phase


def _dice(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def _update(model: Model, optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def adamw(model: Model, lr: float) -> torch.optim.Optimizer:
    """With the library's defaults."""
    return torch.optim.AdamW(model.parameters(), lr, betas=(0.9, 0.98), weight_decay=0.1, fused=True)


def pretrain(pass_rate: float) -> Model:
    """The model as it is when it first reaches this pass rate, a key of `SLIPS`, on the validation problems."""
    torch.manual_seed(0)
    model, dice = Model(), _dice(1000)
    optimizer, (held_out, answers, _) = adamw(model, 3e-3), problems(NUM_EVALUATED, _dice(SPLITS["validation"]))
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


def _batches(dice: torch.Generator) -> Iterator[tuple[Tensor, Tensor]]:
    """Prompts and answers of each step, epoch after epoch. A small sampling budget sees each prompt more often."""
    prompts, answers, _ = problems(NUM_PROMPTS, dice)
    while True:
        for rows in torch.randperm(NUM_PROMPTS, generator=dice).split(PROMPTS_PER_STEP):
            yield prompts[rows], answers[rows]


def fine_tune(
    model: Model,
    run: Run,
    shares: Sequence[float] = QUARTERS,
    make_optimizer: Callable[[Model, float], torch.optim.Optimizer] = adamw,
) -> list[dict[str, float]]:
    """An evaluation after each of these ascending multiples of `NUM_TOKENS`.

    `lucky` is the percentage of the positive loss weight so far that went to responses with a wrong or missing step.
    """
    model, dice, method = copy.deepcopy(model), _dice(run.seed), METHODS[run.method]
    optimizer, batches, step, num_tokens, curve = make_optimizer(model, run.lr), _batches(dice), 0, 0, []
    lucky, reinforced = 0.0, 0.0
    phase: list[tuple[Tensor, Samples]] = []
    for share in shares:
        while num_tokens < NUM_TOKENS * share:
            phase = phase or [
                (prompts, sample(model, prompts, answers, method.rounds, dice, method.retry_at))
                for prompts, answers in islice(batches, run.updates)
            ]
            prompts, samples = phase.pop(0)
            step, num_tokens, weights = step + 1, num_tokens + samples.num_tokens, method.weigh(samples.correct)
            optimizer.param_groups[0]["lr"] = run.lr * min(1.0, step / max(1, run.warmup))
            if (loss := loss_of(model, prompts, samples.responses, weights)) is not None:
                _update(model, optimizer, loss)
            rows, columns = (weights > 0).nonzero(as_tuple=True)
            is_valid = has_valid_steps(prompts[rows], samples.responses[rows, columns])
            lucky += weights[rows, columns][~is_valid].sum().item()
            reinforced += weights[rows, columns].sum().item()
        curve.append({"step": step, "lucky": round(100 * lucky / reinforced, 1), **evaluate(model, run.split)})
    return curve

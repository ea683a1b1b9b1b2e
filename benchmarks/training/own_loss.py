"""The time and the peak memory of a training step with an own loss, relative to the default loss.

    python -m benchmarks.training.own_loss MODEL [--rows 16] [--tokens 96] [--repeats 12] [--lora] [--only NAME ...]

A step is the forward and backward pass, clipping and the update, on random tokens; the second half of each row is
trained on, and rows have between half and all of `--tokens`. The losses take turns on one policy, in rotating order.
Each ratio is a mean over these rounds, with its standard error. "forward" is `token_logprobs` alone, "autograd" the
default loss through `token_logprobs(grad=True)`, and "entropy" that with an entropy bonus. "all logits" is the default
loss through an override of `get_actor_forward_output_and_loss_func`, which cannot pack. The memory is the peak of what
a step allocates beside the weights and the optimizer state.
"""

import argparse
import functools
import itertools
import json
import statistics
import time
from collections.abc import Callable

import torch

import nemo_aligner
from benchmarks.support.report import hardware
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.utils.ppo_utils import create_mask
from nemo_aligner.utils.train_utils import clip_gradients


class Focal(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        weights = (1 - logprobs.exp()) ** 2
        return -weights * logprobs, {"focal_weight": weights}


class Clipped(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        ratio, advantages = (logprobs - columns["old_logprobs"]).exp(), columns["advantages"]
        losses = -torch.minimum(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages)
        return losses, {"clipped": (ratio - 1).abs() > 0.2}


class AllLogits(MegatronGPTRSModel):
    def get_actor_forward_output_and_loss_func(self):
        return super().get_actor_forward_output_and_loss_func()


def step_of_class(model_class: type, policy: MegatronGPTRSModel, batch: dict[str, torch.Tensor]) -> None:
    policy.__class__ = model_class
    optimizer_step(policy, policy.get_optimizer(), batch, max_norm=1.0)
    policy.__class__ = MegatronGPTRSModel


def step_through_autograd(has_entropy: bool, policy: MegatronGPTRSModel, batch: dict[str, torch.Tensor]) -> None:
    optimizer = policy.get_optimizer()
    optimizer.zero_grad()
    result = policy.token_logprobs(batch, grad=True, entropy=has_entropy)
    terms = result.logprobs + 0.01 * result.entropy if has_entropy else result
    (-terms.sum() / batch["mask"].sum()).backward()
    clip_gradients(policy, 1.0)
    optimizer.step()


STEPS: dict[str, Callable] = {
    "default": functools.partial(step_of_class, MegatronGPTRSModel),
    "focal": functools.partial(step_of_class, Focal),
    "clipped": functools.partial(step_of_class, Clipped),
    "all logits": functools.partial(step_of_class, AllLogits),
    "forward": MegatronGPTRSModel.token_logprobs,
    "autograd": functools.partial(step_through_autograd, False),
    "entropy": functools.partial(step_through_autograd, True),
}


def random_batch(policy: MegatronGPTRSModel, num_rows: int, width: int) -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    tokens, lengths = torch.randint(3, 300, (num_rows, width)), torch.randint(width // 2, width + 1, (num_rows,))
    batch = {"response_tokens": tokens, "mask": create_mask(tokens[:, 1:], lengths // 2, lengths)}
    return batch | {"old_logprobs": policy.token_logprobs(batch), "advantages": torch.randn(num_rows)}


def seconds_of(step: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    start = time.perf_counter()
    step()
    torch.cuda.synchronize()
    return time.perf_counter() - start


def peak_bytes_of(step: Callable[[], object]) -> int:
    if torch.cuda.is_available():
        before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        step()
        return torch.cuda.max_memory_allocated() - before
    with torch.profiler.profile(profile_memory=True) as profile:
        step()
    events = (event for event in profile.profiler.kineto_results.events() if event.name() == "[memory]")
    return max(itertools.accumulate(event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())))


def ratio_in_words(seconds: list[float], baseline: list[float]) -> str:
    ratios = [own / other for own, other in zip(seconds, baseline, strict=True)]
    return f"{statistics.mean(ratios):.3f} ± {statistics.stdev(ratios) / len(ratios) ** 0.5:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    for name, default in (("rows", 16), ("tokens", 96), ("repeats", 12)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--only", nargs="+", choices=STEPS, default=list(STEPS), metavar="NAME")
    args = parser.parse_args()
    lora = ["model.peft.peft_scheme=lora", "model.peft.lora_tuning.target_modules=[all]"] if args.lora else []
    policy = nemo_aligner.load_policy(args.model, "model.micro_batch_size=4", "model.optim.lr=0", *lora)
    batch = random_batch(policy, args.rows, args.tokens)
    names = list(dict.fromkeys(["default", *args.only]))
    steps = {name: functools.partial(STEPS[name], policy, batch) for name in names}
    for step in steps.values():  # to warm up
        step()
    seconds: dict[str, list[float]] = {name: [] for name in names}
    for turn in range(args.repeats):
        for name in names[turn % len(names) :] + names[: turn % len(names)]:
            seconds[name].append(seconds_of(steps[name]))
    print(json.dumps(hardware() | vars(args)))
    for name, times in seconds.items():
        policy.zero_grad()
        peak_mib = peak_bytes_of(steps[name]) / 2**20
        ratio = ratio_in_words(times, seconds["default"])
        print(f"{name:12}{statistics.median(times):8.3f} s   {ratio} of the default   {peak_mib:7.0f} MiB")
    if {"forward", "autograd", "entropy"} <= seconds.keys():
        both = [step + forward for step, forward in zip(seconds["default"], seconds["forward"], strict=True)]
        print(f"autograd / (default + forward)  {ratio_in_words(seconds['autograd'], both)}")
        print(f"entropy / autograd              {ratio_in_words(seconds['entropy'], seconds['autograd'])}")


if __name__ == "__main__":
    main()

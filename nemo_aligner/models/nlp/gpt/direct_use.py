"""Responses and updates without a training run, for a program or a notebook: methods of `MegatronGPTRSModel`."""

import contextlib
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from megatron.core import parallel_state
from nemo.collections.common.tokenizers.tokenizer_spec import TokenizerSpec

from nemo_aligner.chat.messages import assistant_message
from nemo_aligner.data.nlp.given_prompts import records_of, texts_of
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS, RecordForm
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.environments.pool import having_tools
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.settings import LengthSettings, SamplingSettings
from nemo_aligner.generation.targets import Targets
from nemo_aligner.log import warn_once
from nemo_aligner.models.nlp.gpt.direct_settings import UNUSED_PARAMS
from nemo_aligner.optim.gradients import configure_batch_sizes
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.rewards.texts import text_columns, with_reasoning
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch

Policy = Any  # a `MegatronGPTRSModel`, whose module imports this one


def respond(policy: Policy, prompts: Iterable, n: int = 1, **settings) -> list[list[str]]:
    """The texts of `n` responses to each prompt; arguments as for `sample`."""
    end_strings = settings.get("end_strings", policy._sampling_params["end_strings"])
    rollouts = policy.sample(prompts, n, **settings)
    completions = [list(map(Detokenizer(policy.tokenizer, end_strings).parse, of_prompt)) for of_prompt in rollouts]
    return [[with_reasoning(text) for text in text_columns(of_prompt)["responses"]] for of_prompt in completions]


def sample(
    policy: Policy,
    prompts: Iterable,
    n: int = 1,
    *,
    max_length: int | None = None,
    seed: int = 0,
    environment: type | str | None = None,
    tools: Sequence[Callable | str] = (),
    max_turns: int = 8,
    tools_timeout_s: float = 60,
    **sampling,
) -> Iterator[list[Rollout]]:
    """Yield `n` rollouts of each prompt, with the weights as they are now.

    Collective over the replica, and over those that share its experts.

    Args:
        prompts: questions, or chats as lists of messages, for which the model's chat template is used if it has
            one; or records as in a prompt file: {"text": ...} reaches the model as it is. In a list, an array, a
            column or a table of pandas, or a `datasets.Dataset`. A rollout has the record of its prompt.
        max_length: maximum number of tokens per response; by default the one that `load_policy` was given, or 256.
        seed: random seed for sampling.
        environment, tools: what the model may call before it answers, a class and functions, or their names as in
            `rs.environment`.
        max_turns: maximum assistant turns per episode, including tool calls.
        tools_timeout_s: seconds that the tools of an answer may take.
        sampling: keys of `rs.sampling_params`, such as temperature, top_p, use_greedy and end_strings.

    Raises:
        TypeError, ConfigError: for an unknown sampling parameter, or a wrong value.
        ConfigError: for a prompt that cannot be used, or that the chat template refuses.
    """
    batches = [[prompt] for prompt in tokenized_prompts(prompts, policy.tokenizer, policy.direct_settings.form)]
    max_length = policy.direct_settings.max_length if max_length is None else max_length
    with (
        having_tools(environment, tools, max_turns=max_turns, timeout_s=tools_timeout_s) as given,
        policy.sampling(max_length, seed, given or policy.environments, sampling),
    ):
        yield from policy.roll_out(batches, n)


@contextlib.contextmanager
def sampling(
    policy: Policy, max_length: int, seed: int, environments: Environments | None, params: Mapping[str, object]
) -> Iterator[None]:
    """Context manager for inference with these settings; arguments and errors as for `sample`."""
    for unknown in params.keys() - inspect.signature(SamplingSettings).parameters.keys():
        raise TypeError(f"{unknown} is no argument, and no key of rs.sampling_params")
    SamplingSettings.of({**policy.sampling_params, **params}, "sampling")
    for name in filter(params.get, UNUSED_PARAMS):
        warn_once(f"{name} has no effect on respond or sample")
    min_length = policy.direct_settings.min_length
    LengthSettings.of({"max_length": max_length, "min_length": min_length}, "sampling")
    own_tools, policy.environments = policy.environments, environments
    policy.seed_sampling(seed)
    policy.prepare_for_inference()
    try:
        with policy.sampling_by(params, max_length, min_length):
            yield
    finally:
        policy.environments = own_tools
        policy.finish_inference()


def learn(
    policy: Policy,
    prompts: Iterable,
    responses: Iterable[str],
    lr: float | None = None,
    max_norm: float = 1.0,
) -> float:
    """Take one optimizer step towards `responses`, one to each prompt; returns their loss before it.

    Collective over the job, each replica with its own responses.

    Args:
        prompts: as for `sample`.
        responses: texts, with any reasoning in a `<think>` block. The chat template renders an answer to a chat.
        lr: learning rate; None keeps the last one, at first that of `optim.lr`.
        max_norm: of the gradient.

    Raises:
        ValueError: if `micro_batch_size` does not divide the number of responses.
        ConfigError: if the chat template refuses a prompt or cannot express a response.
    """
    prompts = tokenized_prompts(prompts, policy.tokenizer, policy.direct_settings.form)
    texts = texts_of(responses, len(prompts))
    if len(texts) % policy.cfg.micro_batch_size:
        raise ValueError(
            f"{len(texts)} responses cannot be split into micro-batches of {policy.cfg.micro_batch_size}; give a "
            "multiple of that, or load the policy with model.micro_batch_size=1"
        )
    if policy._optimizer is None:
        policy.configure_optimizers()
    for group in policy._optimizer.param_groups:
        group["lr"] = group["lr"] if lr is None else lr
    targets = Targets(policy.tokenizer)
    rollouts = [
        Rollout(prompt, targets.of_answer(prompt, assistant_message(text)).response, is_end=True)
        for prompt, text in zip(prompts, texts, strict=True)
    ]
    policy.prepare_for_training()
    num_replicas = parallel_state.get_data_parallel_world_size()
    configure_batch_sizes(mbs=policy.cfg.micro_batch_size, gbs=len(rollouts) * num_replicas, dp=num_replicas)
    loss, _, _ = optimizer_step(policy, policy._optimizer, RolloutBatch(rollouts, policy.tokenizer.eos_id), max_norm)
    policy.finish_training()
    return loss


def tokenized_prompts(prompts: Iterable, tokenizer: TokenizerSpec, form: RecordForm = AS_IT_IS) -> list[Prompt]:
    """Prompts in any form that `sample` takes, numbered from 0. Raises ConfigError for one that cannot be used."""
    return [
        Prompt(torch.tensor(prompt_ids(record["text"], tokenizer)), row, record)
        for row, record in enumerate(records_of(prompts, tokenizer, form))
    ]

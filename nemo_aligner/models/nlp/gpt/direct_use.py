"""The policy's `respond`, `sample` and `learn`, which take texts and keywords in place of tokens and a config."""

import inspect
import operator
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from nemo.collections.common.tokenizers.tokenizer_spec import TokenizerSpec

from nemo_aligner.common.log import warn_once
from nemo_aligner.common.weight_scale import USUAL_RMS, coarse, weight_rms
from nemo_aligner.data.chat.messages import assistant_message
from nemo_aligner.data.chat.reasoning import THINK
from nemo_aligner.data.nlp.given_prompts import records_of, texts_of
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS, RecordForm
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.settings import LengthSettings, SamplingSettings
from nemo_aligner.generation.targets import Targets
from nemo_aligner.models.nlp.gpt.direct_settings import UNUSED_PARAMS
from nemo_aligner.models.nlp.gpt.inference_mode import Modes
from nemo_aligner.models.nlp.gpt.module_tree import all_modules
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.rewards.texts import text_columns, with_reasoning


def tokenized_prompts(prompts: Iterable, tokenizer: TokenizerSpec, form: RecordForm = AS_IT_IS) -> list[Prompt]:
    """Tokenize prompts in any format that the policy's `sample` accepts, and return them numbered from 0.

    Raise ConfigError for a prompt that cannot be used.
    """
    return [
        Prompt(torch.tensor(prompt_ids(record["text"], tokenizer)), row, record)
        for row, record in enumerate(records_of(prompts, tokenizer, form))
    ]


def response_texts(rollouts: Sequence[Rollout], tokenizer: TokenizerSpec, end_strings: Sequence[str]) -> list[str]:
    """Return the text of each response, with any reasoning in a `<think>` block."""
    completions = list(map(Detokenizer(tokenizer, end_strings).parse, rollouts))
    return [str(with_reasoning(text)) for text in text_columns(completions)["responses"]]


def training_batch(
    prompts: Iterable, responses: Iterable[str], tokenizer: TokenizerSpec, form: RecordForm
) -> RolloutBatch:
    """Tokenize the prompts and responses that were passed to the policy's `learn`, and return them as a batch.

    The chat template renders the answer to a chat. Unusable prompts or responses raise ConfigError, TypeError or
    ValueError.
    """
    tokenized = tokenized_prompts(prompts, tokenizer, form)
    texts = texts_of(responses, len(tokenized))
    targets = Targets(tokenizer)
    rollouts = [
        Rollout(prompt, targets.of_answer(prompt, assistant_message(_with_one_tag(text))).response, is_end=True)
        for prompt, text in zip(tokenized, texts, strict=True)
    ]
    return RolloutBatch(rollouts, tokenizer.eos_id)


def _with_one_tag(text: str) -> str:
    """Return the text without its first opening reasoning tag (`<think>`) if it begins with two; else unchanged.

    This happens when a caller prepends "<think>" to a result of `respond` that already begins with it.
    """
    return text.lstrip().removeprefix(THINK.open.strip()).lstrip() if THINK.opens_twice(text) else text


def call_settings(
    policy: Policy, params: Mapping[str, object], max_length: int | None, seed: int | None
) -> dict[str, Any]:
    """Return the fields of a `SamplingRequest` for one call of `sample`. Collective over the replica.

    Warn about sampling parameters that have no effect.

    Raises:
        TypeError: for an unknown parameter.
        ConfigError: for a wrong value.
    """
    for unknown in params.keys() - inspect.signature(SamplingSettings).parameters.keys():
        raise TypeError(f"{unknown} is no argument, and no key of rs.sampling_params")
    request = policy.sampler.request()
    all_params = {**request.params, **params}
    SamplingSettings.of(all_params, "sampling")
    for name in filter(params.get, UNUSED_PARAMS):
        warn_once(f"{name} has no effect on respond or sample")
    lengths = policy.direct_settings.lengths({"max_length": request.max_length, "min_length": request.min_length})
    if max_length is not None:  # it may be one of NumPy's integers
        lengths["max_length"] = operator.index(max_length) if hasattr(max_length, "__index__") else max_length
    LengthSettings.of(lengths, "sampling")
    key = policy.randomness.new_key() if seed is None else policy.randomness.key_of(seed)
    return {"params": all_params, "key": key, **lengths}


def learn(policy: Policy, batch: RolloutBatch, lr: float | None, relative_lr: float | None, max_norm: float) -> float:
    """Take one step of the policy's optimizer on a batch, in training mode, and return the loss before it."""
    if relative_lr is not None:
        if lr is not None:
            raise ValueError("lr and relative_lr both set the learning rate; give one of them")
        if policy.weight_rms is None:
            policy.weight_rms = _rms_of_weights(dict(policy.named_parameters()))
        lr = relative_lr * policy.weight_rms
    optimizer = policy.get_optimizer()
    for group in optimizer.param_groups if lr is not None else ():
        group["lr"] = lr
    policy.prepare_for_training()
    modes = Modes(all_modules(policy))
    try:
        loss, _, _ = optimizer_step(policy, optimizer, batch, max_norm)
    finally:
        modes.restore()
        optimizer.zero_grad()
    policy.finish_training()
    return loss


def _rms_of_weights(parameters: Mapping[str, torch.Tensor]) -> float:
    """Return the lowest `weight_rms` of any rank's parameters, so that all ranks get one rate. Collective."""
    return coarse(over_ranks("MIN", weight_rms(parameters, parameters.__getitem__) or USUAL_RMS))

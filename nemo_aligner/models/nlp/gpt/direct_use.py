"""The policy's `respond`, `sample` and `learn`, which take texts and rollouts in place of tensors."""

import inspect
import operator
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from nemo.collections.common.tokenizers.tokenizer_spec import TokenizerSpec

from nemo_aligner.common.log import warn_once
from nemo_aligner.common.tensors import batch_pad_to_fixed_len
from nemo_aligner.common.weight_scale import USUAL_RMS, coarse, weight_rms
from nemo_aligner.data.chat.messages import assistant_message
from nemo_aligner.data.chat.reasoning import THINK
from nemo_aligner.data.nlp.given_prompts import records_of, responses_of
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS, RecordForm
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch, SampledText
from nemo_aligner.data.rollout_groups import Rollouts, flattened
from nemo_aligner.distributed.collectives import of_all_replicas, over_ranks
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.settings import LengthSettings, SamplingSettings
from nemo_aligner.generation.targets import Targets
from nemo_aligner.models.nlp.gpt.direct_settings import UNUSED_PARAMS
from nemo_aligner.models.nlp.gpt.inference_mode import Modes
from nemo_aligner.models.nlp.gpt.module_tree import all_modules
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.optim.step import optimizer_step

_COLUMNS_OF_RUNS = ("prompt_tokens", "is_fit", "is_padding")


def tokenized_prompts(prompts: Iterable, tokenizer: TokenizerSpec, form: RecordForm = AS_IT_IS) -> list[Prompt]:
    """Tokenize prompts in any format that the policy's `sample` accepts, and return them numbered from 0.

    Raise ConfigError for a prompt that cannot be used.
    """
    return [
        Prompt(torch.tensor(prompt_ids(record["text"], tokenizer)), row, record)
        for row, record in enumerate(records_of(prompts, tokenizer, form))
    ]


def with_texts(groups: Iterator[list[Rollout]], detokenizer: Detokenizer) -> Iterator[list[Rollout]]:
    """Yield the groups of rollouts, each with its text."""
    for group in groups:
        for rollout in group:
            detokenizer.attach(rollout)
        yield group


def as_batch(policy: Policy, rollouts: Rollouts) -> dict[str, Any]:
    """Return rollouts, or groups of them, as a right-padded batch on the CPU, with a row for each in their order.

    Returns:
        `response_tokens` int64 [B, S]; `mask` float32 [B, S - 1], which is 1 for each sampled token, also of a
        truncated response; `prompt_lengths` and `response_lengths` int64 [B]; `prompt_index` int64 [B], which numbers
        the prompts from 0; `is_end` bool [B]; `records`, the B dataset rows; and if all are scored, `rewards` [B].

    Raises:
        TypeError: if an item is no rollout.
        ValueError: for a used-up iterator, or rollouts of a model with another tokenizer.
    """
    rows = flattened(rollouts)
    if rows and not _has_same_tokens(rows[0].prompt, policy.tokenizer):
        raise ValueError(
            "these rollouts were sampled with another tokenizer, so their token ids mean other text to this model; "
            "to train on them, give learn their prompts and texts"
        )
    columns = RolloutBatch(rows, policy.tokenizer.eos_id, width=1)
    batch = {name: column for name, column in columns.items() if name not in _COLUMNS_OF_RUNS}
    batch["mask"] = batch_pad_to_fixed_len([rollout.mask for rollout in rows], columns.width - 1, 0.0)
    numbers = {prompt: number for number, prompt in enumerate(dict.fromkeys(rollout.prompt for rollout in rows))}
    batch["prompt_index"] = torch.tensor([numbers[rollout.prompt] for rollout in rows], dtype=torch.int64)
    return batch


def _has_same_tokens(prompt: Prompt, tokenizer: TokenizerSpec) -> bool:
    return "text" not in prompt.record or list(prompt_ids(prompt.record["text"], tokenizer)) == prompt.tokens.tolist()


def batch_of(policy: Policy, given: Mapping | Rollouts) -> Mapping:
    """Return a batch as it is, and rollouts as a batch."""
    return given if isinstance(given, Mapping) else as_batch(policy, given)


def training_batch(policy: Policy, prompts: Iterable, responses: Iterable[str | Rollout] | None) -> dict[str, Any]:
    """Return the arguments of the policy's `learn` as a batch. Collective over the replicas.

    The chat template renders the answer to a chat. Unusable prompts or responses raise ConfigError, TypeError or
    ValueError.
    """
    if responses is None:
        batch = as_batch(policy, prompts)
    else:
        tokenized = tokenized_prompts(prompts, policy.tokenizer, policy.direct_settings.form)
        pairs = zip(tokenized, responses_of(responses, len(tokenized)), strict=True)
        batch = as_batch(policy, [_target(prompt, response, policy.tokenizer) for prompt, response in pairs])
    if not any(of_all_replicas(len(batch["mask"]))):
        raise ValueError("there is no response to learn from")
    return batch


def _target(prompt: Prompt, response: str | Rollout, tokenizer: TokenizerSpec) -> Rollout:
    """Return the rollout that teaches this response. One that was sampled without an EOS token gets none."""
    text = response.text if isinstance(response, Rollout) else response
    sampled = response.rollout if isinstance(response, SampledText) else response
    is_finished = True
    if isinstance(sampled, Rollout):
        if text.strip() == sampled.text.strip():
            if torch.equal(prompt.tokens, sampled.prompt.tokens):
                return sampled
            text = sampled.text  # with the white space before a stop string
        if len(sampled.own_parts) > 1:
            raise ValueError("a response of several turns can be trained only unchanged, and for its own prompt")
        text += sampled.parsed.stop_string
        is_finished = sampled.has_eos
    return Targets(tokenizer).of_answer(prompt, assistant_message(_with_one_tag(text)), is_finished)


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


def learn(policy: Policy, batch: Mapping, lr: float | None, relative_lr: float | None, max_norm: float) -> float:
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

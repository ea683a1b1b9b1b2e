"""Responses and updates without a training run, for a program or a notebook."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from megatron.core import parallel_state
from nemo.collections.common.tokenizers.tokenizer_spec import TokenizerSpec

from nemo_aligner.data.nlp.given_prompts import records_of, texts_of
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.environments.pool import having_tools
from nemo_aligner.generation.response_tokens import response_ids
from nemo_aligner.generation.settings import SamplingSettings
from nemo_aligner.models.alignable_interface import AlignableGenerativeInterface
from nemo_aligner.optim.gradients import configure_batch_sizes
from nemo_aligner.optim.step import optimizer_step
from nemo_aligner.rewards.python_reward import decode_rollouts
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch


class DirectUse(AlignableGenerativeInterface):
    """The methods of `MegatronGPTRSModel` that take and return text."""

    _optimizer: Any
    configure_optimizers: Callable[[], object]

    def respond(self, prompts: Iterable, n: int = 1, **settings) -> list[list[str]]:
        """The texts of `n` responses to each prompt; arguments as for `sample`."""
        end_strings = settings.get("end_strings", self._sampling_params["end_strings"])
        rollouts = self.sample(prompts, n, **settings)
        return [decode_rollouts(of_prompt, self.tokenizer, end_strings)["responses"] for of_prompt in rollouts]

    def sample(
        self,
        prompts: Iterable,
        n: int = 1,
        *,
        max_length: int = 256,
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
            max_length: maximum number of tokens per response.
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
        for unknown in sampling.keys() - inspect.signature(SamplingSettings).parameters.keys():
            raise TypeError(f"{unknown} is no argument, and no key of rs.sampling_params")
        SamplingSettings.of({**self._sampling_params, **sampling}, "sampling")
        batches = [[prompt] for prompt in _prompts_of(prompts, self.tokenizer)]
        own_tools, limits = self.environments, {"max_turns": max_turns, "timeout_s": tools_timeout_s}
        self.seed_sampling(seed)
        self.prepare_for_inference()
        try:
            with self.sampling_by(sampling, max_length), having_tools(environment, tools, **limits) as given:
                self.environments = given or own_tools
                yield from self.roll_out(batches, n)
        finally:
            self.environments = own_tools
            self.finish_inference()

    def learn(
        self,
        prompts: Iterable,
        responses: Iterable[str],
        lr: float | None = None,
        max_norm: float = 1.0,
    ) -> float:
        """Take one optimizer step towards `responses`, one to each prompt; returns their loss before it.

        Collective over the job, each replica with its own responses.

        Args:
            prompts: as for `sample`.
            lr: learning rate; None keeps the last one, at first that of `optim.lr`.
            max_norm: of the gradient.
        """
        prompts = _prompts_of(prompts, self.tokenizer)
        texts = texts_of(responses, len(prompts))
        if self._optimizer is None:
            self.configure_optimizers()
        for group in self._optimizer.param_groups:
            group["lr"] = group["lr"] if lr is None else lr
        rollouts = [
            Rollout(prompt, torch.tensor(response_ids(prompt.record["text"], text, self.tokenizer)), is_end=True)
            for prompt, text in zip(prompts, texts, strict=True)
        ]
        self.prepare_for_training()
        num_replicas = parallel_state.get_data_parallel_world_size()
        configure_batch_sizes(mbs=self.cfg.micro_batch_size, gbs=len(rollouts) * num_replicas, dp=num_replicas)
        loss, _, _ = optimizer_step(self, self._optimizer, RolloutBatch(rollouts, self.tokenizer.eos_id), max_norm)
        self.finish_training()
        return loss


def _prompts_of(prompts: Iterable, tokenizer: TokenizerSpec) -> list[Prompt]:
    return [
        Prompt(torch.tensor(prompt_ids(record["text"], tokenizer)), row, record)
        for row, record in enumerate(records_of(prompts, tokenizer))
    ]

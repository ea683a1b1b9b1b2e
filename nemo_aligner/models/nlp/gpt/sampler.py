"""`Sampler`, which owns a policy's generation engine, its inference mode and its open iterator."""

import contextlib
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from megatron.core import parallel_state

from nemo_aligner.common.device import current_device
from nemo_aligner.common.overrides import is_overridden
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.agreement import check_same_within_replica
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.kv_cache import usable_memory
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.request import SamplingRequest
from nemo_aligner.generation.rollouts import RolloutGenerator
from nemo_aligner.generation.sample_calls import SampleCalls
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.models.nlp.gpt import actor_config, inference_limits
from nemo_aligner.models.nlp.gpt.inference_mode import InferenceMode, Modes, evaluating
from nemo_aligner.models.nlp.gpt.length_strategy import respond_by_generate
from nemo_aligner.models.nlp.gpt.operations import operation, own_autograd_modes
from nemo_aligner.models.nlp.gpt.protocol import Policy

# Fields of a `SamplingRequest` that replace those of the config; `params` may have only some of its keys.
type Changes = Mapping[str, Any]


class Sampler:
    """Samples from a policy. Each method enters inference if it must, and leaves the policy's modes as it found them.

    All ranks of a replica make the same calls, and with expert parallelism all replicas that share its experts.

    Attributes:
        changes: what applies on top of the config at the moment; see `changing`.
        num_responses: for a key of the random streams, how many responses `infer` has numbered.
    """

    def __init__(self, policy: Policy, settings: GenerationSettings):
        self._policy = policy
        self.generator = RolloutGenerator(policy, settings)
        self.changes: Changes = {}
        self._mode = InferenceMode(policy)
        self._modes_before_hook: Modes | None = None
        self._calls = SampleCalls()
        self.num_responses: Counter[tuple[int, ...]] = Counter()

    # Requests

    def request(self) -> SamplingRequest:
        """Return the settings that apply now. Raises ConfigError for a wrong value in the config."""
        policy = self._policy
        sections = actor_config.read_rs(policy.cfg, policy.tokenizer)
        request = SamplingRequest(
            params=sections["sampling_params"],
            max_length=sections["length_params"]["max_length"],
            min_length=sections["length_params"]["min_length"],
            key=policy.randomness.sampling_key,
            environments=policy.environments,
        )
        return replace(request, **{**self.changes, "params": {**request.params, **self.changes.get("params", {})}})

    @contextlib.contextmanager
    def changing(self, changes: Changes) -> Iterator[None]:
        """Apply these changes within the block, also to an overridden `infer` or `generate`, which takes no request."""
        outer = self.changes
        self.changes = {**outer, **changes, "params": {**outer.get("params", {}), **changes.get("params", {})}}
        try:
            yield
        finally:
            self.changes = outer

    def restart_streams(self) -> None:
        """Number the responses of `infer` from 0 again."""
        self.num_responses.clear()

    # Inference mode

    def prepare(self) -> None:
        """Enter inference and eval mode until `leave`."""
        with operation(self._policy):
            self._calls.finish_earlier()
            self._enter()
        if self._modes_before_hook is None:
            self._modes_before_hook = Modes(self._mode.modules)
            self._modes_before_hook.switch_to_eval()

    def _enter(self) -> None:
        self._mode.enter()
        self._policy.learner.close()
        self._mode.gather_experts()

    def leave(self) -> None:
        """End inference, if it has begun, after sampling what an open iterator has left."""
        self._calls.finish_earlier()
        if self._mode.is_entered:
            self.release()
            self._mode.leave()
        if self._modes_before_hook is not None:
            self._modes_before_hook.restore()
            self._modes_before_hook = None

    def forget_modes(self) -> None:
        self._modes_before_hook = None

    def release(self, with_graphs: bool = False) -> None:
        self.generator.release(with_graphs)

    def has_room_for(self, num_bytes: int) -> bool:
        return num_bytes <= usable_memory(current_device())

    @contextlib.contextmanager
    def _entered(self) -> Iterator[None]:
        """Be in inference within the block, and afterwards only if that was so before."""
        self._calls.finish_earlier()
        if self._mode.is_entered:
            yield
            return
        try:
            with own_autograd_modes(has_gradients=False):
                self._enter()
            yield
        finally:
            self.release()
            self._mode.leave()

    @contextlib.contextmanager
    def sampling(self, changes: Changes | None = None, environments: Environments | None = None) -> Iterator[None]:
        """Be ready to sample within the block, with these changes and these tools."""
        tools = {} if environments is None else {"environments": environments}
        with (
            operation(self._policy),
            self._entered(),
            evaluating(self._mode.modules),
            self.changing({**(changes or {}), **tools}),
        ):
            yield

    # Sampling

    def respond(
        self, prompts: list[Prompt], response_ids: list[tuple[int, ...]] | None, check: Callable[[], object] | None
    ) -> list[Rollout]:
        """Return one rollout for each prompt. `response_ids` choose their random streams; None takes new ones."""
        policy = self._policy
        with self.sampling():
            if not policy.learner.is_exclusive:
                check_same_within_replica((prompt.tokens for prompt in prompts), "prompts")
            request = self.request()
            inference_limits.check_lengths(prompts, request.max_length, policy.cfg, policy.transformer_config)
            if is_overridden(policy.generate):
                return respond_by_generate(policy, prompts, request)
            if response_ids is None:
                if "key" not in self.changes:
                    request = replace(request, key=policy.randomness.key_of_infer())
                response_ids = self._next_ids(request.key, len(prompts))
            return self.generator.respond(prompts, response_ids, request, check)

    def _next_ids(self, key: tuple[int, ...], count: int) -> list[tuple[int, ...]]:
        first = self.num_responses[key]
        seeded = self._policy.randomness.sampling_key  # the only key that returns after another one
        self.num_responses = Counter({seeded: self.num_responses[seeded], key: first + count})
        return [(parallel_state.get_data_parallel_rank(), first + row) for row in range(count)]

    def begin(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object] | None
    ) -> RolloutStream:
        """Start sampling these prompts, with continuous batching unless `infer` has to sample each batch.

        The stream outlasts this call, and so does inference.
        """
        policy = self._policy
        if not self._mode.is_entered:
            self.prepare()
        request = self.request()
        has_engine = not is_overridden(policy.infer) and self.generator.has_engine()
        if request.environments is not None:
            inference_limits.check_tool_calling(policy, has_engine)
            longest = min(policy.cfg.data.seq_length, policy.cfg.encoder_seq_length)
            return self.generator.converse(needs, request, longest)
        if not has_engine or is_overridden(policy.generate):
            return policy.begin_rounds(batches, needs, check)
        inference_limits.check_lengths(needs, request.max_length, policy.cfg, policy.transformer_config)
        return self.generator.begin(needs, request)

    def groups(
        self,
        prompts: Sequence[Prompt],
        n: int,
        changes: Changes,
        having_tools: Callable[[], AbstractContextManager[Environments | None]],
    ) -> Iterator[list[Rollout]]:
        """Yield `n` rollouts of each prompt. Between two items, the policy is in the modes that the caller chooses.

        Whatever samples or changes the weights meanwhile first finishes this iterator, which keeps the results.
        """
        return self._calls.one_at_a_time(self._groups(prompts, n, changes, having_tools))

    def _groups(
        self,
        prompts: Sequence[Prompt],
        n: int,
        changes: Changes,
        having_tools: Callable[[], AbstractContextManager[Environments | None]],
    ) -> Generator[list[Rollout]]:
        del self.num_responses[changes["key"]]
        with having_tools() as environments, self._entered(), contextlib.ExitStack() as stack:
            stack.callback(self.release)  # an abandoned iterator leaves sequences in the engine
            with self.sampling(changes, environments):
                check_same_within_replica((prompt.tokens for prompt in prompts), "prompts")
                groups = self._policy.roll_out([[prompt] for prompt in prompts], n) if prompts else iter(())
            while True:
                with own_autograd_modes(has_gradients=False), evaluating(self._mode.modules), self.changing(changes):
                    group = next(groups, None)
                if group is None:
                    return
                yield group

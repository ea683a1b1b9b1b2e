"""Rollouts of prompts, from the engine, or for models that it does not know from the model's own modules."""

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping

import numpy as np
import torch

from nemo_aligner.common.flag_names import named
from nemo_aligner.common.log import note_once, warn_once
from nemo_aligner.data.masks import unusual_attention
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.out_of_memory import Backoff
from nemo_aligner.generation.conversations import ConversationStream
from nemo_aligner.generation.ends import EndStrings, end_strings_of
from nemo_aligner.generation.engine import Engine, out_of_memory_warning
from nemo_aligner.generation.invalid_logits import InvalidLogitsError
from nemo_aligner.generation.kv_cache import min_over_ranks
from nemo_aligner.generation.model_defaults import generation_config_of, suppressed_tokens, unused_settings
from nemo_aligner.generation.module_decoder import ModuleDecoder
from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.generation.request import SamplingRequest
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.sequence import Decoding, Sequence, SharedPrompt, shared_prompts
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.layers.weights import unsupported_by_engine

_SHOWN_CHARACTERS = 80  # of a prompt, in an error message


class RolloutGenerator:
    """Generates with the current weights of `model`, the actor."""

    def __init__(self, model, settings: GenerationSettings):
        self._model, self._settings = model, settings
        self._engine: Engine | None = None
        self._has_named_unused = False
        self._backoff = Backoff(out_of_memory_warning(), self._free_spare_memory)

    def respond(
        self,
        prompts: list[Prompt],
        response_ids: list[tuple[int, ...]],
        request: SamplingRequest,
        check: Callable[[], object] | None = None,
    ) -> list[Rollout]:
        """Return a rollout for each prompt.

        Args:
            response_ids: choose each rollout's random numbers.
            check: see `ModuleDecoder.decode`; not called by the engine.

        Raises:
            FloatingPointError: on all ranks of the replica, when the logits of a row are NaN or infinite.
        """
        uniform_BL = request.random_numbers(response_ids)
        rows = [
            Sequence(prompt.tokens.tolist(), uniform_L) for prompt, uniform_L in zip(prompts, uniform_BL, strict=True)
        ]
        decoding = self._decoding(request)
        end_strings = self._end_strings(request)
        with self._explaining():
            if self.has_engine():
                deque(self._started_engine().generate(shared_prompts(rows), decoding, end_strings), maxlen=0)
            else:
                ModuleDecoder(self._model, self._backoff).decode(rows, decoding, end_strings, check)
        return [_as_rollout(prompt, row, end_strings) for prompt, row in zip(prompts, rows, strict=True)]

    def begin(self, needs: Mapping[Prompt, Need], request: SamplingRequest) -> RolloutStream:
        """Begin to sample rollouts of the prompts with the engine; see `has_engine`."""
        random_numbers = functools.partial(_random_numbers, request)
        waiting = []
        for index, (prompt, need) in enumerate(needs.items()):
            tokens = prompt.tokens.tolist()
            need.begin(functools.partial(_new_row, prompt, tokens, random_numbers, index, need))
            waiting.append(SharedPrompt(tokens, need.rows, need))
        engine = self._started_engine()
        end_strings = self._end_strings(request)
        engine.begin(waiting, self._decoding(request), end_strings)
        return EngineStream(engine, needs, end_strings, self._explaining)

    def converse(self, needs: Mapping[Prompt, Need], request: SamplingRequest, longest: int) -> RolloutStream:
        """Begin to sample multi-turn rollouts with the request's tools; see `ConversationStream`."""
        return ConversationStream(
            self._started_engine(), needs, request.environments, self._model.tokenizer, self._decoding(request),
            self._end_strings(request), longest, functools.partial(_random_numbers, request), self._explaining,
        )  # fmt: skip

    @contextlib.contextmanager
    def _explaining(self) -> Iterator[None]:
        """Context manager that says of which prompt a row has no finite logits."""
        try:
            yield
        except InvalidLogitsError as error:
            self.release()  # the KV cache may contain NaN as well
            raise FloatingPointError(self._explained(error)) from None

    def release(self, with_graphs: bool = False) -> None:
        """Free the memory that only generation needs; see `Engine.release`."""
        if self._engine is not None:
            self._engine.release(with_graphs)

    def _free_spare_memory(self) -> None:
        if hasattr(self._model, "learner"):
            self._model.learner.free_spare_memory()

    def _explained(self, error: InvalidLogitsError) -> str:
        text = self._model.tokenizer.ids_to_text(error.prompt)
        shown = text if len(text) <= _SHOWN_CHARACTERS else text[:_SHOWN_CHARACTERS] + "..."
        return (
            f"rollouts: the logits of token {error.num_generated + 1} of a response to {shown!r} are NaN or infinite: "
            "the weights have probably become so; begin again from an earlier checkpoint with a lower "
            f"{named('model.optim.lr')}"
        )

    def has_engine(self) -> bool:
        """Whether the engine generates; if not, `respond` uses the model's own modules. Collective over the stages."""
        if self._settings.backend == "nemo":
            return False
        reason = unusual_attention(self._model)
        reason = reason or next(filter(None, map(unsupported_by_engine, self._model.get_model_module_list())), None)
        if min_over_ranks(int(reason is None)):
            return True
        warn_once(
            f"rollouts: the generation engine does not support {reason or 'what another pipeline stage has'}; falling "
            "back to the model's own modules, which are slower"
        )
        return False

    def _started_engine(self) -> Engine:
        if self._engine is None:
            chunks, settings = self._model.get_model_module_list(), self._settings
            self._engine = Engine(chunks, settings.max_rows_in_flight, settings.speculative_samples, self._backoff)
        return self._engine

    @functools.cached_property
    def _num_tokens(self) -> int:
        """Cached, as a fast tokenizer copies its vocabulary to count it, which takes as long as decoding two tokens."""
        return self._model.tokenizer.vocab_size

    def _end_strings(self, request: SamplingRequest) -> EndStrings:
        return end_strings_of(request.params["end_strings"], self._model.tokenizer)

    def _decoding(self, request: SamplingRequest) -> Decoding:
        sampling = SamplingParams.of(request.params)
        of_model = generation_config_of(self._model.cfg)
        if not self._has_named_unused and (unused := unused_settings(of_model, sampling)):
            listed = ", ".join(f"{key}={value!r:.40}" for key, value in unused.items())
            note_once(f"sampling   these settings of the model's generation_config.json are not used: {listed}")
        self._has_named_unused = True
        suppressed_ids, suppressed_first_ids = suppressed_tokens(of_model)
        return Decoding(
            sampling=sampling,
            max_length=request.max_length,
            min_length=request.min_length,
            end_ids=tuple(self._end_strings(request).token_ids),
            num_tokens=self._num_tokens,
            num_logits=self._model.cfg.get("unpadded_vocab_size"),
            suppressed_ids=suppressed_ids,
            suppressed_first_ids=suppressed_first_ids,
        )


def _as_rollout(prompt: Prompt, row: Sequence, end_strings: EndStrings) -> Rollout:
    response = torch.from_numpy(np.array(row.generated, dtype=np.int64))  # far faster than torch.tensor
    is_empty = end_strings.are_all_of(row.prompt, row.generated)
    return Rollout(prompt, response, row.is_end, is_empty, number=row.number, logprob=row.logprob)


def _random_numbers(request: SamplingRequest, prompt: Prompt, *numbers: int) -> torch.Tensor:
    """Return the random numbers of a prompt's rollout, or of a turn of it, float64 [maximum number of new tokens]."""
    return request.random_numbers([(prompt.index, *numbers)])[0]


def _new_row(prompt: Prompt, tokens: list[int], random_numbers, index: int, need: Need, number: int) -> Sequence:
    return Sequence(tokens, random_numbers(prompt, number), index, number, need)


class EngineStream(RolloutStream):
    """What the engine decodes, as rollouts.

    Args:
        needs: of each prompt; a row's `index` is that of its prompt among them.
        explaining: context manager that says what the engine's errors mean.
    """

    steps_between_syncs = 32  # up to 128 tokens on a GPU: well within the 30 s that schedulers wait after SIGTERM

    def __init__(
        self,
        engine: Engine,
        needs: Mapping[Prompt, Need],
        end_strings: EndStrings,
        explaining: Callable[[], contextlib.AbstractContextManager],
    ):
        self._engine, self._needs, self._prompts = engine, needs, list(needs)
        self._end_strings, self._explaining = end_strings, explaining

    @property
    def is_done(self) -> bool:
        return self._engine.is_done

    @property
    def is_waiting(self) -> bool:
        return self._engine.is_waiting

    @property
    def tokens_per_step(self) -> int:
        return self._engine.tokens_per_step

    @property
    def has_few_left(self) -> bool:
        return self._engine.has_few_left

    def step(self) -> list[Rollout]:
        with self._explaining():
            return [_as_rollout(self._prompts[row.index], row, self._end_strings) for row in self._engine.step()]

    def judge(self, judgements: Mapping[Prompt, Judgement]) -> None:
        for prompt, judgement in judgements.items():
            self._engine.judge(self._needs[prompt], judgement)

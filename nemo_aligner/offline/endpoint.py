"""An OpenAI-compatible server as the source of rollouts."""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from nemo_aligner.common.log import log
from nemo_aligner.data.chat.completion import Completion
from nemo_aligner.data.chat.messages import tools_of
from nemo_aligner.data.nlp.prompt_forms import opening_token, rendered_twice
from nemo_aligner.data.nlp.template_columns import check_documents_are_sent
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.distributed.workers.failure import Failure, failed
from nemo_aligner.distributed.workers.retry import LONGEST_PAUSE_S, pause_s
from nemo_aligner.environments.pool import EnvironmentPool
from nemo_aligner.errors import ConfigError, SamplingStopped
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.offline.chat_protocol import Reply, ToolNames, as_sent, reply_of
from nemo_aligner.offline.endpoint_episodes import AsyncEnvironments, play, seed_of
from nemo_aligner.offline.failures import SAMPLING_FAILED
from nemo_aligner.offline.request_stream import RequestStream
from nemo_aligner.offline.settings import Resources, Sampling
from nemo_aligner.rewards.functions.process import TimeLimits
from nemo_aligner.servers.endpoints.client import ChatClient, ChatPrompt
from nemo_aligner.servers.endpoints.options import TEMPLATE_KWARGS, Option, extra_options
from nemo_aligner.servers.endpoints.service import Attempts, ChatService

REQUEST_TIMEOUT_S = 1800.0  # a reasoning model may think for a long time
RETRY_FOR_S = TimeLimits.total
_SAMPLES_OF_A_BAD_PROMPT = 3  # after this many failures in a row, a prompt's other samples are not requested
_HOPELESS = 50  # the job stops if this many prompts fail before any has succeeded
_WARN_EVERY_S = 10 * LONGEST_PAUSE_S
_FLAGS = {"max_tokens": "--max-length", "temperature": "--temperature", "top_p": "--top-p", "stop": "--end"}


class Endpoint:
    """A `RolloutSource` that sends one request per response, or per turn of an episode.

    Args:
        url: the base URL, followed by `#name` unless the server has a single model.
        first_record: tells whether prompts are chats or raw texts, which use different routes.
        has_default_length: a server that rejects the length limit, as too long for its context, may use its own.

    Attributes:
        name: the model's name on the server.
        had_server_errors: since `begin_pass`, a prompt has failed in a way that may not last.

    Raises:
        ConfigError: if the server is unreachable, or rejects the key, the model or an option.
    """

    def __init__(
        self,
        url: str,
        sampling: Sampling,
        resources: Resources,
        tools: EnvironmentPool | None,
        first_record: Mapping,
        has_default_length: bool = False,
    ):
        self._url, _, name = url.partition("#")
        self._sampling, self._concurrency, self._budget = sampling, resources.concurrency, resources.token_budget
        client = ChatClient(self._url, name, resources.api_key_env, REQUEST_TIMEOUT_S, "--api-key-env")
        try:
            options = _options(sampling, has_default_length)
            self.name = client.model = name or _only_model(client)
            self._service = ChatService(client, options, "messages" in first_record, self._budget is not None)
            names = ToolNames(tools_of(first_record) if tools is None else tools.tools)
            example = first_record.get("messages") or first_record.get("text") or ""
            sent = example if isinstance(example, str) else as_sent(example, (), names)
            fields = {"tools": names.schemas, TEMPLATE_KWARGS: first_record.get(TEMPLATE_KWARGS)}
            self._service.check(sent, {name: value for name, value in fields.items() if value})
        except ValueError as error:
            raise ConfigError(str(error)) from None
        self._loop, self._stopped, self._reason_to_stop = asyncio.new_event_loop(), asyncio.Event(), ""
        self._environments = None if tools is None else AsyncEnvironments(tools)
        self._stream: RequestStream | None = None
        self._warned_at, self._earlier_tokens, self._has_responses = -math.inf, 0, False
        self.begin_pass()

    def resume(self, num_tokens: int, has_responses: bool) -> None:
        """Record how many tokens the earlier launches of this job have used, and whether they got any response."""
        self._earlier_tokens, self._has_responses = num_tokens, has_responses

    def begin_pass(self) -> None:
        """Reset the record of failed prompts and server errors, before a new pass over the prompts."""
        self._failures: dict[int, list[Failure]] = {}
        self.had_server_errors = False

    def status(self, num_done: int, num_prompts: int) -> str:
        """Return the end of the progress line: the number of failed prompts, and the tokens used and projected.

        `num_done` is the number of finished prompts, apart from those in the chunk that is being sampled.
        """
        parts, used = [f"{len(self._failures):,} prompts failed"] if self._failures else [], self._num_tokens
        num_done += 0 if self._stream is None else self._stream.num_finished_prompts
        if used:
            total = f" of about {float(f'{used * num_prompts / num_done:.2g}'):,.0f}" if num_done else ""
            parts.append(f"{used:,}{total if num_done < num_prompts else ''} tokens")
        return "".join(f"; {part}" for part in parts)

    def prompt(self, index: int, record: dict) -> Prompt | str:
        check_documents_are_sent(record)
        if "messages" in record and opening_token(record["messages"][-1]["content"]):
            raise rendered_twice()
        return Prompt(NO_TOKENS, index, record) if record.get("text") != "" else "are left out: they are empty"

    def begin_rollouts(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object]
    ) -> RolloutStream:
        self._stream = RequestStream(self._loop, needs, self._rollout, self._concurrency, self._environments)
        return self._stream

    def parse(self, rollout: Rollout) -> bool:
        """Return True and do nothing else, because each reply was parsed when it arrived."""
        return True

    def close(self) -> None:
        """Cancel the running requests, and close the client and the event loop."""
        tasks = asyncio.all_tasks(self._loop)
        for task in tasks:
            task.cancel()
        if tasks:
            self._loop.run_until_complete(asyncio.wait(tasks))
        self._loop.run_until_complete(self._service.client.close())
        self._loop.close()

    @property
    def _num_tokens(self) -> int:
        return self._earlier_tokens + self._service.usage.total()

    async def _rollout(self, prompt: Prompt, number: int) -> Rollout:
        """Sample response `number` to a prompt, and return its rollout, whose completion has the error if it failed.

        Raises SamplingStopped if the job cannot continue.
        """
        self._check_limits()
        rollout, usage = Rollout(prompt, NO_TOKENS, is_end=False, number=number), Counter[str]()
        if len(failures := self._failures.get(prompt.index, [])) >= _SAMPLES_OF_A_BAD_PROMPT:
            completion: Completion | Failure = failures[0]
        else:
            completion = await self._play(rollout, usage)
        if isinstance(completion, Failure):
            self._failures.setdefault(prompt.index, []).append(completion)
            self.had_server_errors |= completion.is_server_error
            completion = Completion.failed(SAMPLING_FAILED + completion.reason)
        else:
            self._has_responses = True
            del self._failures.get(prompt.index, [])[1:]  # its streak ends, but it still counts as failed
        rollout.set_text(replace(completion, num_tokens=usage["completion_tokens"] or None, usage=dict(usage)))
        return rollout

    def _check_limits(self) -> None:
        if self._budget is not None and self._num_tokens >= self._budget:
            raise self._stop(f"--token-budget {self._budget} is spent; raise it to continue")
        if not self._has_responses and len(self._failures) >= _HOPELESS:
            reason = next(iter(self._failures.values()))[0].reason
            raise self._stop(f"{self._url} has rejected all of the first {len(self._failures)} prompts: {reason}")

    async def _play(self, rollout: Rollout, usage: Counter[str]) -> Completion | Failure:
        """Request the turns of one rollout, and return its completion or the server's rejection.

        The token counts of each turn are added to `usage`.
        """
        key, turns = (self._sampling.seed, rollout.prompt.index, rollout.number), itertools.count()
        template_kwargs = rollout.prompt.record.get("chat_template_kwargs")

        async def ask(prompt: ChatPrompt, tools: Sequence[Mapping], earlier: Sequence[Reply]) -> Reply | Failure:
            names, fields = ToolNames(tools), dict[str, Any](seed=seed_of(*key, next(turns)))
            fields |= {"tools": names.schemas} if tools else {}
            if template_kwargs:
                general = (self._sampling.extra_body or {}).get("chat_template_kwargs") or {}
                fields["chat_template_kwargs"] = {**general, **template_kwargs}
            sent, attempts = prompt if isinstance(prompt, str) else as_sent(prompt, earlier, names), Attempts()
            reply = await self._request(sent, fields, attempts)
            usage.update(attempts.usage)
            if isinstance(reply, Failure):
                return reply
            text = prompt if isinstance(prompt, str) else ""
            return reply_of(reply.choices[0].to_dict(warnings=False), text, self._sampling.end_strings, names)

        return await play(rollout, ask, self._environments, seed_of(*key))

    async def _request(self, prompt: ChatPrompt, fields: Mapping[str, Any], attempts: Attempts) -> Any:
        """Send a request, and return the reply, or a `Failure` that concerns only this request.

        A failing service is retried for `RETRY_FOR_S`. Raises SamplingStopped after that, or if the service has an
        error that a retry cannot fix.
        """
        failing_since, retries = math.inf, itertools.count()
        while failed(result := await self._service.attempt(prompt, fields, attempts), "busy"):
            now, seconds = time.monotonic(), pause_s([result], next(retries))
            failing_since = min(failing_since, now)
            if now + seconds >= max(failing_since, self._service.answered_at) + RETRY_FOR_S:
                raise self._stop(f"{self._url} still {result.reason}")
            if now - self._warned_at > _WARN_EVERY_S:
                log.warning(f"{self._url} {result.reason}; retrying for up to {RETRY_FOR_S:.0f} s")
                self._warned_at = now
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), seconds)
                raise SamplingStopped(self._reason_to_stop)
        if failed(result, "error"):
            raise self._stop(f"{self._url} {result.reason}")
        return result

    def _stop(self, reason: str) -> SamplingStopped:
        """Mark the job as stopped, and return the `SamplingStopped` exception for the caller to raise.

        Requests that wait for a retry are woken. If this is called several times, the first reason is kept.
        """
        self._stopped.set()
        self._reason_to_stop = self._reason_to_stop or reason
        return SamplingStopped(self._reason_to_stop)


def _options(sampling: Sampling, has_default_length: bool) -> dict[str, Option]:
    """Return the sampling options of a request, including those of `--extra-body`, by their names in the API.

    A temperature of 1 is sent too, since servers have other defaults. It is not required, because the servers that
    reject the option use 1.
    """
    values = {
        "max_tokens": sampling.max_length,
        "temperature": sampling.temperature,
        "top_p": sampling.top_p or None,
        "stop": [*sampling.end_strings] or None,
    }
    options = {
        name: Option(value, f"{_FLAGS[name]} {value}", is_required=name not in ("temperature", "top_p") or value != 1)
        for name, value in values.items()
        if value is not None
    }
    if has_default_length:
        options["max_tokens"] = replace(options["max_tokens"], is_required=False, may_be_too_high=True)
    return options | extra_options(sampling.extra_body or {}, "--extra-body", {**_FLAGS, "seed": "--seed"})


def _only_model(client: ChatClient) -> str:
    names = client.served_models()
    if len(names) != 1:
        raise ValueError(
            f"{client.url} has {len(names)} models ({', '.join(names[:8])}); choose one as {client.url}#NAME"
        )
    return names[0]

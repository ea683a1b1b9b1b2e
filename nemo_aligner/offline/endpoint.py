"""An OpenAI-compatible server as the source of rollouts."""

import asyncio
import itertools
import json
import re
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import openai

from nemo_aligner.chat.completion import Completion, is_complete
from nemo_aligner.chat.messages import with_call_ids
from nemo_aligner.chat.reasoning import Message
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.log import log, warn_once
from nemo_aligner.offline.endpoint_episodes import AsyncEnvironments, Reply, play, seed_of
from nemo_aligner.offline.request_stream import RequestStream
from nemo_aligner.offline.settings import Resources, Sampling
from nemo_aligner.rewards.chat_client import BadReply, ChatClient
from nemo_aligner.rewards.function_process import TimeLimits
from nemo_aligner.rewards.refusals import verdict_on
from nemo_aligner.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.workers.failure import Failure, describe
from nemo_aligner.workers.retry import MAX_SERVER_ERRORS, pause_s

REQUEST_TIMEOUT_S = 1800.0  # a reasoning model may think for a long time
RETRY_FOR_S = TimeLimits.total
_SAVED = "the responses so far are saved, and the same command continues"


class EndpointError(RewardError):
    """The server will answer no request, or has been busy for too long. Ends a job as a failing reward does."""


class Endpoint:
    """A `RolloutSource` that sends one request per response, or per turn of an episode.

    Args:
        url: the base URL, followed by `#name` unless the server has a single model.
        first_record: tells whether prompts are chats or raw texts, which use different routes.

    Attributes:
        name: the model's name on the server.

    Raises:
        ConfigError: if the server is unreachable, or rejects the key or the model.
    """

    def __init__(
        self, url: str, sampling: Sampling, resources: Resources, tools: Environments | None, first_record: Mapping
    ):
        url, _, name = url.partition("#")
        self._client = ChatClient(url, name, resources.api_key_env, REQUEST_TIMEOUT_S, "--api-key-env")
        self._seed, self._concurrency = sampling.seed, resources.concurrency
        self._options: dict[str, Any] = {"max_tokens": sampling.max_length, "temperature": sampling.temperature}
        optional = {"top_p": sampling.top_p, "stop": [*sampling.end_strings]}
        self._options |= {key: value for key, value in optional.items() if value}
        try:
            self.name = self._client.model = name or self._only_model()
            probe = [{"role": "user", "content": "Say OK."}] if "messages" in first_record else "1, 2,"
            self._client.check(probe, {**self._options, "max_tokens": min(16, sampling.max_length)})
        except ValueError as error:
            raise ConfigError(str(error)) from None
        self._loop = asyncio.new_event_loop()
        self._environments = None if tools is None else AsyncEnvironments(tools)
        self._num_answers = 0
        self._paused_until = 0.0
        self._is_outage_reported = False

    def _only_model(self) -> str:
        names = self._client.served_models()
        if len(names) != 1:
            url, some = self._client.url, ", ".join(names[:8])
            raise ValueError(f"{url} has {len(names)} models ({some}); choose one as {url}#NAME")
        return names[0]

    def prompt(self, index: int, record: dict) -> Prompt | str:
        return Prompt(NO_TOKENS, index, record) if record.get("text") != "" else "are left out: they are empty"

    def begin_rollouts(
        self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], check: Callable[[], object]
    ) -> RolloutStream:
        return RequestStream(self._loop, needs, self._rollout, self._concurrency, self._environments)

    def parse(self, rollout: Rollout) -> bool:
        """Each reply was parsed when it arrived."""
        return True

    def close(self) -> None:
        """Cancel the requests in flight."""
        tasks = asyncio.all_tasks(self._loop)
        for task in tasks:
            task.cancel()
        if tasks:
            self._loop.run_until_complete(asyncio.wait(tasks))
        self._loop.run_until_complete(self._client.close())
        self._loop.close()

    async def _rollout(self, prompt: Prompt, number: int) -> Rollout:
        record, usage, turns = prompt.record, Counter[str](), itertools.count()

        async def ask(messages: Sequence[Mapping] | str, tools: Sequence[Mapping]) -> Reply | Failure:
            options = {**self._options, "seed": seed_of(self._seed, prompt.index, number, next(turns))}
            options |= {"tools": list(tools)} if tools else {}
            if record.get("chat_template_kwargs"):
                options["extra_body"] = {"chat_template_kwargs": record["chat_template_kwargs"]}
            reply = await self._request(messages if isinstance(messages, str) else _as_sent(messages), options)
            if isinstance(reply, Failure):
                return reply
            usage.update({key: getattr(reply.usage, key, None) or 0 for key in ("prompt_tokens", "completion_tokens")})
            return _reply_of(reply.choices[0].to_dict(warnings=False), messages, self._options.get("stop", ()))

        rollout = Rollout(prompt, NO_TOKENS, is_end=False, number=number)
        completion = await play(rollout, ask, self._environments, seed_of(self._seed, prompt.index, number))
        if isinstance(completion, Failure):
            completion = Completion.failed(f"had requests that the server rejected: {completion.reason}")
        rollout.set_text(replace(completion, num_tokens=usage["completion_tokens"] or None, usage=dict(usage)))
        return rollout

    async def _request(self, prompt: Sequence[Mapping] | str, options: Mapping[str, Any]) -> Any:
        """The reply, or a `Failure` if the server cannot answer this request. Retries as `workers.retry` describes."""
        deadline, num_server_errors = time.monotonic() + RETRY_FOR_S, 0
        for num_retries in itertools.count():
            await asyncio.sleep(max(0.0, self._paused_until - time.monotonic()))
            try:
                reply = await self._client.complete(prompt, options)
            except (openai.OpenAIError, BadReply) as error:
                failure = verdict_on(error, is_returned=True)
                if failure is None:
                    raise EndpointError(f"{self._client.url} {describe(error)}; {_SAVED}") from None
            else:
                self._note_answer()
                return reply
            num_server_errors += failure.is_server_error
            if failure.kind != "busy" or (num_server_errors >= MAX_SERVER_ERRORS and self._num_answers):
                return failure
            seconds = pause_s([failure], num_retries)
            if time.monotonic() + seconds >= deadline:
                raise EndpointError(f"{self._client.url} still {failure.reason}; {_SAVED}")
            if not self._is_outage_reported:
                log.warning(f"{self._client.url} {failure.reason}; retrying for up to {RETRY_FOR_S:.0f} s")
                self._is_outage_reported = True
            self._paused_until = max(self._paused_until, time.monotonic() + failure.retry_after_s)  # for all requests
            await asyncio.sleep(seconds)

    def _note_answer(self) -> None:
        self._num_answers += 1
        if ignored := self._client.unsupported - {"max_tokens"}:  # which has another name
            warn_once(f"{self._client.url} does not support {', '.join(sorted(ignored))}; sampling without it")


def _as_sent(messages: Sequence[Mapping]) -> list[dict]:
    """The protocol has the arguments of tool calls as JSON text, and needs their ids."""
    sent = with_call_ids(map(dict, messages))
    for message in sent:
        if message.get("tool_calls"):
            message["tool_calls"] = [
                {**call, "function": {**call["function"], "arguments": json.dumps(call["function"]["arguments"])}}
                for call in message["tool_calls"]
            ]
    return sent


def _reply_of(choice: Mapping[str, Any], prompt: Sequence[Mapping] | str, stop_strings: Sequence[str]) -> Reply:
    message = _with_valid_unicode(choice.get("message") or {"content": choice.get("text")})
    text = prompt if isinstance(prompt, str) else ""
    answer = Message.parse({**message, "role": "assistant"}, text, is_exact=bool(text))
    is_finished = is_complete(choice.get("finish_reason"))
    stop_string = _stop_string(choice, text + answer.text, stop_strings) if is_finished else ""
    return Reply(
        replace(answer, fields={"role": "assistant"}), is_finished, stop_string, message.get("tool_calls") or ()
    )


def _stop_string(choice: Mapping[str, Any], text: str, stop_strings: Sequence[str]) -> str:
    """The one that the server has cut off. vLLM and SGLang name it; otherwise only a missing closing tag shows it."""
    for key in ("stop_reason", "matched_stop"):
        if key in choice:
            return choice[key] if choice[key] in stop_strings else ""
    tags = ((string, re.fullmatch(r"\s*</(\w+)>\s*", string)) for string in stop_strings)
    return next((string for string, tag in tags if tag and text.rfind(f"<{tag[1]}>") > text.rfind(string.strip())), "")


def _with_valid_unicode(message: Mapping[str, Any]) -> dict[str, Any]:
    """Replace lone surrogates, which JSON allows but tokenizers and Arrow reject, with U+FFFD."""
    return json.loads(
        json.dumps(message, ensure_ascii=False).encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    )

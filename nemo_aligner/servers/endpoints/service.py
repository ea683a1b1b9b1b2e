"""Distinguishes a request that can never succeed from a failing service, for endpoints and LLM judges.

Providers disagree about status codes, so a control request decides: a short prompt with the job's options. A failure
belongs to a request only if the request fails again between two controls that succeed.

Such a request gets two attempts for a 4xx, three for a timeout or an error that cost tokens, and nine for a server
error. A last attempt follows at the job's end. A 429 is retried while other requests succeed, and so is a 402 with
`Retry-After`.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from nemo_aligner.distributed.workers.failure import Failure, describe
from nemo_aligner.distributed.workers.retry import MAX_SERVER_ERRORS
from nemo_aligner.errors import one_line
from nemo_aligner.servers.endpoints.client import CHECK_TIMEOUT_S, REQUEST_ERRORS, ChatClient, ChatPrompt, WebPage
from nemo_aligner.servers.endpoints.options import Option, RequestForm, Unsupported
from nemo_aligner.servers.endpoints.refusals import verdict_on

RATE_WINDOW_S = 60.0  # rate limits are per minute
_MAX_COSTLY_FAILURES = 2  # timeouts, and failures that are billed
_ENDLESS_PAUSE_S = 3600.0
_TRIES_OF_A_PROBE = 3


@dataclass
class Attempts:
    """The failure count and the token usage of one request, over all of its attempts.

    Attributes:
        num_failed: the number of failed attempts. It is reset when the service turns out to be at fault.
        usage: `prompt_tokens` and `completion_tokens` of all replies, also of those that reported a failure.
    """

    num_failed: int = 0
    usage: Counter[str] = field(default_factory=Counter)


class ChatService:
    """Sends requests to one model on a server, and classifies their failures.

    The caller waits between attempts, and gives up at its own deadline.

    Args:
        options, is_chat: see `RequestForm`.
        needs_usage: there is a token budget, so a server that reports no usage gets no further requests.

    Attributes:
        answered_at: `time.monotonic()` of the last reply, not counting replies to control requests.
        usage: the sum of `Attempts.usage` over all requests.
    """

    def __init__(
        self, client: ChatClient, options: Mapping[str, Option], is_chat: bool = True, needs_usage: bool = False
    ):
        self.client, self._form = client, RequestForm(client.url, options, is_chat)
        self.answered_at, self.usage = time.monotonic(), Counter[str]()
        self._needs_usage, self._lacks_usage = needs_usage, False
        self._control: asyncio.Future[Failure | None] | None = None

    def check(self, example: ChatPrompt, fields: Mapping[str, Any] | None = None) -> None:
        """Send a short test request to the server, so that a wrong setting is found at once. A busy server is no error.

        Args:
            example, fields: a real prompt and its request fields, such as its tools; see `RequestForm.probe`.

        Raises:
            ValueError: if a setting is wrong. The message is one line that begins with the setting to correct.
        """

        async def probe() -> Exception | None:
            client = self.client.with_timeout(CHECK_TIMEOUT_S)
            try:
                return await self._form.probe(partial(_rejection, client), example, fields or {})
            except REQUEST_ERRORS as error:
                return error
            finally:
                await client.close()

        with ThreadPoolExecutor(1) as thread:  # a notebook's own thread has an event loop already
            error = thread.submit(asyncio.run, probe()).result()
        if error is not None and (problem := self.client.wrong_setting(error, _failure(error).kind == "busy")):
            raise ValueError(problem)

    async def attempt(self, prompt: ChatPrompt, fields: Mapping[str, Any], attempts: Attempts) -> Any:
        """Send a request, and return the server's reply or a `Failure`.

        The failure's kind is "busy" (try later), "rejected" (only this request fails) or "error" (all requests fail).
        If the request itself may be at fault, a short test request checks the server. If the test succeeds, the request
        is sent a second time.

        Args:
            fields: the fields of this request alone, such as its seed.
            attempts: this request's history, which is updated.
        """
        if self._needs_usage and self._lacks_usage:
            return Failure("error", "reports no token usage, so a token budget cannot be kept")
        for _ in range(2):
            try:
                reply = await self.client.complete(*self._form.request(prompt, fields))
            except REQUEST_ERRORS as error:
                self._count(error, attempts)
                failure, attempts.num_failed = _failure(error), attempts.num_failed + 1
                if not self._is_in_doubt(error, failure, attempts):
                    return failure
                reason = one_line(str(error))
            else:
                self._count(reply, attempts)
                self.answered_at, self._lacks_usage = time.monotonic(), not self.usage.total()
                self._form.note_answered(prompt, fields)
                return reply
            if self._control is None or self._control.done():  # requests that fail together share one control
                self._control = asyncio.ensure_future(self._send_control(prompt, fields))
            if (of_service := await asyncio.shield(self._control)) is not None:
                attempts.num_failed = 0
                return of_service
        return Failure("rejected", reason, is_server_error=failure.kind == "busy")

    def _count(self, reply_or_error: object, attempts: Attempts) -> None:
        for total in (self.usage, attempts.usage):
            total.update(_usage_of(reply_or_error))

    def _is_in_doubt(self, error: Exception, failure: Failure, attempts: Attempts) -> bool:
        """Return whether the request itself, and not the service, may have caused the failure."""
        if failure.kind != "busy":
            return failure.kind == "rejected"
        if failure.retry_after_s >= _ENDLESS_PAUSE_S:
            return True
        if isinstance(error, asyncio.TimeoutError) or any(_usage_of(error).values()):
            return attempts.num_failed >= _MAX_COSTLY_FAILURES
        # While other requests use up a rate limit, this one may only be unlucky.
        may_compete = _status(error) in (402, 429) and time.monotonic() - self.answered_at < RATE_WINDOW_S
        return attempts.num_failed >= MAX_SERVER_ERRORS and not may_compete

    async def _send_control(self, prompt: ChatPrompt, fields: Mapping[str, Any]) -> Failure | None:
        """Send a short test request; return None if the server works, and otherwise a "busy" or "error" `Failure`."""
        try:
            error = await self._form.probe(partial(_rejection, self.client), prompt, fields)
        except Unsupported as unsupported:
            return Failure("error", f"cannot be used with {unsupported}")
        except REQUEST_ERRORS as raised:
            error = raised
        if error is None:
            return None
        failure = _failure(error)
        is_outage = failure.kind == "busy" or isinstance(error, WebPage)
        return replace(failure, kind="busy" if is_outage else "error")


def _usage_of(reply: object) -> dict[str, int]:
    """Return a reply's `prompt_tokens` and `completion_tokens`, with 0 for an unknown count.

    Some providers count reasoning only in the total, so the completion is at least the total minus the prompt.
    """
    usage = getattr(reply, "usage", None)
    counts = (str(getattr(usage, f"{kind}_tokens", 0)).removesuffix(".0") for kind in ("prompt", "completion", "total"))
    prompt, completion, total = (int(count) if count.isdecimal() else 0 for count in counts)
    return {"prompt_tokens": prompt, "completion_tokens": max(completion, total - prompt)}


async def _rejection(client: ChatClient, prompt: ChatPrompt, fields: Mapping[str, Any]) -> Exception | None:
    """Send a test request, and return the error with which the server rejects it, or None if it is answered.

    Errors that say nothing about the options, such as an outage, are raised. A repeated status 500 counts as a
    rejection, because llama.cpp rejects some options that way.
    """
    for _ in range(_TRIES_OF_A_PROBE):
        try:
            await client.complete(prompt, fields)
            return None
        except REQUEST_ERRORS as error:
            rejection = error
            if _status(error) != 500:
                break
    if _status(rejection) == 500 or (_failure(rejection).kind == "rejected" and not isinstance(rejection, WebPage)):
        return rejection
    raise rejection


def _failure(error: Exception) -> Failure:
    """Classify a request's error as a `Failure` from the error alone, without testing the server.

    Only a wrong API key and OpenAI's code for spent credit certainly affect all requests, and get the kind "error". A
    timeout is "busy", and an unrecognized error is "rejected".
    """
    if _status(error) == 401 or getattr(error, "code", None) == "insufficient_quota":
        return Failure("error", describe(error))
    if isinstance(error, asyncio.TimeoutError):
        return Failure("busy", f"sent {error}")
    failure = verdict_on(error, is_returned=True) or Failure("rejected", describe(error))
    return replace(failure, is_server_error=False)  # the controls decide, not a count in `retry_batch`


def _status(error: Exception) -> int | None:
    return getattr(error, "status_code", None)

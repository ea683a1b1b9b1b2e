"""A client for OpenAI-compatible servers, for LLM judges and for sampling from an endpoint. It does not retry."""

import asyncio
import difflib
import functools
import json
import os
import re
import urllib.request
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import openai

from nemo_aligner.errors import one_line
from nemo_aligner.rewards.refusals import verdict_on
from nemo_aligner.workers.failure import failed

_CHECK_TIMEOUT_S = 10.0
# Some reasoning models take no temperature, or call the limit max_completion_tokens; some chat templates have no system
# role. These statuses report that, with a message that matches the pattern.
_UNSUPPORTED = (400, 422, 500)
_OPTIONAL = {
    **{name: re.compile(name) for name in ("max_tokens", "max_completion_tokens", "temperature", "top_p")},
    "seed": re.compile(r"\bseed\b"),
    "system": re.compile(r"\broles?\b", re.IGNORECASE),
}
_ABORTED = ("abort", "error", "insufficient_system_resource")  # values of finish_reason after a server-side failure
_TITLE = re.compile(r"<title[^>]*>(.*?)</title>", re.IGNORECASE | re.DOTALL)


class BadReply(Exception):
    """A reply without a completion. With a `status_code`, it was an error in the form of a reply."""

    def __init__(self, reason: str, status_code: int | None = None):
        super().__init__(reason)
        self.status_code = status_code


class WebPage(BadReply):
    """Something else has answered, such as a proxy. `response` has the headers, if it was an error."""

    def __init__(self, reason: str, status_code: int, response: object = None):
        super().__init__(reason, status_code)
        self.response = response


class ChatClient:
    """Requests completions of one model. The API key is read from the environment and removed from all errors.

    Args:
        key_variable: the environment variable with the key, if the server needs one.
        key_setting: what the user calls `key_variable`, for messages.

    Attributes:
        unsupported: the options, and the role "system", that the server has rejected; later requests leave them out.
    """

    def __init__(self, url: str, model: str, key_variable: str, timeout_s: float, key_setting: str = "key_variable"):
        self.url, self.model = url, model
        self._key_variable, self._timeout_s, self._key_setting = key_variable, timeout_s, key_setting
        self.unsupported: set[str] = set()

    async def complete(self, prompt: Sequence[Mapping] | str, options: Mapping[str, Any]) -> Any:
        """The server's reply, with at least one choice, to a chat or to a text that is to be continued.

        Raises:
            openai.OpenAIError, BadReply: `verdict_on` tells whether a retry can help.
        """
        return await self._complete(self._client, prompt, options)

    async def close(self) -> None:
        await self._client.close()

    def check(self, prompt: Sequence[Mapping] | str, options: Mapping[str, Any]) -> None:
        """Send one short request, so that a wrong setting is found at once. A busy server passes.

        Raises:
            ValueError: one line that begins with the setting to correct.
        """

        async def ask() -> None:
            async with openai.AsyncOpenAI(**self._connection(_CHECK_TIMEOUT_S)) as client:
                await self._complete(client, prompt, options)

        try:
            with ThreadPoolExecutor(1) as thread:  # a notebook's own thread has an event loop already
                thread.submit(asyncio.run, ask()).result()
        except openai.APIConnectionError as error:
            if not type(error.__cause__).__name__.startswith(("Read", "Write", "Remote")):  # otherwise it is only busy
                raise ValueError(self._unreachable(error)) from None
        except (openai.APIStatusError, BadReply) as error:
            is_busy = failed(verdict_on(error), "busy")
            if isinstance(error, WebPage) and (not is_busy or error.response is None or self._proxy_hint):
                raise ValueError(f"url={self.url}: {error}") from None
            if not is_busy:
                raise ValueError(self._problem(error)) from None

    def served_models(self) -> list[str]:
        """The names of the server's models. Raises ValueError as `check` does."""
        try:
            with openai.OpenAI(**self._connection(_CHECK_TIMEOUT_S)) as client:
                return [model["id"] for model in json.loads(client.models.with_raw_response.list().text)["data"]]
        except openai.APIConnectionError as error:
            raise ValueError(self._unreachable(error)) from None
        except (openai.OpenAIError, ValueError, LookupError, TypeError) as error:
            if getattr(error, "status_code", None) in (401, 403):
                raise ValueError(self._key_problem) from None
            said = one_line(self._redacted(str(error)), 120)
            raise ValueError(f"url={self.url}: no OpenAI-compatible API there ({said}); most URLs end in /v1") from None

    async def _complete(self, client: Any, prompt: Sequence[Mapping] | str, options: Mapping[str, Any]) -> Any:
        route = client.completions if isinstance(prompt, str) else client.chat.completions
        without = set(self.unsupported)
        while True:
            try:
                reply = await route.create(model=self.model, **_request(prompt, options, without))
            except openai.APIStatusError as error:
                if more := _named_by(error, without):
                    without |= more
                    continue
                self._check_sender(error.response.text, error.status_code, error.response)
                error.args = (self._redacted(str(error)),)
                raise
            except json.JSONDecodeError:
                raise BadReply("the reply is incomplete", status_code=502) from None
            if isinstance(reply, str):
                self._check_sender(reply, status_code=502)
            self._check_choices(reply)
            self.unsupported |= without
            return reply

    def _check_choices(self, reply: Any) -> None:
        """Raise `BadReply` if a reply with status 200 reports a failure. With status 500 it is retried a few times."""
        choices, error = getattr(reply, "choices", None), getattr(reply, "error", None)
        if choices == [] and not error:
            raise BadReply("empty reply", status_code=500)
        if not choices:  # routers pass on the errors of their providers like this
            code = error.get("code") if isinstance(error, dict) else None
            raise BadReply(self._redacted(f"{error or 'empty reply'}"), code if isinstance(code, int) else None)
        if choices[0].finish_reason in _ABORTED:
            raise BadReply(f"the response ended with finish_reason {choices[0].finish_reason!r}", status_code=500)

    def _problem(self, error: Any) -> str:
        """The setting because of which every request will fail."""
        if error.status_code in (401, 403):
            return self._key_problem
        rejected = f"model={self.model}: the server rejects even a short request: {one_line(str(error))}"
        if error.status_code not in (404, 405) or self.model in (names := self.served_models()):
            return rejected
        nearest = difflib.get_close_matches(self.model, names, n=5, cutoff=0.0)
        return f"model={self.model}: the server has no such model; it has {', '.join(nearest) or 'none'}"

    @property
    def _key_problem(self) -> str:
        state = "holds a wrong one" if self._key else "is not set"
        return f"{self._key_setting}={self._key_variable}: the server needs an API key, and this variable {state}"

    def _unreachable(self, error: Exception) -> str:
        reason = one_line(self._redacted(str(error.__cause__)))
        return f"url={self.url}: cannot connect ({reason}); start the server first{self._proxy_hint}"

    def _check_sender(self, text: str, status_code: int, response: object = None) -> None:
        """Raise `WebPage` if `text` is one."""
        if text.lstrip().startswith("<"):
            title = _TITLE.search(text)
            named = one_line(self._redacted(title[1] if title else text), 100)
            raise WebPage(f"the reply is a web page, {named!r}{self._proxy_hint}", status_code, response) from None

    @property
    def _proxy_hint(self) -> str:
        """What to say if the environment sends requests to this server through a proxy."""
        address, proxies = urlsplit(self.url), urllib.request.getproxies()
        proxy = proxies.get(address.scheme, proxies.get("all"))
        if proxy is None or urllib.request.proxy_bypass(address.hostname or ""):
            return ""
        return f", or the proxy {proxy} is in the way: add {address.hostname} to NO_PROXY"

    @property
    def _key(self) -> str:
        return os.environ.get(self._key_variable, "").strip()

    def _redacted(self, text: str) -> str:
        return text.replace(self._key, "***") if self._key else text

    @functools.cached_property
    def _client(self) -> openai.AsyncOpenAI:
        return openai.AsyncOpenAI(**self._connection(self._timeout_s))

    def _connection(self, timeout_s: float) -> dict:
        return {"base_url": self.url, "api_key": self._key or "none", "timeout": timeout_s, "max_retries": 0}


def _request(prompt: Sequence[Mapping] | str, options: Mapping[str, Any], without: set[str]) -> dict:
    if "max_tokens" in without:
        options = {**options, "max_completion_tokens": options["max_tokens"]}
    request = {name: value for name, value in options.items() if name not in without}
    if isinstance(prompt, str):
        return {**request, "prompt": prompt}
    if "system" in without and len(prompt) > 1 and prompt[0]["role"] == "system":
        prompt = [{**prompt[1], "content": f"{prompt[0]['content']}\n\n{prompt[1]['content']}"}, *prompt[2:]]
    return {**request, "messages": prompt}


def _named_by(error: openai.APIStatusError, without: set[str]) -> set[str]:
    """The parts of a request that the server says it does not support."""
    said = f"{error} {error.body}"
    if error.status_code not in _UNSUPPORTED or "context" in said:  # the text is too long, whatever else it says
        return set()
    named = {name for name, pattern in _OPTIONAL.items() if name not in without and pattern.search(said)}
    # one limit is sent at a time, and the message may recommend the other
    return named - {"max_completion_tokens"} if "max_tokens" not in without else named

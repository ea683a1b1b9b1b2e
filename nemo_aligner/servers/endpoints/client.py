"""Sends single HTTP requests to an OpenAI-compatible server, and words their errors. `service.py` builds on it."""

import asyncio
import difflib
import functools
import json
import os
import re
import urllib.request
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import openai

from nemo_aligner.common.secrets import without_credentials
from nemo_aligner.errors import one_line
from nemo_aligner.servers.endpoints.api_key import OPENAI_KEY, is_openais_server, key_variable_for

ChatPrompt = Sequence[Mapping] | str  # messages, or a text to continue

CHECK_TIMEOUT_S = 10.0
_ABORTED = ("abort", "error", "insufficient_system_resource")  # values of finish_reason after a server-side failure
_FILTERED = ("content_filter", "safety", "refusal")  # begin a finish_reason
LONGEST_REPLY = 64 * 2**20  # bytes
_PLAIN_HEADERS = {
    "accept", "accept-encoding", "authorization", "connection", "content-length", "content-type", "host", "user-agent",
    "x-stainless-raw-response",  # the SDK reads it back, to know what to return
}  # fmt: skip
_TITLE = re.compile(r"<title[^>]*>(.*?)</title>", re.IGNORECASE | re.DOTALL)


class BadReply(Exception):
    """Raised for a reply without a completion. `status_code` is the HTTP status of the error that it stands for.

    Attributes:
        usage: the reply's token counts, if it has any; they may be billed.
    """

    usage: Any = None

    def __init__(self, reason: str, status_code: int | None = 500):
        super().__init__(reason)
        self.status_code = status_code


class WebPage(BadReply):
    """Raised if the reply is a web page, as when a proxy has answered instead of the server.

    `response` is the HTTP response with its headers, if it had an error status.
    """

    def __init__(self, reason: str, status_code: int, response: object = None):
        super().__init__(reason, status_code)
        self.response = response


REQUEST_ERRORS = (openai.OpenAIError, BadReply, asyncio.TimeoutError)


class ChatClient:
    """Requests completions of one model. The API key is read from the environment and removed from all errors.

    Args:
        key_variable: the environment variable with the key; for None, see `key_variable_for`.
        timeout_s: the timeout of a whole request, in seconds.
        key_setting: what the user calls `key_variable`, for messages.

    Attributes:
        url: the server's URL as messages may show it.
    """

    def __init__(
        self, url: str, model: str, key_variable: str | None, timeout_s: float, key_setting: str = "key_variable"
    ):
        self._address = url
        self.url = without_credentials(url)
        self.model = model
        self._key_variable = key_variable_for(url, key_variable)
        self._timeout_s, self._key_setting = timeout_s, key_setting

    def with_timeout(self, timeout_s: float) -> "ChatClient":
        """Return a copy of this client with another timeout and its own connections, usable in another event loop."""
        return ChatClient(self._address, self.model, self._key_variable, timeout_s, self._key_setting)

    async def complete(self, prompt: ChatPrompt, options: Mapping[str, Any]) -> Any:
        """Request a completion of `prompt`, and return the server's reply, which has at least one choice.

        `options` are fields of the request, and are sent unchanged.

        Raises:
            One of `REQUEST_ERRORS`.
        """
        if isinstance(prompt, str):
            request = self._client.completions.create(model=self.model, prompt=prompt, extra_body=options)
        else:
            request = self._client.chat.completions.create(model=self.model, messages=prompt, extra_body=options)
        try:
            # The SDK's timeout is for each read, and some servers send blank lines for as long as they hang.
            reply = await asyncio.wait_for(request, self._timeout_s)
        except TimeoutError:
            raise TimeoutError(f"no reply within {self._timeout_s:g} s") from None
        except openai.APIStatusError as error:
            self._check_sender(error.response.text, error.status_code, error.response)
            error.args = (self._redacted(str(error)),)
            raise
        except openai.APIConnectionError as error:  # the SDK wraps whatever is raised while it reads
            if isinstance(error.__cause__, BadReply):
                raise error.__cause__ from None
            raise
        except (json.JSONDecodeError, UnicodeDecodeError):
            raise BadReply("the reply is incomplete") from None
        if isinstance(reply, str):
            self._check_sender(reply, status_code=502)
        try:
            self._check_choices(reply)
        except BadReply as error:
            error.usage = getattr(reply, "usage", None)
            raise
        return reply

    async def close(self) -> None:
        await self._client.close()

    def served_models(self) -> list[str]:
        """Ask the server for its models, and return their names.

        Raises:
            ValueError: if the request fails. The message is one line that begins with the setting to correct.
        """
        try:
            http_client = openai.DefaultHttpxClient(event_hooks={"request": [self._limit_headers]})
            with openai.OpenAI(**self._connection, timeout=CHECK_TIMEOUT_S, http_client=http_client) as client:
                return [model["id"] for model in json.loads(client.models.with_raw_response.list().text)["data"]]
        except openai.APIConnectionError as error:
            raise ValueError(self._unreachable(error)) from None
        except (openai.OpenAIError, ValueError, LookupError, TypeError) as error:
            if getattr(error, "status_code", None) in (401, 403):
                raise ValueError(self._key_problem(error)) from None
            said = one_line(self._redacted(str(error)), 120)
            raise ValueError(f"url={self.url}: no OpenAI-compatible API there ({said}); most URLs end in /v1") from None

    def wrong_setting(self, error: Any, is_busy: bool) -> str | None:
        """Return a message that names the setting (URL, API key or model) to blame for a first request's `error`.

        Returns None if the error seems temporary. The message is one line that begins with the setting. `is_busy` says
        that the error looks like a busy server's. After a 404 or 405, the server is asked for its list of models.
        """
        if isinstance(error, openai.APIConnectionError):
            is_connected = type(error.__cause__).__name__.startswith(("Read", "Write", "Remote"))
            return None if is_connected else self._unreachable(error)
        if isinstance(error, WebPage) and (not is_busy or error.response is None or self._proxy_hint):
            return f"url={self.url}: {error}"
        if is_busy and not (isinstance(error, BadReply) and error.status_code == 500):
            return None
        if error.status_code in (401, 403):
            return self._key_problem(error)
        if error.status_code not in (404, 405) or self.model in (names := self.served_models()):
            return f"model={self.model}: the server rejects even a short request: {one_line(str(error))}"
        nearest = difflib.get_close_matches(self.model, names, n=5, cutoff=0.0)
        return f"model={self.model}: the server has no such model; it has {', '.join(nearest) or 'none'}"

    def _check_choices(self, reply: Any) -> None:
        """Raise `BadReply` if a reply with status 200 is malformed or reports a failure."""
        choices, error = getattr(reply, "choices", None), getattr(reply, "error", None)
        if not (choices and isinstance(choices, list)):  # routers pass on the errors of their providers like this
            code = error.get("code") if isinstance(error, dict) else None
            is_status = isinstance(code, int) and 400 <= code < 600
            raise BadReply(self._redacted(f"{error or 'empty reply'}"), code if is_status else 500)
        choice = choices[0].to_dict(warnings=False) if isinstance(choices[0], openai.BaseModel) else {}
        message = choice.get("message")
        if reason := _refusal_in(choice):
            raise BadReply(self._redacted(reason), 400)
        has_message = isinstance(message, dict) and isinstance(message.get("tool_calls") or [], list)
        if not (has_message or (not message and isinstance(choice.get("text"), str))):
            raise BadReply("the reply has no valid message")
        if choices[0].finish_reason in _ABORTED:
            raise BadReply(f"the response ended with finish_reason {choices[0].finish_reason!r}")

    def _key_problem(self, error: Exception) -> str:
        said = one_line(self._redacted(str(error)))
        if not self._key_variable:
            return f"{self._key_setting} must name the variable with the API key that the server needs ({said})"
        state = "holds one that it rejects" if self._key else "is not set"
        setting = f"{self._key_setting}={self._key_variable}"
        return f"{setting}: the server needs an API key, and this variable {state} ({said})"

    def _unreachable(self, error: Exception) -> str:
        reason = one_line(self._redacted(str(error.__cause__)))
        return f"url={self.url}: cannot connect ({reason}); start the server first{self._proxy_hint}"

    def _check_sender(self, text: str, status_code: int, response: object = None) -> None:
        """Raise `WebPage` if the reply's body `text` is HTML."""
        if text.lstrip().startswith("<"):
            title = _TITLE.search(text)
            named = one_line(self._redacted(title[1] if title else text), 100)
            raise WebPage(f"the reply is a web page, {named!r}{self._proxy_hint}", status_code, response) from None

    @property
    def _proxy_hint(self) -> str:
        """A hint to append to an error if requests to this server go through a proxy; otherwise ""."""
        address, proxies = urlsplit(self.url), urllib.request.getproxies()
        proxy = proxies.get(address.scheme, proxies.get("all"))
        if proxy is None or urllib.request.proxy_bypass(address.hostname or ""):
            return ""
        return f", or the proxy {_without_user(proxy)} is in the way: add {address.hostname} to NO_PROXY"

    @property
    def _key(self) -> str:
        return os.environ.get(self._key_variable, "").strip()

    def _redacted(self, text: str) -> str:
        return without_credentials(text.replace(self._key, "***") if self._key else text)

    @functools.cached_property
    def _client(self) -> openai.AsyncOpenAI:
        timeout = openai.Timeout(None, connect=CHECK_TIMEOUT_S / 2)

        async def limit_headers(request: Any) -> None:
            self._limit_headers(request)

        hooks: dict[str, list] = {"request": [limit_headers], "response": [_limit_length]}
        http_client = openai.DefaultAsyncHttpxClient(event_hooks=hooks)
        return openai.AsyncOpenAI(**self._connection, timeout=timeout, http_client=http_client)

    @property
    def _connection(self) -> dict:
        key = self._key or "none"
        connection: dict[str, Any] = {"base_url": self._address, "api_key": key, "max_retries": 0}
        if self._key_variable != OPENAI_KEY or not is_openais_server(self._address):
            connection["default_headers"] = {"Authorization": f"Bearer {key}"}  # outranks OPENAI_CUSTOM_HEADERS
        return connection

    def _limit_headers(self, request: Any) -> None:
        """Remove the headers that the SDK takes from the environment, unless they are meant for this server."""
        if not is_openais_server(self._address):
            for name in request.headers.keys() - _PLAIN_HEADERS:
                del request.headers[name]


def _without_user(proxy: str) -> str:
    """Return a proxy's address, which may lack a scheme, without a user and a password."""
    return re.sub(r"[^/]*@", "", proxy)


def _refusal_in(choice: Mapping[str, Any]) -> str | None:
    """Return why a filter or the model has refused the prompt, if the choice has that in place of a response."""
    message = choice["message"] if isinstance(choice.get("message"), dict) else {}
    if message.get("content") or message.get("tool_calls") or choice.get("text"):
        return None
    if message.get("refusal"):
        return f"the model refused: {message['refusal']}"
    reason = str(choice.get("finish_reason"))
    return f"the server's filter blocked it (finish_reason {reason})" if reason.lower().startswith(_FILTERED) else None


async def _limit_length(response: Any) -> None:
    """Make reading an HTTP response raise `BadReply` past `LONGEST_REPLY`; the HTTP client has no such limit."""
    read = response.aiter_bytes

    async def read_limited() -> AsyncIterator[bytes]:
        length = 0
        async for chunk in read():
            if (length := length + len(chunk)) > LONGEST_REPLY:
                raise BadReply(f"the reply is longer than {LONGEST_REPLY >> 20} MB, the limit for one reply", 400)
            yield chunk

    response.aiter_bytes = read_limited

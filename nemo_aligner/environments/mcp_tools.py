"""Provides the tools of a Model Context Protocol (MCP) server, through the official SDK (the extra `mcp`)."""

import contextlib
import functools
import os
import re
import shlex
from itertools import takewhile
from typing import Any

from nemo_aligner.common.secrets import shown_tool
from nemo_aligner.environments.user_tools import Tool
from nemo_aligner.rewards.find_function import Source

PREFIX = "mcp:"
_URL = ("http://", "https://")
_VARIABLE = re.compile(r"=\$\{?(\w+)")
_ASSIGNMENT = re.compile(r"\w+=")


def is_mcp(target: object) -> bool:
    """Return whether an entry of `tools` names an MCP server: "mcp:COMMAND", "mcp:URL" or just the URL."""
    return isinstance(target, str) and target.startswith((PREFIX, *_URL))


class ToolError(Exception):
    """The server reported that a call failed."""


class McpUnavailable(Exception):
    """No session could be opened with the server. That is not the model's fault, so it ends the episode."""


class McpServer:
    """One session with a server, opened on first use. A server given as a command is started for each session.

    As in a shell, the command may begin with `NAME=VALUE` or `NAME=$NAME`, which gives the server that variable.

    Raises:
        ConfigError: if the SDK is not installed, or the command is malformed.
    """

    def __init__(self, source: Source):
        try:
            import mcp
        except ImportError:
            raise source.error("MCP servers need the package mcp", "run: pip install 'mcp>=2.4,<3'") from None
        self.source, target = source, source.target.removeprefix(PREFIX).strip()
        self._server: Any = target
        if not target.startswith(_URL):
            try:
                words = shlex.split(target)
                assignments = list(takewhile(_ASSIGNMENT.match, words))
                command, *arguments = words[len(assignments) :]
            except ValueError:
                raise source.error("is not a command", 'write "mcp:python server.py" or "mcp:URL"') from None
            for name in set(_VARIABLE.findall(" ".join(assignments))) - os.environ.keys():
                raise source.error(f"the variable {name} is not set", "export it, or remove it from the command")
            # The SDK adds HOME, PATH and a few others. Any other variable could hold another service's key.
            variables = dict(os.path.expandvars(assignment).split("=", 1) for assignment in assignments)
            self._server = mcp.StdioServerParameters(command=command, args=arguments, env=variables)
        self._stack = contextlib.ExitStack()
        self._session: tuple[Any, Any] | None = None

    def schemas(self) -> list[dict]:
        """Return the schemas of the MCP server's tools in the format that chat templates take, and end the session.

        Raises:
            ConfigError: if the server cannot be reached or has no tools.
        """
        try:
            pages = [self._request("list_tools")]
            while pages[-1].next_cursor is not None:
                pages.append(self._request("list_tools", cursor=pages[-1].next_cursor))
        except Exception as error:
            problem = f"cannot list the MCP server's tools ({_innermost(error)})"
            raise self.source.error(problem, "check that the command runs, or that the server is up") from None
        finally:
            self.close()
        functions = [
            {"name": tool.name, "description": tool.description or "", "parameters": tool.input_schema}
            for page in pages
            for tool in page.tools
        ]
        if not functions:
            raise self.source.error("the MCP server has no tools", "name another server")
        return [{"type": "function", "function": function} for function in functions]

    def tool(self, schema: dict) -> Tool:
        """Return a `Tool` that calls the MCP server's tool with this schema, which comes from `schemas()`."""
        return Tool(schema, functools.partial(self._call, schema["function"]["name"]))

    def close(self) -> None:
        """End the session with the MCP server, if one is open."""
        self._session = None
        self._stack.close()

    def _call(self, name: str, arguments: dict[str, Any]) -> Any:
        result = self._request("call_tool", name, arguments)
        blocks = [getattr(block, "resource", block) for block in result.content]
        text = "\n".join(getattr(block, "text", "[non-text content omitted]") for block in blocks)
        if result.is_error:
            raise ToolError(text)
        return text if blocks else result.structured_content

    def _request(self, method: str, *arguments: object, **keywords: object) -> Any:
        portal, client = self._session or self._connect()
        return portal.call(functools.partial(getattr(client, method), *arguments, **keywords))

    def _connect(self) -> tuple[Any, Any]:
        """Open a session with the MCP server, and return its anyio portal and its client, or raise `McpUnavailable`.

        The SDK is asynchronous, so the session lives in a thread with an event loop.
        """
        import anyio.from_thread
        import mcp

        try:
            with contextlib.ExitStack() as stack:
                portal = stack.enter_context(anyio.from_thread.start_blocking_portal())
                client = stack.enter_context(portal.wrap_async_context_manager(mcp.Client(self._server)))
                self._session, self._stack = (portal, client), stack.pop_all()
        except Exception as error:
            raise McpUnavailable(_innermost(error)) from None
        return self._session


def _innermost(error: Any) -> str:
    """Describe the first innermost exception of `error`, since the SDK wraps errors in exception groups.

    A URL in its text is hidden, as it may be the server's.
    """
    while getattr(error, "exceptions", None):
        error = error.exceptions[0]
    text = str(error) if isinstance(error, McpUnavailable) else f"{type(error).__name__}: {error}"
    return re.sub(r"https?://[^\s'\"]+", lambda url: shown_tool(url[0]), text)

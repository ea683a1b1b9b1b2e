"""The service that runs users' environments and tools inside the worker processes.

A template process imports the user's modules once. Each environment lives in a fork of it, so hundreds start quickly,
and one that hangs or crashes affects no other.
"""

import gc
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection

from nemo_aligner.common.annotations import signature_of
from nemo_aligner.data.chat.messages import Call
from nemo_aligner.distributed.workers.failure import Failure, describe, location
from nemo_aligner.distributed.workers.retry import retry
from nemo_aligner.distributed.workers.service import Service
from nemo_aligner.environments.instance import Instance, as_text, settled
from nemo_aligner.environments.mcp_tools import McpServer, McpUnavailable, is_mcp
from nemo_aligner.environments.user_tools import Tool, function_tool, warm_up
from nemo_aligner.generation.environments import Opening, Outcome
from nemo_aligner.rewards.environments.live import EnvironmentServer
from nemo_aligner.rewards.environments.state import EnvironmentState
from nemo_aligner.rewards.find_function import Revision, Source, digest_of_files, find_named, revision_of
from nemo_aligner.rewards.functions.call import wait_for
from nemo_aligner.servers.endpoints.refusals import verdict_on

# Exceptions that point to a bug in a tool, if the user's own code raised them.
_BUGS = (AttributeError, ImportError, NameError, NotImplementedError, TypeError)


@dataclass(frozen=True)
class Description:
    """Describes an environment before any episode: its tools, its reward methods and any warnings.

    Attributes:
        tools: the tools' schemas.
        has_reward: it has a method `get_reward`.
    """

    tools: Sequence[dict]
    has_reward: bool
    warnings: Sequence[str]


class EnvironmentService(Service):
    """Runs one episode after another in a worker process, with the user's environment and tools.

    Args:
        source: names a class, a factory, or a dict of these by name; None if there are only standalone tools.
        tool_sources: name functions and MCP servers.
    """

    close_timeout_s = 30.0
    has_user_files = True

    def __init__(self, source: Source | None, tool_sources: Sequence[Source]):
        self._source, self._tool_sources = source, tool_sources
        self._factories: dict[str | None, Callable] = {}
        self._standalone: dict[str, Tool] = {}
        self._mcp_servers: list[McpServer] = []
        self._instance: Instance | None = None
        self._name: str | None = None
        self._tools: dict[str, Tool] = {}
        self._server: EnvironmentServer | None = None

    # In the template process

    def load(self) -> tuple[list[str | None], str, list[Revision]]:
        """Import the environments and tools; return the environments' names, and the code's description and revisions.

        The names are [None] unless the user has given a dict of environments. MCP servers are asked for their tools.
        """
        fingerprints = [] if self._source is None else [self._load_factories(self._source)]
        revisions = [] if self._source is None else [revision_of(self._source, self._factories, has_schema=True)]
        for source in self._tool_sources:
            if is_mcp(source.target):
                self._mcp_servers.append(server := McpServer(source))
                tools = [server.tool(schema) for schema in server.schemas()]
                fingerprints.append(f"mcp {[tool.name for tool in tools]}")
            else:
                function = find_named(source, "function")
                tools = [function_tool(source, function)]
                fingerprints.append(f"{source.target} {digest_of_files(source, function)}")
                revisions.append(revision_of(source, function, has_schema=True))
            self._standalone = _merged(source, [*self._standalone.values(), *tools])
        torch = sys.modules.get("torch")
        if torch is not None and torch.cuda.is_initialized():
            source = self._source or self._tool_sources[0]
            raise source.error("uses the GPU when it is imported", "use it in `__init__`, `reset` or a tool instead")
        warm_up()
        gc.freeze()  # or each fork's garbage collector would copy the pages that it shares with this process
        return list(self._factories) or [None], " ".join(fingerprints), list(filter(None, revisions))

    def _load_factories(self, source: Source) -> str:
        target = find_named(source, "class")
        self._factories = dict(target) if isinstance(target, Mapping) else {None: target}
        if not self._factories or not all(map(_is_factory, self._factories.values())):
            fix = "name a class or function that needs no arguments (see functools.partial), or a dict of these"
            raise source.error(f"is a {type(target).__name__} that cannot create an environment", fix)
        digests = (digest_of_files(source, getattr(each, "func", each)) for each in self._factories.values())
        return " ".join([source.target, *map(str, digests)])

    # In a fork

    def describe(self, name: str | None) -> Description:
        """Create the environment `name`, and return its tool schemas, whether it has a reward, and any warnings.

        Later episodes reuse the environment object.
        """
        self._prepare(name)
        instance, schemas = self._instance, [tool.schema for tool in self._tools.values()]
        if instance is None:
            return Description(schemas, has_reward=False, warnings=())
        return Description(schemas, instance.has_reward, instance.warnings())

    def begin(self, name: str | None, record: Mapping, seed: int, retry_s: float) -> Opening | Failure:
        """Seed and reset the environment `name` for a new episode, and return its first observation and its tools.

        Retries for up to `retry_s` seconds while a service that the environment calls is busy. An exception is returned
        as a `Failure`.
        """

        def attempt() -> Opening | Failure:
            try:
                _seed(seed)
                self._prepare(name)
                schemas, instance = [tool.schema for tool in self._tools.values()], self._instance
                if instance is None:
                    return Opening(tools=schemas)
                _seed(seed)  # again, so that the episode does not depend on whether the instance is new
                return Opening(instance.reset(record), schemas, instance.replies, instance.can_end)
            except (Exception, SystemExit) as error:
                return verdict_on(error) or Failure("error", describe(error) + location(error))

        return retry(attempt, retry_s)

    def call(self, calls: Sequence[Call]) -> tuple[Outcome, list[str]]:
        """Run tool calls in order; return their outcome, and descriptions of the exceptions that look like bugs.

        An exception that a tool raises becomes that call's result.
        """
        texts, bugs, is_done = [], [], False
        for call in calls:
            if is_done:
                texts.append("The episode has already ended.")
                continue
            try:
                texts.append(as_text(settled(self._tools[call.name].run(call.arguments))) or "")
            except McpUnavailable:
                raise
            except (Exception, SystemExit) as error:
                texts.append(as_text(f"{type(error).__name__}: {error}") or "")
                if isinstance(error, _BUGS) and location(error):
                    bugs.append(f"{type(error).__name__}{location(error)}")
            is_done = self._instance is not None and self._instance.is_done
        return Outcome(texts, is_done, self._instance is not None and self._instance.is_marked_done), bugs

    def reply(self, text: str) -> Outcome:
        assert self._instance is not None
        reply = self._instance.reply_to(text)
        is_done = reply is None or self._instance.is_done
        return Outcome([] if reply is None else [reply], is_done, self._instance.is_marked_done)

    def end(self, keep_alive: bool, with_reward: bool) -> EnvironmentState | None:
        """Finish the episode, and return the environment's state; None if there are only standalone tools.

        With `with_reward`, the state includes the result of `get_reward`. With `keep_alive`, the worker answers the
        queries of reward functions until the next request.
        """
        for server in self._mcp_servers:
            server.close()
        if self._source is None or self._instance is None:
            return None
        environment, reward = self._instance.environment, self._instance.reward() if with_reward else None
        self._server = EnvironmentServer(environment, wait_for) if keep_alive else None
        address = None if self._server is None else self._server.address
        return EnvironmentState.of(self._source, environment, reward, address)

    def wait(self, connection: Connection) -> None:
        server, self._server = self._server, None
        if server is not None:
            server.serve_until(connection)

    def close(self) -> None:
        self._discard_instance()
        for server in self._mcp_servers:
            server.close()

    def _prepare(self, name: str | None) -> None:
        for server in self._mcp_servers:  # a dropped episode may have left its session open
            server.close()
        if self._source is None:
            self._tools = self._standalone
        elif self._instance is None or name != self._name:
            self._discard_instance()
            self._instance, self._name = Instance(self._source, self._factories[name]), name
            self._tools = _merged(self._source, [*self._instance.tools, *self._standalone.values()])

    def _discard_instance(self) -> None:
        instance, self._instance, self._tools = self._instance, None, {}
        if instance is not None:
            instance.close()


def _is_factory(value: object) -> bool:
    if not callable(value):
        return False
    try:
        signature_of(value).bind()
    except TypeError:
        return False
    except ValueError:  # a built-in has no signature
        pass
    return True


def _merged(source: Source, tools: Sequence[Tool]) -> dict[str, Tool]:
    by_name: dict[str, Tool] = {}
    for tool in tools:
        if by_name.setdefault(tool.name, tool) is not tool:
            raise source.error(f"there is another tool called {tool.name!r}", "rename one")
    return by_name


def _seed(seed: int) -> None:
    """Seed `random`, and NumPy and torch if they are imported, so that a resumed run repeats an episode exactly."""
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed % 2**32)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)

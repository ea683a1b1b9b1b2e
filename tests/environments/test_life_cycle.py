"""Environments in their workers: factories, hooks, rewards that query them, closing, and MCP servers."""

import contextlib
import gc
import sys
from pathlib import Path

import pytest

from nemo_aligner.data.chat.messages import Call
from nemo_aligner.environments.pool import with_tools
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.generation.environments import Outcome
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.functions.process import start_reward_function
from nemo_aligner.rewards.trl import ChatText
from tests.support.episodes import CHAT, ask, play, score

pytestmark = pytest.mark.usefixtures("workers_in_new_interpreters")

CODE = '''
import functools, os, sqlite3, time


def note(event):
    with open("events.txt", "a") as file:
        print(event, file=file)


class Desk:
    def __init__(self, points=1):
        self.points, self.database = points, sqlite3.connect(":memory:")
        self.database.execute("create table notes (text)")
        note("init")

    def reset(self, **columns):
        if columns.get("is_busy") and not os.path.exists("retried"):
            open("retried", "w").close()
            raise ConnectionRefusedError
        self.columns = columns
        self.database.execute("delete from notes")

    def write(self, text: str) -> list:
        """Take a note."""
        time.sleep(60 if text == "hang" else 0)
        self.database.execute("insert into notes values (?)", [text])
        return [{"type": "text", "text": "noted"}]

    async def count(self):
        return len(self.database.execute("select * from notes").fetchall())

    async def get_reward(self):
        return self.points / await self.count()

    def close(self):
        note("close")

    def __del__(self):
        note("del")


class Riddle:
    def reset(self):
        self.guesses = []
        return "What has keys?"

    def reply_to(self, text):
        self.guesses.append(text)
        return None if text == "piano" else "No."


class Door:
    def reset(self):
        self.is_open = True

    def close(self):
        """Close the door."""
        self.is_open = False

    def reply_to(self, text):
        """Answer a knock."""

    def is_done(self):
        return not self.is_open


triple = functools.partial(Desk, points=3)
several = {"desk": lambda: Desk(2), "riddle": Riddle}


async def notes(environments):
    assert all(isinstance(desk, Desk) for desk in environments)
    return [
        await desk.count() + sum(len(text) for (text,) in desk.database.execute("select * from notes"))
        for desk in environments
    ]


def tool_results(completions, **others):
    return [sum(message["role"] == "tool" for message in completion) for completion in completions]


def clock() -> str:
    """Tell the time."""
'''


@pytest.fixture
def closing(tmp_path, monkeypatch):
    (tmp_path / "office.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        yield lambda resource: stack.enter_context(contextlib.closing(resource))


def events():
    return Path("events.txt").read_text().split()


def test_an_instance_is_reused_and_closed_once(closing):
    pool = closing(with_tools("office.py:triple", ()))
    states = [play(pool, "a"), play(pool, "a", "b"), play(pool)]
    assert events() == ["init"] and states[0].columns == {**CHAT, "prompt": CHAT["messages"]}
    scores = score(closing(start_reward_function(ENVIRONMENT_REWARD)), states)
    assert scores.rewards[:2].tolist() == [3.0, 1.5] and "ZeroDivisionError" in scores.unjudged[2]
    pool.close()
    gc.collect()  # of the snapshots, which must not run the finalizer
    assert events() == ["init", "close", "del"]


def test_an_instance_that_hangs_is_closed(closing):
    pool = closing(with_tools("office.py:Desk", ()))
    ask(pool, "begin", CHAT, 0)
    pool._timeout_s = 1.0
    assert ask(pool, "call", [Call("write", {"text": "hang"})]).kind == "lost"
    pool.close()
    assert events().count("close") == 1


def test_a_reward_queries_the_live_instance(closing):
    pool, function = closing(with_tools("office.py:Desk", ())), closing(start_reward_function("office.py:notes"))
    pool.keep_alive = function.signature.reads_environments
    states = [play(pool, "abc", episode=0), play(pool, "a", "b", "cd", episode=1)]
    assert score(function, states).rewards.tolist() == [1 + 3, 3 + 4]
    pool.drop(0)
    play(pool, "the next episode", episode=2)
    scores = score(function, states)
    assert "no longer running" in scores.unjudged[0] and scores.rewards[1] == 7 and events() == ["init"] * 2


def test_a_busy_service_is_retried_in_reset(closing):
    assert play(closing(with_tools("office.py:Desk", ())), "a", record={**CHAT, "is_busy": True}).final_reward == 1


def test_columns_select_the_environment_and_the_tools(closing):
    pool = closing(with_tools("office.py:several", "office.py:clock", num_at_once=1))

    def names(**columns):
        pool.drop_all()
        return [tool["function"]["name"] for tool in ask(pool, "begin", {**CHAT, **columns}, 0).tools]

    assert names(environment="desk") == ["write", "clock"] and names(environment="riddle") == ["clock"]
    assert names(environment="desk", tools=["write"]) == names(environment="desk", tools=[pool.tools[0]]) == ["write"]
    assert not names(environment="desk", tools=[])
    with pytest.raises(ConfigError, match="names 'hammer', but the available tools are"):
        names(environment="desk", tools=["hammer"])
    pool.drop_all()
    state = play(pool, "a", record={**CHAT, "environment": "desk"})
    assert (state.final_reward, type(state.restored()).__name__) == (2, "Desk") and "environment" not in state.columns
    with pytest.raises(ConfigError, match=r"environment='sofa'; set that column to one of \['desk', 'riddle'\]"):
        names(environment="sofa")
    with pytest.raises(ConfigError, match="names 'write', but the available tools are"):
        names(environment="riddle", tools=["write"])


def test_a_text_environment(closing):
    pool = closing(with_tools("office.py:Riddle", ()))
    opening = ask(pool, "begin", CHAT, 0)
    assert (opening.observation, opening.tools, opening.replies) == ("What has keys?", [], True)
    assert [ask(pool, "reply", text) for text in ("door", "piano")] == [Outcome(["No."]), Outcome([], is_done=True)]


def test_hooks_with_a_docstring_are_no_tools(closing):
    pool = closing(with_tools("office.py:Door", ()))
    opening = ask(pool, "begin", CHAT, 0)
    assert opening.tools == [] and opening.replies


def test_a_reward_iterates_over_messages_if_the_setting_says_so(closing):
    messages = [{"role": role, "content": "ok"} for role in ("assistant", "tool", "assistant")]
    function = closing(start_reward_function("office.py:tool_results", completions="messages"))
    assert score(function, [None], ChatText("ok", messages)).rewards.tolist() == [1]
    with pytest.raises(RewardError, match=r"set model\.rs\.reward\.completions=messages"):
        score(closing(start_reward_function("office.py:tool_results")), [None], ChatText("ok", messages))


SERVER = '''
from mcp.server import MCPServer

server, numbers = MCPServer("sums", log_level="CRITICAL"), []


@server.tool()
def add(number: int) -> int:
    """Add to the sum."""
    numbers.append(number)
    return sum(numbers)


server.run()
'''


@pytest.mark.slow
def test_each_episode_has_its_own_mcp_session(closing):
    pytest.importorskip("mcp")
    Path("server.py").write_text(SERVER)
    pool = closing(with_tools(None, f"mcp:{sys.executable} server.py"))
    assert [(tool["function"]["name"], tool["function"]["description"]) for tool in pool.tools] == [
        ("add", "Add to the sum.")
    ]
    for _ in range(2):
        ask(pool, "begin", CHAT, 0)
        *sums, error = ask(pool, "call", [Call("add", {"number": number}) for number in (2, 3, "x")]).texts
        assert sums == ["2", "5"] and error.startswith("ToolError")
        ask(pool, "end")
    Path("server.py").write_text("")
    ask(pool, "begin", CHAT, 0)
    assert "McpUnavailable" in ask(pool, "call", [Call("add", {"number": 1})]).reason
    with pytest.raises(ConfigError, match="cannot list the MCP server's tools"):
        with_tools(None, "mcp:./no-such-server")
    with pytest.raises(ConfigError, match="the variable NO_SUCH_KEY is not set"):
        with_tools(None, "mcp:KEY=$NO_SUCH_KEY server")

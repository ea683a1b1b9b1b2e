"""One response from an endpoint: a single turn, or an episode with tools."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from nemo_aligner.chat.messages import Call, as_call, assistant_message, numbered, tool_message, tools_of
from nemo_aligner.generation.environments import Environments, Opening, opening_messages
from nemo_aligner.generation.need import Need
from nemo_aligner.offline.lines import ENVIRONMENT, Line
from nemo_aligner.rollout import Prompt, Rollout
from nemo_aligner.workers.failure import Failure


@dataclass(frozen=True)
class Turn:
    """An assistant message as the server has parsed it; `calls` are in the protocol's form."""

    text: str
    is_finished: bool
    reasoning: str = ""
    calls: Sequence[dict] = ()

    def message(self, calls: Sequence[Call] = ()) -> dict:
        return assistant_message(self.text, calls) | self._reasoning

    def as_response(self, prompt: str) -> Line:
        raw = f"<think>\n{self.reasoning}\n</think>\n\n{self.text}" if self.reasoning else self.text
        texts = {"prompt": prompt, "response": self.text, "raw_response": raw, **self._reasoning}
        return {**texts, "finished": self.is_finished}

    @property
    def _reasoning(self) -> dict[str, str]:
        return {"reasoning_content": self.reasoning} if self.reasoning else {}


# Samples a turn for a chat or a raw text, with the schemas of the tools.
Ask = Callable[[Sequence[Mapping] | str, Sequence[Mapping]], Awaitable[Turn | Failure]]


def seed_of(*key: int) -> int:
    """A seed that every server accepts, as a function of the key."""
    return int(np.random.SeedSequence([len(key), *key]).generate_state(1)[0] >> 1)


class AsyncEnvironments:
    """`Environments` for coroutines; `deliver` has to be called while they wait."""

    def __init__(self, pool: Environments):
        self.pool, self.numbers = pool, itertools.count()
        self._waiting: dict[int, asyncio.Future] = {}
        self._unscored: dict[int, Rollout] = {}  # finished, but still holding an environment

    async def ask(self, method: Callable[..., None], episode: int, *arguments: object) -> Any:
        """The result of one of the pool's methods."""
        future = self._waiting[episode] = asyncio.get_running_loop().create_future()
        method(episode, *arguments)
        return await future

    def deliver(self) -> None:
        for episode, result in self.pool.answers(0.0):
            self._waiting.pop(episode).set_result(result)

    async def end(self, episode: int, rollout: Rollout) -> Any:
        """What rewards get of the environment, which is kept until the rollout is scored if they may query it."""
        state = await self.ask(self.pool.end, episode)
        if self.pool.keep_alive and not isinstance(state, Failure):
            self._unscored[episode] = rollout
        return state

    def capacity(self, needs: Mapping[Prompt, Need]) -> int:
        """How many episodes can be under way, after the environments of scored and surplus ones are freed."""
        for episode, rollout in list(self._unscored.items()):
            need = needs.get(rollout.prompt)
            if rollout.reward is not None or need is None or not need.includes(rollout.number):
                del self._unscored[episode]
                self.pool.drop(episode)
        return self.pool.num_at_once - len(self._unscored)


async def play(rollout: Rollout, ask: Ask, environments: AsyncEnvironments | None, seed: int) -> Line | Failure:
    """The text fields of the rollout's line; a `Failure` if the server has rejected a request."""
    record = rollout.prompt.record
    if environments is not None:
        return await _Episode(ask, environments).play(rollout, seed)
    turn = await ask(record.get("messages") or record["text"], tools_of(record))
    if isinstance(turn, Failure):
        return turn
    response = turn.as_response(_question(record))
    if turn.calls:  # of the tools that the prompt lists, which nothing runs
        calls = _parsed(turn)
        response |= {"messages": [turn.message(calls or ())], **({} if calls else {"well_formed": False})}
    return response


class _Episode:
    """Follows the rules of `ConversationStream`, with messages in place of tokens."""

    def __init__(self, ask: Ask, environments: AsyncEnvironments):
        self._ask, self._environments, self._pool = ask, environments, environments.pool
        self._number = next(environments.numbers)
        self._messages: list[dict] = []
        self._last, self._is_well_formed = Turn("", is_finished=False), True
        self._failure: Failure | None = None  # of the environment

    async def play(self, rollout: Rollout, seed: int) -> Line | Failure:
        record = rollout.prompt.record
        opening = await self._from_environment(self._pool.begin, record, seed) or Opening()
        first = opening_messages(record, opening.observation) if self._failure is None else record["messages"]
        is_finished = self._failure is None and await self._turns(first, opening)
        if isinstance(is_finished, Failure):
            self._pool.drop(self._number)
            return is_finished
        return {
            **self._last.as_response(first[-1]["content"]),
            "finished": is_finished,
            "messages": self._messages,
            "opening": {"messages": first, "tools": list(opening.tools)},
            **({} if self._is_well_formed else {"well_formed": False}),
            ENVIRONMENT: self._failure or await self._environments.end(self._number, rollout),
        }

    async def _turns(self, first: list[dict], opening: Opening) -> bool | Failure:
        """Whether the episode has ended by itself."""
        when_done: tuple[int, Turn] | None = None  # the state in which the environment was first marked as done
        for number in range(1, self._pool.max_turns + 1):
            turn = await self._ask([*first, *self._messages], opening.tools)
            if isinstance(turn, Failure):
                return turn
            calls = _parsed(turn, first=1 + sum(len(each.get("tool_calls", ())) for each in self._messages))
            self._messages.append(turn.message(calls or ()))
            self._last, self._is_well_formed = turn, calls is not None
            if calls is None or not turn.is_finished:
                break
            if not (calls or opening.replies):
                return True
            if number == self._pool.max_turns and not opening.can_end:
                break
            outcome = await self._from_environment(
                *((self._pool.call, calls) if calls else (self._pool.reply, turn.text))
            )
            if outcome is None:
                return False
            replies = ({"role": "user", "content": text} for text in outcome.texts)
            self._messages += map(tool_message, calls, outcome.texts) if calls else replies
            if outcome.is_done:
                return True
            when_done = (when_done or (len(self._messages), turn)) if outcome.is_marked_done else None
        if when_done is not None:  # the model played on after the game was over
            self._messages, self._last, self._is_well_formed = self._messages[: when_done[0]], when_done[1], True
        return when_done is not None

    async def _from_environment(self, method: Callable[..., None], *arguments: object) -> Any:
        """None if the environment has failed."""
        result = await self._environments.ask(method, self._number, *arguments)
        if isinstance(result, Failure):
            self._failure = result
            return None
        return result


def _parsed(turn: Turn, first: int = 1) -> list[Call] | None:
    """The turn's calls, with ids that every chat template accepts; None if one is malformed."""
    try:
        return numbered(map(as_call, turn.calls), first)
    except ValueError:
        return None


def _question(record: Mapping) -> str:
    return record["messages"][-1]["content"] if "messages" in record else record["text"]

"""What reward functions written for TRL are given there: messages, its logging functions, the trainer's state.

Imports neither torch nor NeMo, as the function's own process does without them.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean


class ChatText(str):
    """A text that can also be read as the chat that TRL has in its place: `text[0]["content"]`.

    Attributes:
        parsed: the messages with their tool calls apart, if `messages` have the calls as text or lack them.
        call_parsing: "parsed" if a tool parser has read the response, "malformed" if it has failed, or else None.
    """

    messages: Sequence[Mapping] = ()
    parsed: Sequence[Mapping] = ()
    call_parsing: str | None = None

    def __new__(cls, text: str, messages: Sequence[Mapping] = ()):
        self = super().__new__(cls, text)
        self.messages = messages
        return self

    def __getitem__(self, index) -> str:
        if isinstance(index, int) and -len(self.messages) <= index < len(self.messages):
            place = range(len(self))[index : index + 1 or None]  # empty behind the text's end
            return _Message("".join(super(ChatText, self).__getitem__(at) for at in place), self.messages[index])
        return super().__getitem__(index)


class _Message(str):
    """A character, and the message of the same index."""

    message: Mapping

    def __new__(cls, character: str, message: Mapping):
        self = super().__new__(cls, character)
        self.message = message
        return self

    def __getitem__(self, key):
        return self.message[key] if isinstance(key, str) else super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        return key in self.message or (isinstance(key, str) and super().__contains__(key))

    def get(self, key: str, default=None):
        return self.message.get(key, default)


def completion(text: str) -> ChatText:
    return text if isinstance(text, ChatText) else ChatText(text, [{"role": "assistant", "content": text}])


def prompt(text: str, record: Mapping) -> str:
    """`record`: the prompt's line, which may have the chat that `text` is made of."""
    messages = record.get("messages")
    return ChatText(text, messages) if isinstance(messages, list) and not isinstance(text, ChatText) else text


def as_messages(text: str, record: Mapping) -> list[dict] | str:
    """A prompt or completion exactly as TRL passes it: a list of messages if the prompt is a chat, else a string."""
    if not isinstance(text, ChatText) or "messages" not in record:
        return str(text)
    return list(map(dict, text.messages))


class Step(int):
    """The number of steps that a run has done, with what else `trainer_state` says of its progress."""

    max_steps: int
    epoch: float

    def __new__(cls, step: int, max_steps: int = 1, epoch: float = 0.0) -> "Step":
        self = super().__new__(cls, step)
        self.max_steps, self.epoch = max_steps, epoch
        return self


class TrainerState(list):
    """`trainer_state`, as far as it is known here. A file of responses knows only `global_step`.

    Like `Log`, it is also a column with an entry for each response, since a function may treat all of its `**kwargs`
    as columns.
    """

    def __init__(self, steps: Sequence[int]):
        super().__init__(map(int, steps))
        latest = max(steps)
        self.global_step = int(latest)
        if isinstance(latest, Step):
            self.max_steps, self.epoch = latest.max_steps, latest.epoch


class Log(list):
    """`log_metric` or `log_extra`: calls `function`, and is a column of None."""

    def __init__(self, function: Callable[..., None], num_rows: int):
        super().__init__([None] * num_rows)
        self._function = function

    def __call__(self, *args: object, **kwargs: object) -> None:
        self._function(*args, **kwargs)


class CallLog:
    """Collects what one call of a function hands to `log_metric` and `log_extra`."""

    def __init__(self):
        self._metrics, self._columns = defaultdict(list), {}

    def log_metric(self, name: str, value: float) -> None:
        self._metrics[name].append(float(value))

    def log_extra(self, column: str, values: Sequence) -> None:
        self._columns[column] = list(values)

    def beside(self, values):
        """The function's values, each with what was logged of its response, in verl's form."""
        values = values.tolist() if getattr(values, "ndim", None) == 1 else values
        if not (self._metrics or self._columns) or not isinstance(values, (list, tuple)):
            return values
        rows = [value if isinstance(value, dict) and "score" in value else {"score": value} for value in values]
        means = {name: fmean(logged) for name, logged in self._metrics.items()}
        columns = {name: column for name, column in self._columns.items() if len(column) == len(rows)}
        return [
            {**means, **{name: column[row] for name, column in columns.items()}, **value}
            for row, value in enumerate(rows)
        ]

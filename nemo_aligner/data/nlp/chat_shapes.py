"""Selects the rows of a file that are tried with the chat template before a model loads."""

from nemo_aligner.data.nlp.prompt_forms import opening_token

_NUM_FIRST = 1000  # rows that are all tried


class ChatShapes:
    """Collects the rows to test the chat template on, so that every chat structure in a file is covered.

    Rendering every row would delay the start, and templates reject a chat for its structure, rarely for its text.

    Attributes:
        rows: the row numbers of the first thousand chats, and after these of the first chat with each new structure.
    """

    def __init__(self) -> None:
        self.rows: list[int] = []
        self._seen: set[tuple] = set()

    def add(self, row: int, record: dict, has_reasoning: bool = False) -> None:
        """Add the row number `row` to `self.rows`, the rows to test the chat template on, if the row needs a test.

        A chat needs one if it is among the first thousand chats, or if its structure (roles, tool calls, template
        variables) is new. `record` comes from `with_prompt`. `has_reasoning` says whether the row's answer has
        reasoning.
        """
        if "messages" not in record:
            token = (opening_token(record.get("text", "")),)
            if any(token) and token not in self._seen:  # it may be that of another model's template
                self._seen.add(token)
                self.rows.append(row)
            return
        messages = tuple(
            (each["role"], bool(each["content"]), len(each.get("tool_calls") or ())) for each in record["messages"]
        )
        shape = messages, bool(record.get("tools")), str(record.get("chat_template_kwargs")), has_reasoning
        if shape not in self._seen or len(self.rows) < _NUM_FIRST:
            self._seen.add(shape)
            self.rows.append(row)

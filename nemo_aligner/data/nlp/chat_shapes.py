"""Selects the rows of a file that are tried with the chat template before a model loads."""

_NUM_FIRST = 1000  # rows that are all tried


class ChatShapes:
    """Rendering every row would delay the start, and templates refuse a chat for its structure, rarely for its text.

    Attributes:
        rows: the first thousand chats, and after these the first of each new structure.
    """

    def __init__(self) -> None:
        self.rows: list[int] = []
        self._seen: set[tuple] = set()

    def add(self, row: int, record: dict, has_reasoning: bool = False) -> None:
        """Consider a record from `with_prompt`, whose answer may have reasoning."""
        if "messages" not in record:
            return
        messages = tuple(
            (each["role"], bool(each["content"]), len(each.get("tool_calls") or ())) for each in record["messages"]
        )
        shape = messages, bool(record.get("tools")), str(record.get("chat_template_kwargs")), has_reasoning
        if shape not in self._seen or len(self.rows) < _NUM_FIRST:
            self._seen.add(shape)
            self.rows.append(row)

"""Recognizes a tool call in a notation that no parser reads, so that it is not taken for a reply."""

import re
from collections.abc import Collection

_MARKER = re.compile(
    r"<function=|</tool_call>|</?(?:function_calls?|tool_calls|tool_use|tool_code)>|<invoke name=|```tool_(?:code|call)"
    r"|<\uff5ctool\u2581call|<\|(?:python_tag|tool_calls?_(?:section_)?begin)\|>|^Action Input:",
    re.MULTILINE,
)
_CALL_LIST = re.compile(r"\[[^\[\]()\n]+\((?:\w+\s*=.*)?\)\]", re.DOTALL)  # ToolACE's names can contain spaces
_NAME_KEY = r"""["'](?:name|tool|tool_name|function|function_name|action)["']\s*:\s*"""


def looks_like_call(text: str, names: Collection[str]) -> bool:
    """Return whether a message without reasoning seems to call a tool. `names` are those of the known tools, if any."""
    if _MARKER.search(text) or _CALL_LIST.fullmatch(text.strip()):
        return True
    name = "|".join(map(re.escape, names))
    notations = rf"""(?<!\w)(?:{name})\(\s*(?:\w+\s*=|\{{)|{_NAME_KEY}["'](?:{name})["']"""
    return bool(names) and re.search(notations, text) is not None

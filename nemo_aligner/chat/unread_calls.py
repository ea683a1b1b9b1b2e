"""Recognizes a tool call in a notation that no parser reads, so that it is not taken for a reply."""

import re
from collections.abc import Collection

_ANALYSIS = re.compile(r"<\|channel\|>analysis<\|message\|>.*?<\|end\|>", re.DOTALL)  # gpt-oss's reasoning
_MARKER = re.compile(
    r"<function=\w|<invoke name=|\bto=functions\.\w|```tool_(?:code|call)|\u273fFUNCTION\u273f"
    r"|<(?:function_calls?|tool_calls|tool_use|tool_code)>[\s\[]*(?:\{|<\w|[\w.]+\()"
    r"|<\uff5ctool\u2581call|<\|(?:python_tag|tool_calls?_(?:section_)?begin)\|>"
)
# ToolACE lists its tools in the system message, and their names can contain spaces.
_CALL_LIST = re.compile(r"\[(?!.* for \w+ in )[\w /-]+\((?:\w+\s*=.*)?\)\]", re.DOTALL)
_NAME_KEY = r"""["'](?:name|tool|tool_name|function|function_name|recipient_name|action)["']\s*:\s*"""
_ARGUMENTS_KEY = re.compile(r"""["'](?:arguments|parameters|args|input|action_input)["']\s*:""")


def looks_like_call(text: str, names: Collection[str]) -> bool:
    """Return whether a message without reasoning seems to call a tool. `names` are those of the known tools, if any."""
    text = _ANALYSIS.sub("", text).strip()
    if _MARKER.search(text) or _CALL_LIST.fullmatch(text):
        return True
    if not names:
        return False
    name = f"(?:{'|'.join(map(re.escape, names))})"
    in_python = rf"""(?<![\w.])(?<!def ){name}\(\s*(?:["'{{]|\w+\s*=\s*["'\d\[{{])"""
    in_react = rf"(?m:^\W*Action:\W*{name}\b)"
    in_json = rf"""{_NAME_KEY}["'](?:functions\.)?{name}["']"""
    is_object = _ARGUMENTS_KEY.search(text) and '"description"' not in text  # a tool's schema has parameters too
    return bool(re.search(f"{in_python}|{in_react}", text) or (is_object and re.search(in_json, text)))

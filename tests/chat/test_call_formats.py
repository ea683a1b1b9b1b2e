"""Tool calls as each model family writes them."""

import json
import random

import pytest

from nemo_aligner.chat.call_formats import FORMATS, GRANITE, HERMES, LLAMA, MISTRAL, OLMO, PHI, QWEN_XML
from nemo_aligner.chat.messages import Call

ADD = Call("add", {"a": 1, "b": "x"})
JSON = '{"name": "add", "arguments": {"a": 1, "b": "x"}}'
TAGGED = f"<tool_call>{JSON}</tool_call>"
PARAMETERS = {"add": {"a": {"type": "integer"}, "b": {"type": "string"}}}


def xml(**arguments):
    parameters = "".join(f"<parameter={name}>\n{value}\n</parameter>\n" for name, value in arguments.items())
    return f"<tool_call>\n<function=add>\n{parameters}</function>\n</tool_call>"


def with_b(value):
    return [Call("add", {"b": value})]


@pytest.mark.parametrize(
    ("call_format", "text", "content", "calls"),
    [
        (HERMES, f"Let me see.\n<tool_call>\n{JSON}\n</tool_call>", "Let me see.", [ADD]),
        (HERMES, f"One.{TAGGED}\n{TAGGED} Two.", "One.\nTwo.", [ADD, ADD]),
        (HERMES, f"<tool_call>{JSON}", "", [ADD]),
        (HERMES, "It is 3.", "It is 3.", []),
        (HERMES, '<tool_call>{"name": "f", "arguments": "{\\"a\\": 1}"}</tool_call>', "", [Call("f", {"a": 1})]),
        (HERMES, '<tool_call>{"name": "f"}</tool_call>', "", [Call("f")]),
        (HERMES, "<tool_call>\n{'arguments': {'b': True}, 'name': 'add'}\n</tool_call>", "", with_b(True)),
        (HERMES, TAGGED.replace('"a": 1, "b": "x"', '"b": "</tool_call><tool_call>"'), "",
         with_b("</tool_call><tool_call>")),
        (HERMES, TAGGED.replace('"a": 1, "b": "x"', '"b": "two\nlines"'), "", with_b("two\nlines")),
        (QWEN_XML, f"Wait.\n\n{xml(a=1, b='x')}\n{xml()}", "Wait.", [ADD, Call("add")]),
        (QWEN_XML, xml(b="007", c=[True], d="True", e="so"), "",
         [Call("add", {"b": "007", "c": [True], "d": True, "e": "so"})]),
        (QWEN_XML, xml(b="  x </parameter> </tool_call>\n"), "", with_b("  x </parameter> </tool_call>\n")),
        (MISTRAL, f'[TOOL_CALLS][{JSON[:-1]}, "id": "abcdefghi"}}]', "", [Call("add", ADD.arguments, "abcdefghi")]),
        (MISTRAL, '[TOOL_CALLS]add[ARGS]{"a": 1, "b": "x"}[TOOL_CALLS]f[ARGS]{} Done.', "Done.", [ADD, Call("f")]),
        (MISTRAL, '[TOOL_CALLS]add[CALL_ID]abcdefghi[ARGS]{"a": 1}', "", [Call("add", {"a": 1}, "abcdefghi")]),
        (PHI, f"<|tool_call|>[{JSON}, {JSON}]<|/tool_call|>", "", [ADD, ADD]),
        (GRANITE, f"Wait.<|tool_call|>[{JSON}] [1] is next.", "Wait.\n[1] is next.", [ADD]),
        (OLMO, "<function_calls>\nadd(a=1, b='x')\nf(c=[1, null], d=true)\n</function_calls>", "",
         [ADD, Call("f", {"c": [1, None], "d": True})]),
        (OLMO, '<function_calls>add(b="</function_calls>")</function_calls>', "", with_b("</function_calls>")),
        (LLAMA, '{"type": "function", "name": "add", "parameters": {"a": 1, "b": "x"}}', "", [ADD]),
        (LLAMA, f"<|python_tag|>{JSON}; {JSON}", "", [ADD, ADD]),
        (LLAMA, f"Let me see. {JSON} Then.", "Let me see.\nThen.", [ADD]),
        (LLAMA, 'Send {"name": "x", "parameters": {}}.', 'Send {"name": "x", "parameters": {}}.', []),
        (LLAMA, '{"name": "Alice", "age": 3}', '{"name": "Alice", "age": 3}', []),
    ],
)  # fmt: skip
def test_calls_are_parsed(call_format, text, content, calls):
    assert call_format.parse(text, PARAMETERS) == (content, calls)


@pytest.mark.parametrize(
    ("call_format", "text", "problem"),
    [
        (HERMES, '<tool_call>{"name": "add", "arguments": {', "not valid JSON"),
        (HERMES, f"<tool_call>{JSON} and", "</tool_call> is missing"),
        (HERMES, "<tool_call>{name: add}</tool_call>", "not valid JSON"),
        (HERMES, "<tool_call></tool_call>", "it is empty"),
        (HERMES, '<tool_call>{"tool": "add"}</tool_call>', 'it is not {"name"'),
        (HERMES, '<tool_call>{"name": "add", "a": 1}</tool_call>', 'its arguments are not under "arguments"'),
        (HERMES, '<tool_call>{"name": "add", "arguments": [1]}</tool_call>', "its arguments have no names"),
        (HERMES, '<tool_call>{"name": "add", "arguments": "1 + "}</tool_call>', "its arguments are not valid JSON"),
        (HERMES, '<tool_call>{"name": "\\ud800"}</tool_call>', "not JSON values"),
        (HERMES, TAGGED.replace('"x"', "[" * 500 + "]" * 500), "nested too deeply"),
        (HERMES, "<tool_call>" + "[" * 1_000_000, "nested too deeply"),
        (QWEN_XML, TAGGED, "does not begin with <function"),
        (QWEN_XML, "<tool_call><function=add><parameter=a>1</function></tool_call>", "is missing"),
        (MISTRAL, "[TOOL_CALLS]add[ARGS]{'a': 1}", "not valid JSON"),
        (OLMO, "<function_calls>add(1)</function_calls>", "it is not name"),
        (OLMO, "<function_calls>add(a=b)</function_calls>", "b is not a literal"),
        (OLMO, "<function_calls>add(a=b'x')</function_calls>", "not JSON values"),
        (OLMO, "<function_calls>add(a={{'a': 1}})</function_calls>", "not a literal"),
        (OLMO, f"<function_calls>add(a={'-' * 9000}1)</function_calls>", "nested too deeply"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else None,
)
def test_malformed_calls_are_explained(call_format, text, problem):
    with pytest.raises(ValueError, match=problem):
        call_format.parse(text)


def test_any_text_gives_json_calls_or_a_value_error():
    pieces = [
        "<tool_call>", "</tool_call>", "[TOOL_CALLS]", "<|tool_call|>", "<function_calls>", "<function=add>",
        "</function>", "<parameter=a>", "</parameter>", JSON, "add(a=", "{1}", "1j", "\0", *"{}[]()'\",:\n\\ a1",
    ]  # fmt: skip
    rng, num_calls = random.Random(0), 0
    for _ in range(3000):
        text = "".join(rng.choices(pieces, k=rng.randint(1, 8)))
        for call_format in FORMATS:
            try:
                calls = call_format.parse(text, PARAMETERS)[1]
            except ValueError:
                continue
            num_calls += len(calls)
            assert all(json.loads(json.dumps(call.arguments)) == call.arguments for call in calls)
    assert num_calls > 100

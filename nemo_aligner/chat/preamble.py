"""The Jinja preamble with which an export's chat template adds a `SharedPrompt` to a client's messages.

The preamble changes `messages` and the variables, and the model's own template follows it unchanged. Its first
statement holds all of the user's texts, so that `split_preamble` can read them back.
"""

import re
from dataclasses import asdict
from decimal import Decimal
from typing import Any

from nemo_aligner.chat.response_format import instruction_for
from nemo_aligner.chat.shared_prompt import PINNED, SWITCH, SharedPrompt
from nemo_aligner.errors import ConfigError, one_line

PREAMBLE_MARK = f"{{#- megatron-rs: the prompt of training. {SWITCH}=true turns it off. -#}}"
_BEGIN = f"{PREAMBLE_MARK}\n"
_END = "{#- megatron-rs: the model's own template follows. #}\n"  # trim_blocks removes the line break
_ESCAPES = str.maketrans({"\\": "\\\\", "'": "\\'", "\n": "\\n", "\r": "\\r"})  # llama.cpp knows no \u
# Servers choose their parsers by searching a template's source for tags, so no literal may hold a whole tag.
_WITHIN_TAGS = re.compile(r"(?<=[<\[{\"])(?=.)", re.DOTALL)

# vLLM reads a loop over a message's content, and the quoted name of the role developer, as features of a template.
_STATEMENTS = """
set rs = namespace(system=rs_prompt.system, turns=[], has_examples=true)
for rs_message in messages
  set rs_text = rs_message['content']
  if rs_text and rs_text is not string and not (rs_text | map(attribute='type') | reject('equalto', 'text') | list)
    set rs_text = rs_text | map(attribute='text') | join('')
  endif
  if loop.first and rs_message['role'] in ['system', 'develop' ~ 'er'] and rs_text is string
    set rs.system = rs_text if rs_text else rs.system
  elif rs_text is string and rs_message['content'] is not string and rs_message['role'] == 'user'
    set rs.turns = rs.turns + [{'role': 'user', 'content': rs_text}]
  elif rs_text is string and rs_message['content'] is not string and rs_message | length == 2
    set rs.turns = rs.turns + [{'role': rs_message['role'], 'content': rs_text}]
  else
    set rs.turns = rs.turns + [rs_message]
  endif
endfor
set rs_merged = rs.system + '\\n\\n' if rs_prompt.merges_system and rs.system else ''
if rs_merged and rs.turns and rs.turns[0]['content'] is string and rs.turns[0]['content'].startswith(rs_merged)
  set rs.turns = [{'role': 'user', 'content': rs.turns[0]['content'][rs_merged | length:]}] + rs.turns[1:]
endif
for rs_example in rs_prompt.examples
  if rs.turns | length <= loop.length or rs.turns[loop.index0]['content'] != rs_example['content']
    set rs.has_examples = false
  endif
endfor
if rs.has_examples
  set rs.turns = rs.turns[rs_prompt.examples | length:]
endif
if rs.turns and rs.turns[0]['role'] == 'user' and rs.turns[0]['content'] is string
  set rs_text = rs.turns[0]['content']
  if not (rs_text.startswith(rs_prompt.before) and rs_text.endswith(rs_prompt.after))
    set rs.turns = [{'role': 'user', 'content': rs_prompt.before + rs_text + rs_prompt.after}] + rs.turns[1:]
  endif
endif
set rs.turns = rs_prompt.examples + rs.turns
if rs_instruction and not (rs.system and rs_instruction in rs.system)
  set rs.system = (rs.system + '\\n\\n' if rs.system else '') + rs_instruction
endif
if rs.system is none
  set messages = rs.turns
elif rs_prompt.merges_system and rs.turns and rs.turns[0]['role'] == 'user' and rs.turns[0]['content'] is string
  set messages = [{'role': 'user', 'content': rs.system + '\\n\\n' + rs.turns[0]['content']}] + rs.turns[1:]
else
  set messages = [{'role': 'system', 'content': rs.system}] + rs.turns
endif
"""


def with_preamble(template: str, prompt: SharedPrompt) -> str:
    """Return a chat template that adds the prompt as `SharedPrompt.added_to` does, and then runs `template`."""
    values = {key: value for key, value in asdict(prompt).items() if key not in ("obstacles", "remarks")}
    statements = [
        f"set rs_prompt = {_literal(values)}",
        f"if not ({SWITCH} is defined and {SWITCH})",
        f"set rs_instruction = {_literal(instruction_for(prompt.schema) if prompt.schema else '')}",
        *_STATEMENTS.strip().splitlines(),
    ]
    if "tools" in template:  # transformers passes None; OLMo 3's template fails in llama.cpp, which passes nothing
        statements += ["if tools is not defined", "  set tools = none", "endif"]
    for name in dict.fromkeys([*prompt.variables, *(name for name in PINNED if name in template)]):
        setting = f"set {name} = {f'rs_prompt.variables[{name!r}]' if name in prompt.variables else 'rs_undefined'}"
        statements += [setting] if name in PINNED else [f"if {name} is not defined", f"  {setting}", "endif"]
    lines = [f"{{%- {statement} -%}}\n" for statement in statements]
    lines += ["{{- rs_prompt.begin_token -}}\n"] if prompt.begin_token else []
    return "".join([_BEGIN, *lines, "{%- endif -%}\n", _END, template])


def split_preamble(template: Any) -> tuple[Any, SharedPrompt | None]:
    """Return a tokenizer's `chat_template` without its preamble, and the prompt that it adds; None if it has none.

    The template may be a text, a mapping of named templates, or None.

    Raises:
        ConfigError: if the preamble has been edited so that it cannot be read.
    """
    if isinstance(template, dict):
        named = {name: split_preamble(source) for name, source in template.items()}
        prompts = (prompt for _, prompt in named.values() if prompt is not None)
        return {name: source for name, (source, _) in named.items()}, next(prompts, None)
    if not isinstance(template, str) or PREAMBLE_MARK not in template:
        return template, None
    from jinja2.sandbox import ImmutableSandboxedEnvironment

    preamble, end, plain = template.replace("\r\n", "\n").partition(_END)
    try:
        if not end or not preamble.lstrip().startswith(_BEGIN):
            raise ValueError("its first or last line has changed")
        module = ImmutableSandboxedEnvironment().from_string(preamble).make_module({SWITCH: True})
        return plain, SharedPrompt(**vars(module)["rs_prompt"])
    except Exception as error:  # a template is a program, and can raise anything
        raise ConfigError(
            f"the part of the chat template that --with-prompt wrote cannot be read ({one_line(str(error), 100)}); "
            "remove it, or export the model again"
        ) from None


def _literal(value: object) -> str:
    """Return a JSON value as an expression that Jinja2 and llama.cpp read alike."""
    if isinstance(value, str):
        pieces = [_quoted(piece) for piece in _WITHIN_TAGS.split(value)]
        return pieces[0] if len(pieces) == 1 else f"([{', '.join(pieces)}] | join(''))"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_quoted(key)}: {_literal(inner)}" for key, inner in value.items()) + " }"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_literal, value))}]"
    return f"{Decimal(repr(value)):f}" if isinstance(value, float) else str(value).lower()  # llama.cpp has no exponents


def _quoted(text: str) -> str:
    return f"'{text.translate(_ESCAPES)}'"

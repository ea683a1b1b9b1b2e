"""Chat templates written for the tests. Each has the habits of one model family that matter for tools."""

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

END = "<|e|>"
SPECIAL = ["<|s|>", "[TOOL_CALLS]", "<|tool_call|>"]
TAGS = ["<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>", "<think>", "</think>"]

_TOOLS = "{% if tools %}<|s|>system\n{{ tools | tojson }}<|e|>{% endif %}"
_TAGGED = "{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}"
_XML = (
    "{% for c in m.tool_calls %}<tool_call><function={{ c.function.name }}>"
    "{% for name, value in c.function.arguments.items() %}<parameter={{ name }}>{{ '\\n' }}"
    "{{ value | tojson if value is mapping else value }}{{ '\\n' }}</parameter>{% endfor %}"
    "</function></tool_call>{% endfor %}"
)
_ONE_OBJECT = (
    "{% if m.tool_calls[1:] %}{{ raise_exception('one call') }}{% endif %}{% set f = m.tool_calls[0].function %}"
    "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}"
)
_WITH_IDS = (
    "[TOOL_CALLS][{% for c in m.tool_calls %}{% if c.id | length != 9 %}{{ raise_exception('nine') }}{% endif %}"
    "{{ dict(c.function, id=c.id) | tojson }}{{ '' if loop.last else ', ' }}{% endfor %}]"
)
_PYTHON = (
    "<function_calls>{% for c in m.tool_calls %}{{ c.function.name }}("
    "{% for name, value in c.function.arguments.items() %}{{ name }}={{ value | tojson }}, {% endfor %})"
    "{{ '\\n' }}{% endfor %}</function_calls>"
)
_THINK = "{% if loop.last %}<think>\n{{ m.reasoning_content }}\n</think>\n\n{% endif %}"


def template(calls="", tools=_TOOLS, result="{{ m.content }}", before="", prefill="", drops_content=False):
    """`before` begins an existing assistant turn, and `prefill` a new one."""
    content = "{% if not m.tool_calls %}{{ m.content }}{% endif %}" if drops_content else "{{ m.content }}"
    return (
        tools + "{% for m in messages %}<|s|>{{ m.role }}\n"
        + "{% if m.role == 'assistant' %}" + before + content + "{% if m.tool_calls %}" + calls + "{% endif %}"
        + "{% elif m.role == 'tool' %}" + result
        + "{% else %}{{ m.content }}{% if m.tools %}{{ m.tools }}{% endif %}{% endif %}<|e|>{% endfor %}"
        + "{% if add_generation_prompt %}<|s|>assistant\n" + prefill + "{% endif %}"
    )  # fmt: skip


_PLAIN = template(tools="").replace("{% if m.tools %}{{ m.tools }}{% endif %}", "")
TEMPLATES = {
    "Qwen2.5": template(_TAGGED, result="<tool_response>{{ m.content }}</tool_response>"),
    "Qwen3": template(_TAGGED, before=_THINK),
    "Qwen3.5": template(_XML, before=_THINK, prefill="<think>\n{{ '' }}"),
    "Hermes": {"default": _PLAIN, "tool_use": template(_TAGGED, drops_content=True)},
    "Mistral": template(_WITH_IDS, result="{{ m.tool_call_id }} {{ m.content }}", drops_content=True),
    "Llama": template(_ONE_OBJECT, result="{{ m.content | tojson }}", drops_content=True),
    "OLMo": template(_PYTHON),
    "Granite": template(tools=_TOOLS + "{# <|tool_call|> #}"),
    "Phi-4-mini": template(tools=""),
    "SmolLM3": template(tools="{% if xml_tools %}{{ xml_tools | tojson }}{% endif %}{# <tool_call> #}"),
    "SmolLM2": _PLAIN,
    "Gemma": "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}" + _PLAIN,
}
WITHOUT_THINKING = template(_TAGGED, before=_THINK, prefill="<think>\n\n</think>\n\n{{ '' }}")
HARMONY = (
    "{% if tools %}<|start|>developer<|message|>{{ tools | tojson }}<|end|>{% endif %}{% for m in messages %}"
    "<|start|>{{ m.role }}{% if m.tool_calls %} to=functions.{{ m.tool_calls[0].function.name }}<|channel|>commentary"
    "<|message|>{{ m.tool_calls[0].function.arguments | tojson }}<|call|>{% else %}"
    "{{ '<|channel|>final' if m.role == 'assistant' }}<|message|>{{ m.content }}"
    "{{ '<|return|>' if loop.last and not add_generation_prompt else '<|end|>' }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant{% endif %}"
)
_OF_HARMONY = ["<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|call|>", "<|return|>"]


class ByteTokenizer:
    """A byte-level tokenizer with the interface of NeMo's wrapper."""

    def __init__(self, chat_template, ends=(END,), special=SPECIAL):
        alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
        backend = Tokenizer(models.BPE({letter: index for index, letter in enumerate(alphabet)}, []))
        backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
        self.tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|eos|>")
        self.tokenizer.add_special_tokens({"extra_special_tokens": [END, *special, *_OF_HARMONY]})
        self.tokenizer.add_tokens(TAGS)
        self.tokenizer.chat_template = chat_template
        self.eos_id, self.end_ids = self.tokenizer.eos_token_id, self.tokenizer.convert_tokens_to_ids(list(ends))
        self.vocab_size = len(self.tokenizer)

    def text_to_ids(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False)

    def ids_to_text(self, ids):
        return self.tokenizer.decode(ids, skip_special_tokens=True)

    def ids_to_tokens(self, ids):
        return self.tokenizer.convert_ids_to_tokens(ids)

    def decode(self, ids):
        return self.tokenizer.decode(ids)

"""Writes the Modelfile that gives Ollama an export's chat template, with the prompt that `--with-prompt` adds.

Ollama 0.24 runs no Jinja. Its Go template is therefore built from the texts that our renderer writes around marker
strings in place of the client's messages.

The template renders one system message and alternating turns. It differs from the chat template in these ways:

- It has no tools, and its template variables are fixed at the values of training. With `--plain-prompt`, it keeps only
  `enable_thinking`. A date in the prompt is the date of the export.
- It treats an empty system message as none, so the model's default one applies. A system message after the first turn
  becomes a user's turn, and Ollama merges consecutive messages of one role.
- It closes a final assistant's message and opens a new turn, and keeps the reasoning of earlier answers.
- Where the chat template trims a message, it trims only ASCII white space.
- With `context`, `/api/generate` repeats the prompt.
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from nemo_aligner.common.log import log, note
from nemo_aligner.convert.carried import STRINGS_OF_RUN
from nemo_aligner.convert.original_files import CONFIG, GENERATION_CONFIG, json_object
from nemo_aligner.convert.output_folder import MODELFILE, SPARE_MODELFILE
from nemo_aligner.data.chat.response_format import instruction_for
from nemo_aligner.data.chat.shared_prompt import SharedPrompt
from nemo_aligner.data.chat.template import QUESTION, has_chat_template, template_of
from nemo_aligner.data.nlp.prompt_tokens import begin_token_before, prompt_ids
from nemo_aligner.errors import ConfigError

_HEADER = "# Convert this folder to model.gguf with llama.cpp, and then run: ollama create NAME -f Modelfile"
_CHECKSUM = "# Written by megatron-rs, which never replaces this file once it is edited. Checksum: "
_SYSTEM, _TEXT = "system7315", "text7315"
_AWKWARD = 'A "b" \\ <c> & d\n\ne\t\u00e9'  # changed by a template that escapes or rewrites a message
_OWN_RENDERER = ("gemma4", "nemotron_h")  # for these model types, Ollama ignores a Modelfile's template
_OPTIONS = {"temperature": "temperature", "top_k": "top_k", "top_p": "top_p", "repetition_penalty": "repeat_penalty"}
# In tokens. Ollama silently cuts a prompt to its context, whose default can be this small; a long prompt extends it.
_CONTEXT, _LONG_PROMPT = 4096, 512
_GREEDY = {"temperature": 0, "top_k": 0, "top_p": 1, "repetition_penalty": 1}
_ALTERNATING = ("user", "assistant")
_TRIMMED = 'template "trimmed"'
# Go's templates have no arithmetic: `len (slice $s N)` is the length of $s less N.
_TRIM = r"""{{- define "trimmed" }}
  {{- if . }}
    {{- $last := len (slice . 1) }}
    {{- if eq (slice . 0 1) " " "\n" "\r" "\t" }}{{ template "trimmed" (slice . 1) }}
    {{- else if eq (slice . $last) " " "\n" "\r" "\t" }}{{ template "trimmed" (slice . 0 $last) }}
    {{- else }}{{ . }}{{ end }}
  {{- end }}
{{- end }}"""


def write_modelfile(folder: Path, prompt: SharedPrompt, tokenizer: Any, sampling: Mapping[str, Any]) -> None:
    """Write an export's Ollama `Modelfile`, or `Modelfile.generated` if the user's own file has the first name.

    If Ollama cannot reproduce the chat template, log a warning and write nothing.

    Args:
        prompt: what the template adds to a client's chat.
        tokenizer: the export's, in NeMo's wrapper and with the plain template.
        sampling: from `suggested_sampling`, by their names in transformers. Without any, the temperature is 0.
    """
    try:
        template_lines = _template_lines(json_object((folder / CONFIG).read_bytes())["model_type"], prompt, tokenizer)
    except ConfigError as error:
        log.warning(f"the export has no Modelfile: {error}; for Ollama, write one, or send it rendered prompts")
        return
    file = folder / GENERATION_CONFIG  # --original may have none
    strings = json_object(file.read_bytes()).get(STRINGS_OF_RUN, []) if file.is_file() else []
    ends = template_of(tokenizer).ends if has_chat_template(tokenizer) else ()
    # Ollama's /v1 replaces the temperature by 1 unless the request has one, but keeps top_k.
    values = {**_GREEDY, **sampling, **({"top_k": 1} if sampling.get("do_sample") is False else {})}
    lines = [
        _HEADER,
        "FROM ./model.gguf",
        *template_lines,
        *(f"PARAMETER {option} {values[key]}" for key, option in _OPTIONS.items()),
        *(f'PARAMETER stop """{text}"""' for text in [*ends, *strings] if '"""' not in text),
    ]
    if name := next((name for name in (MODELFILE, SPARE_MODELFILE) if not (folder / name).exists()), None):
        (folder / name).write_bytes(_with_checksum("\n".join([*lines, ""]).encode()))


def is_our_modelfile(file: Path) -> bool:
    """Return whether a file is an Ollama Modelfile that megatron-rs wrote and nobody has edited, by its checksum."""
    content = file.read_bytes() if file.is_file() else b""
    return content == _with_checksum(content.partition(b"\n")[2])


def is_modelfile_of_0_11(file: Path) -> bool:
    """Return whether a file begins as the Modelfiles of version 0.11.0 did, which have no checksum."""
    return file.is_file() and file.read_bytes().startswith(_HEADER.encode())


def mention_modelfile(folder: Path) -> None:
    """Warn if an export has kept a Modelfile that the user wrote or edited, which may not fit the new model."""
    if (folder / MODELFILE).exists() and not is_our_modelfile(folder / MODELFILE):
        has_ours = is_our_modelfile(folder / SPARE_MODELFILE)
        ours = f"for this export's template and settings, see {SPARE_MODELFILE}" if has_ours else "no other is written"
        log.warning(f"your {MODELFILE} is unchanged; {ours}")
    elif (folder / SPARE_MODELFILE).exists():
        note(f"{SPARE_MODELFILE} is from an earlier export; this export's file is {MODELFILE}")


def _with_checksum(content: bytes) -> bytes:
    return f"{_CHECKSUM}{hashlib.sha256(content).hexdigest()[:12]}\n".encode() + content


def _template_lines(model_type: str, prompt: SharedPrompt, tokenizer: Any) -> list[str]:
    """Return a Modelfile's TEMPLATE line, and a `num_ctx` line if the prompt is long.

    The list is empty for a model family that Ollama renders itself. Raises ConfigError if Ollama cannot reproduce the
    chat template with this prompt.
    """
    if not has_chat_template(tokenizer):
        return ['TEMPLATE """{{ .Prompt }}"""']
    if model_type.startswith(_OWN_RENDERER):
        if replace(prompt, variables={}).parts():
            raise ConfigError("Ollama ignores the template of a Modelfile for this model family")
        if names := ", ".join(prompt.variables):
            log.warning(f"Ollama renders this model family itself, so the Modelfile cannot set {names} as in training")
        return []
    template = go_template(prompt, tokenizer)
    chat, variables = prompt.added_to([QUESTION], {})
    num_tokens = len(prompt_ids(template_of(tokenizer).render(chat, options=variables), tokenizer))
    context = [f"PARAMETER num_ctx {num_tokens + _CONTEXT}"] * (num_tokens > _LONG_PROMPT)
    return [f'TEMPLATE """{template}"""', *context]


def go_template(prompt: SharedPrompt, tokenizer: Any) -> str:
    """Return the Go template with which Ollama adds `prompt` to a client's chat and renders it as in training.

    If the chat template refuses a chat that opens with the assistant's greeting, the Go template drops the greeting.

    Raises:
        ConfigError: if the chat template does more with a message than to trim it.
    """
    frames = _Frames(prompt, tokenizer)
    alone, (first, answer, question, last_answer, last, end) = frames.around(1), frames.around(5)
    if frames.around(7)[1:] != [answer, question, answer, question, last_answer, last, end]:
        raise ConfigError("the chat template writes each turn differently")
    is_alone, is_answer, is_last = "eq (len $turns) 1", 'eq .Role "assistant"', "eq (len (slice $turns $index)) 1"
    opening, before_question = _either(is_alone, alone[0], first), _either(is_last, last, question)
    try:
        short, long = frames.around(2, is_greeted=True), frames.around(4, is_greeted=True)
    except ConfigError:
        on_greeting = "{{ $turns = slice $turns 1 }}"
    else:
        on_greeting = "{{ $first = 1 }}"
        opening = _either("$first", _either("eq (len $turns) 2", short[0], long[0]), opening)
        before_question = _either("eq $index 1", _either(is_last, short[1], long[1]), before_question)
    lines = [
        *_client_chat(prompt),
        '{{- $first := 0 }}{{ if and $turns (eq (index $turns 0).Role "assistant") }}' + on_greeting + "{{ end }}",
        "{{- range $index, $message := $turns }}",
        "  {{- $text := .Content }}",
        *_wording(prompt),
        "  {{- if eq $index 0 }}" + opening,
        "  {{- else }}" + _either(is_answer, answer, before_question),
        "  {{- end }}" + _either(is_answer, frames.text("assistant"), frames.text("user")),
        "{{- end }}" + _either(is_alone, alone[1], end),
    ]
    body = "\n".join(lines)
    return f"{_TRIM}\n{body}" if _TRIMMED in body else body


def _either(condition: str, first: str, second: str) -> str:
    """Return the Go action that runs `first` if the condition holds, and otherwise `second`."""
    return first if first == second else "{{ if " + condition + " }}" + first + "{{ else }}" + second + "{{ end }}"


def _client_chat(prompt: SharedPrompt) -> list[str]:
    """Return Go template statements that split a client's messages into the variables `$system` and `$turns`.

    If `prompt` has a JSON schema, the statements append the instruction to follow it to a system message that lacks it.
    They also remove the system message and the few-shot examples of training if the client has sent them, because the
    template writes both itself.
    """
    lines = [
        '{{- $system := "" }}{{ $turns := .Messages }}',
        '{{- if and $turns (eq (index $turns 0).Role "system" "developer") }}',
        "  {{- $system = (index $turns 0).Content }}{{ $turns = slice $turns 1 }}",
        "{{- end }}",
    ]
    if prompt.schema:
        instruction = instruction_for(prompt.schema)
        # Go's templates cannot search a text, so every position is compared.
        lines += [
            "{{- $lacks := true }}{{ range $at := len $system }}{{ $rest := slice $system $at }}",
            f"  {{{{- if {_has_ends('$rest', instruction, '')} }}}}{{{{ $lacks = false }}}}{{{{ end }}}}",
            "{{- end }}",
            "{{- if and $system $lacks }}{{ $system = print $system " + _go(f"\n\n{instruction}") + " }}{{ end }}",
        ]
    if prompt.system:
        lines += [f'{{{{- if eq $system {_go(prompt.system)} }}}}{{{{ $system = "" }}}}{{{{ end }}}}']
    if count := len(prompt.examples):
        tests = (f"(eq (index $turns {n}).Content {_go(each['content'])})" for n, each in enumerate(prompt.examples))
        has_them = f"and (gt (len $turns) {count}) {' '.join(tests)}"
        lines += [f"{{{{- if {has_them} }}}}{{{{ $turns = slice $turns {count} }}}}{{{{ end }}}}"]
    return lines


def _wording(prompt: SharedPrompt) -> list[str]:
    """Return the Go statement that puts `prompt.before` and `prompt.after` around the first user message.

    The statement skips a message that has both texts already. The list is empty if the prompt has neither text.
    """
    if not (prompt.before or prompt.after):
        return []
    has_it, worded = _has_ends("$text", prompt.before, prompt.after), f"{_go(prompt.before)} $text {_go(prompt.after)}"
    return [f"  {{{{- if and (eq $index $first) (not ({has_it})) }}}}{{{{ $text = print {worded} }}}}{{{{ end }}}}"]


def _has_ends(variable: str, start: str, end: str) -> str:
    """Return the Go expression for whether a variable's text begins with `start` and ends with `end`."""
    num_first, num_last = len(start.encode()), len(end.encode())
    return (
        f"and (ge (len {variable}) {max(num_first, num_last)}) (eq (slice {variable} 0 {num_first}) {_go(start)}) "
        f"(eq (slice {variable} (len (slice {variable} {num_last}))) {_go(end)})"
    )


def _go(text: str) -> str:
    """Return a Go string literal in printable ASCII; the parser of Modelfiles drops some other characters."""
    escapes = {"\n": r"\n", "\\": r"\\", '"': r"\x22"}
    return '"' + re.sub(r'[^ -~]|["\\]', lambda found: escapes.get(found[0], rf"\U{ord(found[0]):08x}"), text) + '"'


class _Frames:
    """Builds the Go actions for the texts that the chat template writes around a client's messages."""

    def __init__(self, prompt: SharedPrompt, tokenizer: Any):
        self._prompt, self._template = prompt, template_of(tokenizer)
        self._begin = begin_token_before(_TEXT, tokenizer)  # Ollama adds it
        before, _, after = self._rendered(prompt.system, [_TEXT]).partition(_TEXT)
        worded = prompt.before + _AWKWARD + prompt.after
        if self._rendered(prompt.system, [worded]) not in (before + worded + after, before + worded.strip() + after):
            raise ConfigError("the chat template changes the text of a message")

    def around(self, num_turns: int, is_greeted: bool = False) -> list[str]:
        """Return the Go actions that write the chat template's text before each turn of a chat, and after the last.

        The list has `num_turns` + 1 entries. Raises ConfigError if the chat template drops or repeats messages.

        Args:
            is_greeted: the first turn is the assistant's.
        """
        texts = [_TEXT] * num_turns
        usual, own = (self._rendered(system, texts, is_greeted) for system in (self._prompt.system, _SYSTEM))
        if not usual.count(_TEXT) == own.count(_TEXT) == num_turns:
            raise ConfigError("the chat template drops or repeats messages")
        system = _printed("$system", f" {_SYSTEM} " not in self._rendered(f" {_SYSTEM} ", [_TEXT]))
        pairs = zip(usual.split(_TEXT), own.split(_TEXT), strict=True)
        return [
            _either(
                "$system", system.join(_printed(_go(x)) for x in with_own.split(_SYSTEM)), _printed(_go(with_usual))
            )
            for with_usual, with_own in pairs
        ]

    def text(self, role: str) -> str:
        """Return the Go action that writes `$text` as a message of this role, trimmed if the chat template trims it."""
        texts = [f" {_TEXT} " if each == role else "?" for each in ("user", "assistant", "user")]
        return _printed("$text", f" {_TEXT} " not in self._rendered(self._prompt.system, texts))

    def _rendered(self, system: str | None, texts: list[str], is_greeted: bool = False) -> str:
        """Render a chat of `system`, the few-shot examples, and `texts` as alternating user and assistant turns.

        With `is_greeted`, the assistant's turn comes first. A leading BOS token is removed from the returned text.
        """
        turns = [{"role": _ALTERNATING[at % 2], "content": text} for at, text in enumerate(texts, is_greeted)]
        chat = [*([] if system is None else [{"role": "system", "content": system}]), *self._prompt.examples, *turns]
        try:
            return self._template.render(chat, options=self._prompt.variables).removeprefix(self._begin)
        except ConfigError:
            raise ConfigError("the chat template refuses, drops or changes a message of plain text") from None


def _printed(expression: str, is_trimmed: bool = False) -> str:
    """Return the Go template action that writes an expression's text, without outer whitespace if `is_trimmed`."""
    return "{{ " + f"{_TRIMMED} " * is_trimmed + expression + " }}"

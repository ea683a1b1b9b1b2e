import json
import os
import re

import pytest
from omegaconf import OmegaConf

from nemo_aligner.data.files import records as records_module
from nemo_aligner.data.nlp import prompts as prompts_module
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.errors import ConfigError


@pytest.fixture
def write(tmp_path):
    def write_file(content: bytes) -> str:
        path = tmp_path / "prompts.jsonl"
        path.write_bytes(content)
        return str(path)

    return write_file


def test_a_large_file_is_checked_in_part_and_a_bad_line_is_named_when_it_is_read(write, monkeypatch):
    path = write(b'{"text": "a"}\n\n' * 9 + b'{"other": "b"}\n' + b'{"text": "c"}\n' * 10)
    monkeypatch.setattr(records_module, "CHECKED_BYTES", os.path.getsize(path))  # every second record
    prompts = PromptFile(path)
    assert len(prompts) == 20 and prompts[8]["text"] == "a" and prompts[10]["text"] == "c"
    with pytest.raises(ConfigError, match=f"^{path}, line 19: no prompt among the keys"):
        prompts[9]


def test_a_file_is_checked_once_in_a_process(write, monkeypatch):
    checked = []
    monkeypatch.setattr(prompts_module, "with_prompt", lambda record, form: checked.append(record) or {})
    path = write(b'{"text": "a"}\n{"text": "b"}\n')
    assert len(PromptFile(path)) == len(PromptFile(path)) == len(checked) == 2


# the error is in the second line of each file, unless it concerns the whole file
BROKEN = [
    (b'{"text": "a"}\n{"other": "b"}\n', "line 2: no prompt among the keys ['other']"),
    (b'{"text": "a"}\n{"text": null}\n', 'line 2: "text" is a NoneType'),
    (b'{"text": "a"}\n{"text": ["b"]}\n', 'line 2: "text" is a list'),
    (
        b'{"text": "a"}\n{"text": "b \\ud83d"}\n',
        "line 2: \"text\" holds '\\ud83d', half of a surrogate pair; write both",
    ),
    (b'\n\n{"text": 1}\n', 'line 3: "text" is a int'),
    (b'{"text": "a"}\n{"messages": []}\n', 'line 2: "messages" is []; make it a list of chat messages'),
    (b'{"text": "a"}\n{"messages": [{"user": "b"}]}\n', "is not a chat message; write {"),
    (b'{"text": "a"}\n{"prompt": [{"role": "user", "content": [{"type": "image"}]}]}\n', "has parts of type ['image']"),
    (
        b'{"text": "a"}\n{"prompt": [{"role": "user", "content": "b"}, {"role": "assistant", "content": "c"}]}\n',
        "line 2: the chat ends with the assistant's answer; remove",
    ),
]


QUESTION = {"role": "user", "content": "b?"}


@pytest.mark.parametrize(
    "line, form, record",
    [
        ({"messages": [QUESTION]}, {}, {"messages": [QUESTION]}),
        ({"prompt": [QUESTION], "answer": 1}, {}, {"answer": 1, "messages": [QUESTION]}),
        ({"question": "b?", "text": "x", "answer": 1}, {"columns": {"messages": "question"}},
         {"messages": [QUESTION], "answer": 1, "_original": {"question": "b?", "text": "x"}}),
        ({"solution": 1, "answer": "long", "prompt": "b"}, {"columns": {"answer": "solution", "text": "prompt"}},
         {"answer": 1, "solution": 1, "text": "b", "_original": {"prompt": "b"}}),
        ({"prompt": "b?", "completion": "4"}, {"columns": {"answer": "completion"}},
         {"messages": [QUESTION], "answer": "4", "prompt": "b?", "completion": "4"}),
        ({"conversations": [{"from": "human", "value": "b?"}]}, {"columns": {"messages": "conversations"}},
         {"messages": [QUESTION], "_original": {"conversations": [{"from": "human", "value": "b?"}]}}),
        ({"messages": [{"role": "user", "content": [{"type": "text", "text": part} for part in "b?"]}]}, {},
         {"messages": [QUESTION]}),
        ({"messages": "b?"}, {"system_prompt": "s"}, {"messages": [{"role": "system", "content": "s"}, QUESTION]}),
    ],
)  # fmt: skip
def test_chats_and_other_names(write, line, form, record):
    form = RecordForm.of(OmegaConf.create(form))
    found = PromptFile(write(json.dumps(line).encode()), form)[0]
    assert {key: value for key, value in found.items() if key != "_as_written"} == record


def test_a_wrong_name_is_refused(write):
    with pytest.raises(ConfigError, match=r"line 1: no 'quest' among the keys \['text'\]; correct the entry 'messag"):
        PromptFile(write(b'{"text": "a"}'), RecordForm((("messages", "quest"),)))


@pytest.mark.parametrize(("content", "message"), BROKEN)
def test_errors_name_file_and_line_in_one_line(write, content, message):
    path = write(content)
    with pytest.raises(ValueError, match=re.escape(message)) as error:
        PromptFile(path)
    assert path in str(error.value)
    assert "\n" not in str(error.value)

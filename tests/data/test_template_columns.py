"""Columns that a chat template reads as variables, such as Granite's `documents`."""

import json
from pathlib import Path

import pandas as pd
import pytest

from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.data.nlp.prompt_tokens import with_text
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.errors import ConfigError
from tests.support.commands import cli  # noqa: F401
from tests.support.files import read, write
from tests.support.sft import user
from tests.support.templates import ByteTokenizer
from tests.support.tiny import save_tiny_llama

TEMPLATE = (
    "{% for document in documents or [] %}{{ document | tojson }} {% endfor %}{% if brief %}Be brief. {% endif %}"
    "Answer the question. {% for message in messages %}{% set content = message.content %}"
    "{% generation %}{{ content }}{% endgeneration %}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}:{% endif %}"
)
DOCUMENTS = [{"title": "Gate", "text": "The code is 4711."}, {"text": "It opens at six."}]
ROW = {"messages": [user("What is the code?")], "documents": DOCUMENTS}
ENTRY = "'{chat_template_kwargs.documents: documents}'"
PASSED = RecordForm.of({"columns": {"chat_template_kwargs.documents": "documents"}})
TOKENIZER = ByteTokenizer(TEMPLATE)


def text_of(record):
    return with_text(record, TOKENIZER)["text"]


def in_transformers(**variables):
    return TOKENIZER.tokenizer.apply_chat_template(
        ROW["messages"], tokenize=False, add_generation_prompt=True, **variables
    )


def test_a_column_that_is_not_passed_is_an_error():
    with pytest.raises(ConfigError, match="the column 'documents' does not reach it") as raised:
        text_of(with_prompt(ROW))
    assert ENTRY in str(raised.value)
    assert text_of(with_prompt(ROW, RecordForm((("notes", "documents"),)))) == in_transformers()


@pytest.mark.parametrize(
    "columns",
    [
        {"question": "a word of the template", "content": "a local variable", "message": "a loop's variable"},
        {"documents": None},
        {"documents": []},
        {"brief": False},
        {"documents": ["What is the code?"]},
        {"documents": DOCUMENTS, "chat_template_kwargs": {"documents": DOCUMENTS}},
    ],
)
def test_other_columns_get_no_warning(columns, log_lines):
    text_of(with_prompt({"messages": ROW["messages"], **columns}))
    assert not log_lines


@pytest.mark.parametrize("kind", ["jsonl", "parquet", "csv"])
def test_mapped_columns_reach_the_template_as_in_transformers(kind, tmp_path):
    rows, path = [{**ROW, "short": True}, {"messages": ROW["messages"], "short": False}], tmp_path / f"rows.{kind}"
    if kind == "jsonl":
        write(path, rows)
    elif kind == "parquet":
        pd.DataFrame(rows).to_parquet(path)
    else:
        pd.DataFrame([{key: json.dumps(value) for key, value in row.items()} for row in rows]).to_csv(path, index=False)
    columns = {"chat_template_kwargs.documents": "documents", "chat_template_kwargs.brief": "short"}
    first, second = PromptFile(str(path), RecordForm.of({"columns": columns}))
    assert text_of(second) == in_transformers()
    variables = first["chat_template_kwargs"]
    assert variables == {"documents": DOCUMENTS, "brief": True} and text_of(first) == in_transformers(**variables)


def test_rewards_keep_the_column_and_a_record_can_be_read_again():
    record = with_prompt({**ROW, "chat_template_kwargs": {"brief": True}}, PASSED)
    assert user_columns(record)["documents"] == DOCUMENTS
    assert text_of(record) == text_of(with_prompt(record, PASSED)) == in_transformers(documents=DOCUMENTS, brief=True)


def test_a_missing_column_gets_a_warning(log_lines):
    with_prompt({"messages": ROW["messages"], "chat_template_kwargs": {"documents": DOCUMENTS}}, PASSED)
    assert not log_lines
    with_prompt({"messages": ROW["messages"]}, PASSED)
    assert "rows that lack 'documents'" in log_lines[0]


@pytest.mark.parametrize("name", ["tools", "a b", ""])
def test_a_name_that_is_no_variable_is_rejected(name):
    with pytest.raises(ConfigError, match="cannot be a template variable"):
        RecordForm.of({"columns": {f"chat_template_kwargs.{name}": "documents"}})


@pytest.mark.slow
def test_the_advised_entry_works_in_a_run_and_in_its_config(cli):  # noqa: F811
    Path(save_tiny_llama(Path("model"), max_position_embeddings=512), "chat_template.jinja").write_text(TEMPLATE)
    write("rows.jsonl", [{"messages": f"Code {n}?", "documents": DOCUMENTS} for n in range(6)])
    flags = "--prompts rows.jsonl --reward mine.py:length --max-length 2"
    assert ENTRY in cli(f"generate model {flags} -n 1 --output out.jsonl", code=2)
    training = f"train model {flags} -n 2 --batch-size 2 --max-steps 1 --train-on-truncated --run run"
    assert "does not reach" not in cli(training, '--columns {"chat_template_kwargs.documents":"documents"}')
    cli("evaluate model --config run.yaml --prompts rows.jsonl --output evaluation")
    for file in (*Path("run/rollouts").glob("[tv]*_rank0.jsonl"), *Path("evaluation").glob("*.jsonl")):
        assert all("4711" in line["prompt"] for line in read(file)), file


def test_cells_that_pandas_has_written_in_python_syntax_are_read(tmp_path):
    tools = [{"type": "function", "function": {"name": "open", "parameters": {"type": "object", "properties": {}}}}]
    pd.DataFrame([{**ROW, "tools": tools}]).to_csv(path := tmp_path / "rows.csv", index=False)
    record = PromptFile(str(path), PASSED)[0]
    assert record["chat_template_kwargs"] == {"documents": DOCUMENTS}
    assert [tool["function"]["name"] for tool in record["tools"]] == ["open"]


def test_tools_that_cannot_be_read_are_an_error():
    with pytest.raises(ValueError, match='"tools" is no valid list'):
        with_prompt({"messages": ROW["messages"], "tools": "[{'name': 'open'}\n {'name': 'close'}]"})


@pytest.mark.parametrize("form", [RecordForm(system_prompt="Be brief."), RecordForm(chat_template_kwargs='{"a": 1}')])
def test_what_raw_text_would_drop_is_an_error(form):
    with pytest.raises(ConfigError, match="cannot apply to a prompt that is raw text"):
        with_prompt({"text": "I loved this film."}, form)

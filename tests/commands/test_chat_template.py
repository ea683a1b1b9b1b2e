"""`--chat-template-kwargs` in every command, and errors for rows and flags that the chat template cannot take."""

import shutil
from pathlib import Path

import pytest

from tests.support.commands import in_a_process, invoke  # noqa: F401
from tests.support.files import read, write
from tests.support.mock_endpoint import server  # noqa: F401
from tests.support.sft import assistant, user
from tests.support.tiers import exhaustive, slow

TEMPLATE = (
    "{% for m in messages %}{% if (m.role == 'user') != (loop.index is odd) or 'forbidden' in m.content %}"
    "{{ raise_exception('Roles must alternate') }}{% endif %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{{ '<think></think>' if enable_thinking is false }}{% endif %}"
)
OFF = "--chat-template-kwargs", "{enable_thinking: false}"
REWARD = "--reward", "mine.py:length"


@pytest.fixture
def model(tiny_hf, tmp_path):
    shutil.copytree(tiny_hf, tmp_path / "model")
    (tmp_path / "model/chat_template.jinja").write_text(TEMPLATE)
    return "model"


def questions(count=20):
    return [{"messages": [user(f"fox {n}")], "response": "a"} for n in range(count)]


@pytest.mark.exhaustive
def test_the_flag_reaches_training_and_a_rows_column_wins(invoke, model):  # noqa: F811
    rows = questions()
    for row in rows[::2]:
        row["chat_template_kwargs"] = {"enable_thinking": True}
    write("chats.jsonl", rows)
    command = "train", model, "--prompts", "chats.jsonl", *REWARD, "--max-length", "4", "-n", "2", "--run", "run"
    in_a_process(*command, *OFF, "--train-on-truncated", "--max-steps", "1")
    in_a_process(*command, "--max-steps", "2")  # a resumed run keeps the setting
    lines = [*read("run/rollouts/train_rank0.jsonl"), *read("run/rollouts/val_rank0.jsonl")]
    assert {line["step"] for line in lines} == {0, 1, 2}
    for line in lines:
        number = int(line["chat"]["messages"][0]["content"].split()[1])
        assert line["prompt"].endswith("assistant:" + "<think></think>" * (number % 2))
    printed = in_a_process("evaluate", "run", "--prompts", "chats.jsonl", *REWARD, "--max-length", "2")
    assert "carried" in printed and """--chat-template-kwargs '{"enable_thinking": false}'""" in printed


def test_the_flag_reaches_an_endpoint_a_dataset_and_a_reward(invoke, server):  # noqa: F811
    write(
        "chats.jsonl", [{"question": "a"}, {"question": "b", "chat_template_kwargs": {"enable_thinking": True, "x": 1}}]
    )
    command = "generate", server.url, "--prompts", "chats.jsonl", *REWARD, *OFF
    assert invoke(*command, "--min-reward", 0, "--output", "sft.jsonl").exit_code == 0
    expected = [{"enable_thinking": False}, {"enable_thinking": True, "x": 1}]
    sent = {each["messages"][0]["content"]: each.get("chat_template_kwargs") for each in server.requests}
    assert [sent["a"], sent["b"]] == [row["chat_template_kwargs"] for row in read("sft.jsonl")] == expected

    Path("off.py").write_text("def f(responses, chat_template_kwargs):\n    return [*map(len, chat_template_kwargs)]")
    write("given.jsonl", questions(1))
    assert invoke("score", "given.jsonl", "--reward", "off.py:f", *OFF).exit_code == 0
    assert read("given.jsonl") == [{**questions(1)[0], "reward": 1.0}]
    (rollouts,) = Path().glob("sft*rollouts*")
    compared = invoke("evaluate", rollouts, "--prompts", "chats.jsonl", *REWARD)
    assert "2 responses to 2 of 2 prompts" in compared.output


def test_a_variable_that_the_template_does_not_use_is_an_error(invoke, model):  # noqa: F811
    write("chats.jsonl", questions())
    command = "train", model, "--rollouts", "chats.jsonl", "--dry-run", "--chat-template-kwargs"
    assert "assistant:<think></think>" in invoke(*command, "{enable_thinking: false}").stdout
    result = invoke(*command, "{enable_thinkng: false}")
    assert result.exit_code == 2 and "the model's chat template does not use enable_thinkng" in result.output


@pytest.mark.parametrize(
    ("flag", "value", "advice"),
    [
        ("--columns", "{chat_template_kwargs: {a: false}}", "--chat-template-kwargs '{\"a\": false}'"),
        ("--columns", "{messages: {question}}", '{messages: "{question}"}'),
        ("--columns", "{messages: [context, question]}", '{messages: "{context}\\n\\n{question}"}'),
        ("--columns", "{answer: 3}", "quote its name"),
        ("--columns", "{answer: 2026-01-01}", "quote its name"),
        ("--columns", "{answer: !!binary aGk=}", "quote its name"),
        ("--columns", "{answer:label}", "after a colon and a space"),
        ("--columns", "{1: answer}", "quote it"),
        ("--columns", "{answer: 2026-13-45}", "is not a YAML mapping"),
        ("--columns", "{answer: !!bool x}", "is not a YAML mapping"),
        ("--columns", "&a {answer: *a}", "is not a YAML mapping"),
        ("--columns", "[answer]", "is not a YAML mapping"),
        (OFF[0], "{enable_thinking:false}", "a space after a colon"),
        (OFF[0], "{add_generation_prompt: false}", "remove it"),
        (OFF[0], "{enable_thinking: 'false'}", "unquote it"),
        (OFF[0], "{date: 2026-01-01}", "quote it"),
    ],
)
@pytest.mark.parametrize("command", ["train model --prompts", "generate model --output out.jsonl --prompts", "score"])
def test_a_value_of_any_type_gets_one_line(invoke, flag, value, advice, command):  # noqa: F811
    result = invoke(*command.split(), "prompts.jsonl", *REWARD, flag, value)
    assert result.exit_code == 2 and advice in result.stderr.splitlines()[-1] and flag in result.stderr.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "train model --reward mine.py:length --dry-run --prompts",
        "train model --reward mine.py:length --dry-run --prompts others.jsonl --validation",
        "train model --dry-run --rollouts",
        "evaluate model --reward mine.py:length --prompts",
    ],
)
@pytest.mark.parametrize(
    ("row", "messages"),
    [*exhaustive([(1500, [user("a"), user("b")])]), (57, [user("forbidden")])],
    ids=["structure", "text"],
)
def test_a_refused_row_is_named_before_the_model_loads(invoke, model, command, row, messages):  # noqa: F811
    rows = questions(2000)
    rows[row]["messages"] = messages
    write("chats.jsonl", rows)
    write("others.jsonl", [{"messages": [user(f"other {n}")]} for n in range(4)])
    result = invoke(*command.split(), "chats.jsonl")
    assert result.exit_code == 2 and f"chats.jsonl, line {row + 1}: the model's chat template refuses" in result.stderr


@pytest.mark.parametrize("data", ["--rollouts", *slow(["--sft-epochs 1 --reward mine.py:length --prompts"])])
def test_reasoning_is_refused_before_the_model_loads_if_the_template_turns_it_off(invoke, model, data):  # noqa: F811
    rows = [
        {"messages": [user(f"fox {n}"), assistant("<think>Hm.</think>a" if n == 1200 else "a")]} for n in range(1300)
    ]
    write("chats.jsonl", rows)
    Path(model, "chat_template.jinja").write_text(TEMPLATE.replace("enable_thinking is false", "not enable_thinking"))
    result = invoke("train", model, *data.split(), "chats.jsonl", "--dry-run")
    assert result.exit_code == 2 and "chats.jsonl, line 1201: the response 'a' has reasoning" in result.stderr

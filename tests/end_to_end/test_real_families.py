"""The published weights of Granite and OLMo, from the Hub to a server, compared with transformers in float32."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.commands import in_a_process
from tests.support.files import read, write
from tests.support.launch import REPOSITORY
from tests.support.servers import CONVERTER, llama_server, post, to_gguf
from tests.support.sft import user

pytestmark = pytest.mark.exhaustive

ORDERS = REPOSITORY / "examples/orders"
CHATS = [[user("What is the capital of France?")], [user("日本の首都はどこですか。")], [user("Count from 1 to 30.")]]
MAX_LENGTH = 16
QUESTION = user("How much does a kettle cost?")
TOOLS = '''
def get_price(item: str) -> int:
    """Look up the price of an item in dollars.

    Args:
        item: The name of the item.
    """
    return 4711
'''


@torch.no_grad()
def greedy_tokens(name, chats, max_length):
    """The token ids of the response to each chat in transformers."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    found = []
    for chat in chats:
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
        tokens = model.generate(**prompt, max_new_tokens=max_length, do_sample=False)
        found.append(tokens[0, prompt.input_ids.size(1) :].tolist())
    return found


def generated(model, folder, rows, *flags):
    write(folder / "prompts.jsonl", rows)
    files = "--prompts", folder / "prompts.jsonl", "--output", folder / "responses.jsonl"
    in_a_process("generate", model, *map(str, (*files, "-n", 1, "--temperature", 0, *flags)))
    return read(folder / "responses.jsonl")


@pytest.mark.parametrize("fixture", ["granite", "granite_moe", "olmo"])
def test_greedy_tokens_equal_those_of_transformers(fixture, request, tmp_path):
    name = request.getfixturevalue(fixture)
    lines = generated(name, tmp_path, [{"messages": chat} for chat in CHATS], "--max-length", MAX_LENGTH)
    assert "Paris" in lines[0]["response"]
    assert [line["response_tokens"] for line in lines] == greedy_tokens(name, CHATS, MAX_LENGTH)


@pytest.fixture(scope="module")
def trained(granite, tmp_path_factory):
    """Granite's export after one step of the quickstart's task, and the run's greedy validation responses."""
    folder = tmp_path_factory.mktemp("granite")
    write(folder / "validation.jsonl", read(ORDERS / "validation.jsonl")[:4])
    flags = (
        f"--prompts {ORDERS}/train.jsonl --validation {folder}/validation.jsonl --reward {ORDERS}/reward.py:is_right"
    )
    flags += f" --keep 1 --max-length 32 --batch-size 4 --max-steps 1 --run {folder}/run --output {folder}/trained"
    greedy = "model.rs.val_sampling_params.use_greedy=True", "trainer.rs.val_at_start=False"
    in_a_process("train", granite, *flags.split(), *greedy)
    lines = read(folder / "run/rollouts/val_rank0.jsonl")
    shutil.rmtree(folder / "run")
    return str(folder / "trained"), sorted(lines, key=lambda line: line["prompt_index"])


def test_transformers_gives_the_runs_greedy_answers_from_its_export(trained, granite):
    export, lines = trained
    assert json.loads(Path(export, "config.json").read_text())["model_type"] == "granitemoehybrid"
    answers = greedy_tokens(export, [row["messages"] for row in read(ORDERS / "validation.jsonl")[:4]], 32)
    texts = AutoTokenizer.from_pretrained(export).batch_decode(answers, skip_special_tokens=True)
    assert texts == [line["response"] for line in lines]
    before, after = (AutoModelForCausalLM.from_pretrained(x, dtype=torch.float32).model for x in (granite, export))
    assert not torch.equal(*(x.layers[0].shared_mlp.input_linear.weight for x in (before, after)))


def test_the_export_calls_a_tool_in_an_episode(trained, tmp_path):
    (tmp_path / "tools.py").write_text(TOOLS)
    tools = "--tools", f"{tmp_path}/tools.py:get_price", "--max-length", 48
    (line,) = generated(trained[0], tmp_path, [{"messages": [QUESTION]}], *tools)
    call, result, answer = line["messages"]
    assert call["tool_calls"][0]["function"] == {"name": "get_price", "arguments": {"item": "kettle"}}
    assert result["content"] == "4711" and "4711" in answer["content"].replace(",", "")


@pytest.mark.skipif(not CONVERTER.exists(), reason="needs `make .servers`")
def test_the_export_calls_a_tool_through_llama_server(trained):
    parameters = {"type": "object", "properties": {"item": {"type": "string"}}, "required": ["item"]}
    function = {"name": "get_price", "description": "Look up the price of an item.", "parameters": parameters}
    options = {"tools": [{"type": "function", "function": function}], "temperature": 0, "max_tokens": 48}
    with llama_server(to_gguf(Path(trained[0]))) as url:
        reply = post(url, "/v1/chat/completions", model="trained", messages=[QUESTION], **options)
    (call,) = reply["choices"][0]["message"]["tool_calls"]
    assert (call["function"]["name"], json.loads(call["function"]["arguments"])) == ("get_price", {"item": "kettle"})

"""A reward model by its folder and behind a server, against transformers."""

import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, LlamaForSequenceClassification

from nemo_aligner.rewards.sources import reward_sources
from nemo_aligner.servers.http_communicator import HTTPCommunicator
from tests.support.files import read, write
from tests.support.launch import ForkedScript, environment
from tests.support.mock_endpoint import reply
from tests.support.ports import free_port
from tests.support.resolving import request_of
from tests.support.rounding import TINY_FORWARD, assert_only_rounding
from tests.support.tiny import save_tiny_llama

TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}"
SEES = """
def seen(prompts, responses, reasoning, answer):
    return [{"score": 1, "all": repr(each)} for each in zip(prompts, responses, reasoning, answer)]
"""


def save_classifier(folder, **config):
    save_tiny_llama(
        folder, model_class=LlamaForSequenceClassification, **{"num_labels": 1, "pad_token_id": 299, **config}
    )
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return folder


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    return save_classifier(tmp_path_factory.mktemp("classifier"))


@torch.no_grad()
def expected_rewards(folder, lines):
    model, tokenizer = AutoModelForSequenceClassification.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    texts = (f"user: {line['prompt']}<|endoftext|>assistant: {line['response']}<|endoftext|>" for line in lines)
    return [model(**tokenizer(text, return_tensors="pt")).logits.item() for text in texts]


def check_best_of_n(cli, server, classifier, reward):
    server.answer = lambda request: reply(
        "the " * (request["seed"] % 5) + str(request["seed"]), reasoning_content="Hm."
    )
    cli("generate", server.url, "--prompts chats.jsonl -n 4 --format sft --output sft.jsonl --reward", reward)
    lines = read("sft.rollouts.jsonl")
    expected = expected_rewards(classifier, lines)
    assert_only_rounding([line["reward"] for line in lines], expected, TINY_FORWARD)
    best = torch.tensor(expected).view(6, 4).argmax(1) + 4 * torch.arange(6)
    assert [row["messages"][-1]["content"] for row in read("sft.jsonl")] == [lines[row]["response"] for row in best]


@pytest.mark.slow
def test_best_of_n_with_a_classifier(cli, server, classifier):
    check_best_of_n(cli, server, classifier, classifier)


def serving(*arguments):
    port = free_port()
    command = [sys.executable, Path(sys.executable).with_name("megatron-rs"), "serve", *arguments, "--port", port]
    process = ForkedScript(command, Path.cwd(), environment())
    try:
        while not HTTPCommunicator.is_ready("reward_model", "localhost", port, wait_s=1):
            assert process.poll() is None, process.communicate()
        yield f"http://localhost:{port}"
    finally:
        process.ranks[0].terminate()
        process.wait()


@pytest.fixture
def model_server(classifier):
    yield from serving(classifier)


@pytest.fixture
def function_server(cli, tiny_hf):
    Path("sees.py").write_text(SEES)
    yield from serving("sees.py:seen", "--tokenizer", tiny_hf)


@pytest.mark.exhaustive
def test_best_of_n_with_a_server(cli, server, classifier, model_server):
    check_best_of_n(cli, server, classifier, model_server)


@pytest.mark.slow
def test_a_served_function_gets_prompts_and_reasoning(cli, function_server):
    write("r.jsonl", [{"question": "q", "answer": 3, "response": "a", "reasoning_content": "r"}])
    cli("score r.jsonl --reward", function_server)
    assert read("r.jsonl")[0]["details"] == {"all": repr(("q", "a", "r", 3))}


@pytest.mark.exhaustive
def test_labels_and_long_texts(cli, tmp_path):
    folder = save_classifier(tmp_path / "two", num_labels=2, max_position_embeddings=64)
    responses = ["a", "x y " * 100, "b", "y x " * 100]  # a single row without a reward would be no failure
    write("r.jsonl", [{"question": "q", "response": response} for response in responses])
    assert "choose one with --kwargs '{label: LABEL_1}'" in cli("score r.jsonl --reward", folder, code=2)
    assert "unscored 50%" in cli('score r.jsonl --kwargs {"label":1} --reward', folder, code=1)
    assert "exceed the reward model's 64" in read("r.jsonl")[1]["details"]["unjudged"]


@pytest.mark.slow
def test_a_language_model_is_no_reward_model(cli, tiny_hf):
    write("r.jsonl", [{"question": "q", "response": "a"}])
    assert "not a sequence classifier" in cli("score r.jsonl --reward", tiny_hf, code=2)


def test_a_missing_server(cli):
    write("r.jsonl", [{"question": "q", "response": "a"}])
    assert "start it with `megatron-rs serve`" in cli(f"score r.jsonl --reward http://localhost:{free_port()}", code=2)


def test_train_takes_the_same_flags():
    flags = {"prompts": ["p"], "reward": ["math", "lab/model-0.6B"], "weight": [1, 0.3], "min_reward": "math=1"}
    cfg = request_of("model", flags, [], Path("run")).draft.values
    sources = reward_sources(cfg)
    assert {name: source.weight for name, source in sources.items()} == {"math": 1, "classifier": 0.3}
    assert sources["classifier"].target == "lab/model-0.6B"
    assert (cfg.model.rs.accept.reward, cfg.model.rs.accept.at_least) == ("math", 1)

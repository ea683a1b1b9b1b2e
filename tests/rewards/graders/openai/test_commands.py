"""A saved grader or job, with its response format, in each command."""

import json
from pathlib import Path

import pandas as pd
import pytest
import yaml

from nemo_aligner.data.chat.response_format import instruction_for
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.monitoring.report import curves
from nemo_aligner.rewards.graders.openai.cases import sample_of
from nemo_aligner.rewards.names import full_target
from nemo_aligner.rewards.texts import text_columns
from tests.support.commands import cli, dry_run, in_a_process, invoke  # noqa: F401
from tests.support.files import read, write
from tests.support.mock_endpoint import reply, server  # noqa: F401
from tests.support.openai_graders import CHAT, ROW, SCHEMA, check, job, multi, python, saved
from tests.support.sft import sft_rollouts
from tests.support.templates import TEMPLATES, ByteTokenizer
from tests.support.tiny import save_tiny_llama

# ruff: noqa: F811
CITY = check("{{sample.output_json.city}}")
INSTRUCTION = instruction_for(json.dumps(SCHEMA))
TOOLS = [{"type": "function", "function": {"name": "find", "parameters": {"type": "object", "properties": {}}}}]


def rows(count):
    return [{**ROW, "messages": [CHAT[0], {"role": "user", "content": f"City {n}?"}]} for n in range(count)]


@pytest.fixture(scope="module")
def chat_model(tmp_path_factory):
    folder = save_tiny_llama(tmp_path_factory.mktemp("chat"), max_position_embeddings=512)
    (folder / "chat_template.jinja").write_text("{% for m in messages %}{{ m.content }} {% endfor %}")
    return folder


def test_score_applies_the_job_and_counts_failures(cli, log_lines):
    Path("job.yaml").write_text(
        yaml.safe_dump(job({**multi("1 / city", city=CITY), "invalid_grade": 0}, SCHEMA, n_epochs=3, batch_size="auto"))
    )
    answers = ['<think>Rome?</think>{"city": "Oslo"}', '{"city": "Rome"}', '{"city": "Oslo", "x": 1}', "Oslo"]
    write("r.jsonl", [{**ROW, "response": answer} for answer in answers])
    for _ in range(2):
        cli("score r.jsonl --reward job.yaml --output r.jsonl")
    scored = read("r.jsonl")
    assert [row["reward"] for row in scored] == [1, 0, 0, 0] and "reward_details" not in scored[0]
    assert scored[0]["details"] == {"city": 1, "grader_failed": False, "schema_valid": True}
    for words in ("not used: n_epochs=3 (see --epochs)", "1 of 2 responses could not", "2 of 4 answers do not satisfy"):
        assert any(words in line for line in log_lines)


def test_a_missing_field_stops_score_before_it_writes(cli):
    write("r.jsonl", before := [{**ROW, "response": "Oslo"}])
    assert "none of the 1 checked rows" in cli("score r.jsonl --reward", saved(check(reference="{{item.x}}")), code=2)
    assert read("r.jsonl") == before
    cli("score r.jsonl --reward grader.json --columns", json.dumps({"x": "city"}, separators=(",", ":")))
    assert read("r.jsonl")[0]["reward"] == 1


def test_generate_keeps_only_valid_answers_and_score_sees_the_same_item(cli, server):
    server.answer = lambda request: reply('{"city": "Rome"}' if "0" in request["messages"][1]["content"] else "Oslo")
    write("p.jsonl", rows(2))
    role = check("{{item.messages[0]}} {{sample.output_tools}}", f"{json.dumps(CHAT[0])} []")
    cli("generate", server.url, "--prompts p.jsonl --format sft --output sft.jsonl --reward", saved(job(role, SCHEMA)))
    assert server.requests[0]["messages"][0] == {"role": "system", "content": f"Reply in JSON.\n\n{INSTRUCTION}"}
    assert [row["messages"][-1]["content"] for row in read("sft.jsonl")] == ['{"city": "Rome"}']
    Path("sft.rollouts.jsonl").rename("r.jsonl")
    saved({"grader": multi("a - 1", a=role)})
    cli("score r.jsonl --output r.jsonl --reward grader.json --response-format", saved(SCHEMA, "schema.json"))
    assert [row["details"]["a"] for row in read("r.jsonl")] == [1, 0]
    cli("generate r.jsonl --output again.jsonl --min-reward 0")  # both have the reward 0
    assert len(read("again.jsonl")) == 1


def test_other_functions_get_the_records_that_they_always_got(cli):
    Path("keys.py").write_text("def count(responses, records):\n    return [len(record) for record in records]\n")
    write("r.jsonl", [{**ROW, "response": "Oslo"}])
    cli("score r.jsonl --reward keys.py:count")
    assert read("r.jsonl")[0]["reward"] == len(ROW)


def test_a_tool_call_satisfies_the_response_format(cli, server):
    call = {"id": "1", "type": "function", "function": {"name": "find", "arguments": '{"city": "Oslo"}'}}
    server.answer = lambda request: reply(None, "tool_calls", tool_calls=[call])
    write("p.jsonl", [{**ROW, "tools": TOOLS}])
    grader = saved(job(check("{{sample.output_tools[0].function.arguments}}", '{"city": "{{item.city}}"}'), SCHEMA))
    cli("generate", server.url, "--prompts p.jsonl --output r.jsonl --reward", grader, "--reward mine.py:length")
    assert read("r.jsonl")[0]["reward_grader"] == 1


@pytest.mark.parametrize("family", ["Qwen2.5", "Qwen3.5", "Mistral", "Llama", "OLMo", "SmolLM2"])
def test_a_local_models_calls_become_output_tools(family, tmp_path):
    tokenizer = ByteTokenizer(TEMPLATES[family])
    call = {"type": "function", "function": {"name": "find", "arguments": {"city": "Oslo"}}}
    chat = [CHAT[1], {"role": "assistant", "content": "", "tool_calls": [call]}]
    (target,) = sft_rollouts(tokenizer, tmp_path, [{"messages": chat, "tools": TOOLS}])
    prompt = Prompt(NO_TOKENS, record=target.prompt.record)
    completion = Detokenizer(tokenizer).parse(Rollout(prompt, target.response, is_end=True))
    (response,) = text_columns([completion])["responses"]
    sample = sample_of(response)
    assert sample["output_tools"][0]["function"] == {"name": "find", "arguments": '{"city": "Oslo"}'}
    assert sample["output_text"] == "" and "find" in response  # other rewards still get the call as text


def test_dry_run_of_a_binary_grader_with_a_schema(dry_run, chat_model):
    write("p.jsonl", rows(20))
    schema = {**SCHEMA, "description": "${price}"}
    config, printed = dry_run(chat_model, "--prompts", "p.jsonl", "--reward", saved(job(CITY, schema)))
    assert (config.model.rs.accept.at_least, config.model.rs.max_rollouts_per_prompt) == (1, 4)
    assert json.loads(config.model.data.response_format) == schema and '"description": "${price}"' in printed
    Path("run.yaml").write_text(printed)
    assert dry_run("--config", "run.yaml")[0].model.data.response_format == config.model.data.response_format
    assert "JSON Schema" not in dry_run("--config", "run.yaml", "--reward", saved(check(), "other.json"))[1]
    assert "JSON Schema" not in dry_run("--config", "run.yaml", "--response-format", "none")[1]


def test_the_plan_counts_the_calls_of_model_graders(dry_run, chat_model, server, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", server.url)
    write("p.jsonl", rows(20))
    grader = saved({"type": "score_model", "model": "teacher", "input": [{"role": "user", "content": "{{sample}}"}]})
    config, printed = dry_run(chat_model, "--prompts", "p.jsonl", "--reward", grader, "--max-steps", "2", "-n", "3")
    assert f"teacher at {server.url}" in printed and f"up to {2 * 16 * 3 + 2 * 4} calls" in printed
    assert config.model.rs.generation.speculative_samples is False and server.requests == []


@pytest.mark.slow
def test_train_never_trains_on_an_invalid_answer(chat_model):
    write("p.jsonl", rows(10))
    saved(job(python("return 1"), SCHEMA))
    flags = "--prompts", "p.jsonl", "--reward", "grader.json", "--max-length", "4", "--train-on-truncated", "-n", "2"
    flags += ("trainer.rs.max_idle_steps=null",)
    printed = " ".join(in_a_process("train", chat_model, *flags, "--max-steps", "1").split())
    assert "invalid answers 100%" in printed and "Sampling is not constrained" in printed
    assert not any(row["trained_on"] for row in read("runs/rs/rollouts/train_rank0.jsonl"))
    assert "length limit truncated" not in printed
    assert Path("runs/rs/response_format.txt").read_text() == INSTRUCTION
    saved(job(python("return 1"), {"type": "number"}))
    printed = in_a_process("train", chat_model, *flags, "--max-steps", "2", "--dry-run")
    assert "keeps its schema" in printed and "additionalProperties" in printed


def test_the_report_draws_a_detail_that_no_validation_answer_has():
    heldout = pd.DataFrame({"step": [0], "prompt": [0], "reward": [0.0]})
    train = heldout.assign(trained_on=True, number=0, **{"reward/grader_failed": 0.0})
    assert [line.name for line in curves._rewards("reward/grader_failed", train, heldout, None).data] == [
        "all responses"
    ]


def test_a_function_called_json_is_no_file():
    Path("formats.py").write_text("def json(responses): return [1] * len(responses)")
    assert full_target("formats.json") == "formats.json" and "SavedGrader" in full_target("data/formats.json")


def test_a_crash_overwrites_no_reward(cli):
    Path("crashes.py").write_text("def grade(sample, item):\n    return 1 / (sample['output_text'] != 'Oslo!')\n")
    write("r.jsonl", rows := [{**ROW, "response": answer, "reward": 0.5} for answer in ("Oslo", "Oslo!")])
    said = cli("score r.jsonl --reward crashes.py:grade --output r.jsonl", code=1)
    assert "r.jsonl is unchanged, as 1 response would lose" in said
    assert read("r.jsonl") == rows
    cli("score r.jsonl --reward crashes.py:grade --output new.jsonl")
    assert [row["reward"] for row in read("new.jsonl")] == [1, None]

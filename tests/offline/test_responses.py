"""Responses from endpoints and from other tools' files, in all commands."""

import json
from pathlib import Path

import pandas as pd
import pytest

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from tests.support.files import read, write
from tests.support.mock_endpoint import error, reply

PARTS = [{"type": "thinking", "thinking": [{"type": "text", "text": "Guess 41."}]}, {"type": "text", "text": "42"}]
MESSAGE = {"role": "assistant", "content": "42", "reasoning": "Guess 41."}
REPLY = {"object": "chat.completion", "choices": [{"message": MESSAGE, "finish_reason": "stop"}]}
SEES = """
def seen(responses, reasoning):
    return [{"score": 1, "answer": answer, "reasoning": thought} for answer, thought in zip(responses, reasoning)]
"""
FORMAT = """
def tags(completions):
    return [float(each[0]["content"].startswith("<think>") and each.startswith("<think>")) for each in completions]
tags.reward_sees = "full"
"""


def example(path="sft.jsonl"):
    (row,) = read(path)
    return row["messages"][-1]


@pytest.mark.parametrize(
    "columns",
    [
        {"response": "42", "reasoning_content": "Guess 41."},
        {"response": "42", "Reasoning": "Guess 41."},
        {"output": "42", "thinking": "Guess 41."},
        {"response": PARTS},
        {"response": repr(PARTS)},
        {"response": MESSAGE},
        {"response": [MESSAGE]},
        {"response": REPLY},
        {"response": {"status_code": 200, "body": REPLY}},
        {"response": json.dumps(REPLY)},
        {"response": {"message": MESSAGE, "done_reason": "stop"}},
        {
            "response": {
                "error": None,
                "status": "completed",
                "output": [
                    {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Guess 41."}]},
                    {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "42"}]},
                ],
            }
        },
        {"messages": [{"role": "user", "content": "6 * 7?"}, {"role": "assistant", "content": PARTS}]},
    ],
)
def test_reasoning_in_files(cli, columns):
    Path("sees.py").write_text(SEES)
    write("r.jsonl", [{**({} if "messages" in columns else {"question": "6 * 7?"}), **columns}])
    cli("score r.jsonl --reward sees.py:seen")
    assert read("r.jsonl")[0]["details"] == {"answer": "42", "reasoning": "Guess 41."}
    cli("generate r.jsonl --output sft.jsonl")
    assert example() == {"role": "assistant", "content": "42", "reasoning_content": "Guess 41."}
    cli("generate r.jsonl --no-reasoning --output plain.jsonl")
    assert example("plain.jsonl") == {"role": "assistant", "content": "42"}


@pytest.mark.parametrize("setting", ["on", "xhigh", "N/A", True, {"effort": "high", "summary": "auto"}])
def test_a_setting_is_no_reasoning(cli, setting):
    write("r.jsonl", [{"question": "q", "response": "42", "reasoning": setting, "reward": 1}])
    cli("generate r.jsonl --output sft.jsonl")
    assert example() == {"role": "assistant", "content": "42"}


@pytest.mark.parametrize("content", ["<think>\nGuess 41.\n</think>\n\n42", PARTS])
def test_rewards_get_the_answer_unless_they_declare_more(cli, server, content):
    Path("sees.py").write_text(SEES)
    Path("form.py").write_text(FORMAT)
    server.answer = lambda request: reply(content)
    cli("generate", server.url, "--prompts chats.jsonl --reward sees.py:seen --reward form.py:tags --output r.jsonl")
    line = read("r.jsonl")[0]
    assert line["details"] == {"seen/answer": "42", "seen/reasoning": "Guess 41."} and line["reward_tags"] == 1


def test_a_declaration_holds_only_for_its_own_function(cli):
    Path("both.py").write_text(SEES + 'seen.reward_sees = "answer"' + FORMAT)
    write("r.jsonl", [{"question": "q", "response": "<think>41</think>42"}])
    cli("score r.jsonl --reward both.py:seen")
    assert read("r.jsonl")[0]["details"] == {"answer": "42", "reasoning": "41"}


def test_graders_judge_the_answer_after_reasoning_that_the_prompt_opened(cli):
    rows = [
        {"text": "6 * 7?<think>\n", "answer": "42", "response": text} for text in ("41?</think>42", "42?</think>41")
    ]
    write("r.jsonl", [*rows, {**rows[0], "response": "It is 42."}])
    cli("score r.jsonl --reward math")
    assert [row["reward"] for row in read("r.jsonl")] == [1, 0, 0]


@pytest.mark.parametrize(
    "column",
    [
        {"finish_reason": "length"},
        {"finish_reason": {"type": "length", "length": 9}},
        {"finish_reason": "MAX_TOKENS"},
        {"stop_reason": "max_tokens"},
        {"done_reason": "length"},
        {"stop_reason": "model_context_window_exceeded"},
        {"truncated": True},
        {"response": {"choices": [{"message": {"content": "It is wi"}, "finish_reason": "length"}]}},
    ],
)
def test_truncated_rows_are_no_examples(cli, column):
    whole = {"question": "q", "response": "Wide.", "reward": 0.9, "finish_reason": "stop", "stop_reason": "</a>"}
    write("r.jsonl", [{"question": "q", "response": "It is wi", "reward": 0.9, **column}, whole])
    assert "1 truncated" in cli("generate r.jsonl --output sft.jsonl")
    assert example()["content"] == "Wide."
    assert [each["finished"] for each in RolloutFile(str(Path("r.jsonl").absolute()), RecordForm())[0]["rollouts"]] == [
        False,
        True,
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "failed",
    [
        {"question": "q0", "response": None},
        {"question": "q0", "error": "timeout"},
        {"question": "q0", "response": {"status_code": 500, "body": {"error": {"message": "down"}}}},
        {"messages": [{"role": "user", "content": "q0"}, {"role": "assistant", "content": None}]},
    ],
)
def test_null_responses_are_counted_and_skipped(cli, failed):
    write("r.jsonl", [{**failed, "answer": 0}, {"question": "q1", "answer": 1, "response": "2"}])
    assert len(RolloutFile(str(Path("r.jsonl").absolute()), RecordForm())) == 1
    assert "1 response: reward 1.000; skipped 1 row whose" in cli("score r.jsonl --reward mine.py:even")
    assert [row["reward"] for row in read("r.jsonl")] == [None, 1]
    assert "1 of 2 prompts have rows whose response is null" in cli("generate r.jsonl --output sft.jsonl")
    assert example()["content"] == "2"
    assert "skipped 1 row whose" in cli("evaluate r.jsonl --prompts chats.jsonl --reward mine.py:even")


def test_null_responses_in_parquet(cli):
    pd.DataFrame({"question": ["a", "b"], "answer": [0, 1], "response": [None, "2"]}).to_parquet("r.parquet")
    cli("score r.parquet --reward mine.py:even")
    assert pd.read_parquet("r.parquet").reward.fillna(-1).tolist() == [-1, 1]
    write("none.jsonl", [{"question": "a", "answer": 0, "response": None}])
    assert "every response is null" in cli("score none.jsonl --reward mine.py:even", code=2)


@pytest.mark.parametrize(
    ("text", "named", "target"),
    [
        ("<a>2", {}, "<a>2</a>"),
        ("<a>2", {"stop_reason": None}, "<a>2"),
        ("2", {"stop_reason": "END"}, "2END"),
        ("2", {}, "2"),
    ],
)
def test_an_example_has_the_stop_string_that_the_reward_does_not_see(cli, server, text, named, target):
    _, body = reply(text)
    server.answer = lambda request: (200, {"choices": [body["choices"][0] | named]})
    Path("sees.py").write_text(SEES)
    write("one.jsonl", [{"question": "q"}])
    cli(
        "generate",
        server.url,
        "--prompts one.jsonl --reward sees.py:seen --end </a> --end END --keep 1 --output sft.jsonl",
    )
    assert (read("sft.rollouts.jsonl")[0]["details"]["answer"], example()["content"]) == (text, target)
    cli("generate sft.rollouts.jsonl --output again.jsonl")
    assert read("again.jsonl") == read("sft.jsonl")


@pytest.mark.slow
def test_weights_and_a_threshold_on_a_named_reward(cli, server):
    rewards = "--reward mine.py:even --reward mine.py:length --weight 1 --weight 10"
    cli(
        "generate",
        server.url,
        "--prompts chats.jsonl -n 8 --format sft --min-reward even=1 --output sft.jsonl",
        rewards,
    )
    lines = read("sft.rollouts.jsonl")
    assert all(line["reward"] == line["reward_even"] + 10 * line["reward_length"] for line in lines)
    even = [
        [each["reward"] for each in lines if each["prompt_index"] == row and each["reward_even"]] for row in range(6)
    ]
    assert [row["reward"] for row in read("sft.jsonl")] == [max(each) for each in even if each]
    assert "report" in cli("evaluate sft.rollouts.jsonl --prompts chats.jsonl", rewards)
    cli("score sft.rollouts.jsonl --output sft.rollouts.jsonl", rewards)
    assert read("sft.rollouts.jsonl") == lines
    cli("generate sft.rollouts.jsonl --min-reward even=1 --output again.jsonl")
    assert read("again.jsonl") == read("sft.jsonl")
    cli(
        "generate",
        server.url,
        "--prompts chats.jsonl --reward mine.py:even --keep 1 --min-reward even=1 --output one.jsonl",
    )
    assert len(read("one.jsonl")) == 6


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--reward mine.py:even --reward mine.py:length --weight 1", "got 1 --weight for 2 --reward"),
        ("--reward mine.py:even --weight 2", "--weight needs several rewards"),
        ("--reward mine.py:even --min-reward odd=1", "the names are even"),
        ("--reward mine.py:even --min-reward high", "give a number"),
    ],
)
@pytest.mark.parametrize("command", ["generate --output out.jsonl", "train"])
def test_wrong_reward_flags(cli, tiny_hf, command, flags, error):
    assert error in cli(command, tiny_hf, "--prompts chats.jsonl", flags, code=2)


def test_evaluate_fails_if_the_reward_crashes_on_responses_of_a_file(cli):
    Path("crash.py").write_text(
        "import os\n\ndef reward(responses):\n    return [os._exit(3) if each in '12' else 1.0 for each in responses]\n"
    )
    rows = [{**row, "response": str(number)} for number, row in enumerate(read("chats.jsonl"))]
    write("r.jsonl", rows)
    said = cli("evaluate r.jsonl --prompts chats.jsonl --reward crash.py:reward --output ev", code=1)
    assert f"2 of {len(rows)} prompts of r.jsonl failed" in said
    assert [row["reward"] for row in read("ev/r.jsonl")] == [1.0, None, None, *[1.0] * (len(rows) - 3)]


def test_reasoning_that_the_prompt_of_a_file_opens_and_nothing_closes_is_no_answer(cli):
    opened = {"input": "user\nq0\nassistant\n<think>\n", "answer": 0}
    write("r.jsonl", [{**opened, "output": "2"}, {**opened, "output": "3?\n</think>\n\n4"}])
    cli("score r.jsonl --reward mine.py:even")
    assert [row["reward"] for row in read("r.jsonl")] == [0, 1]


def test_a_tag_in_the_users_message_to_an_endpoint_opens_no_reasoning(cli, server):
    server.answer = lambda request: reply("2")
    write("one.jsonl", [{"question": "Do without <think>", "answer": 0}])
    cli("generate", server.url, "--prompts one.jsonl --reward mine.py:even --keep 1 --output sft.jsonl")
    assert example()["content"] == "2"
    assert "reward 1.000" in cli("score sft.rollouts.jsonl --reward mine.py:even --output again.jsonl")


@pytest.mark.slow
def test_a_retried_request_votes_with_the_other_responses(cli, server):
    command = (
        "generate",
        server.url,
        "--prompts chats.jsonl --reward majority_vote -n 3 --format rollouts --output o.jsonl",
    )
    server.answer = lambda request: error(400, "bad") if request["seed"] == server.requests[0]["seed"] else reply("5")
    assert "1 of 6 prompts failed" in cli(*command)
    server.answer = lambda request: reply("5")
    cli(*command)
    assert [row["reward"] for row in read("o.jsonl")] == [1] * 18


@pytest.mark.slow
def test_a_row_that_is_scored_again_votes_with_the_other_rows(cli):
    Path("flaky.py").write_text(
        "import os\n\ndef flaky(responses):\n"
        "    return [os._exit(3) if each == 'So 5' and os.path.exists('broken') else 0.0 for each in responses]\n"
    )
    write("r.jsonl", [{"question": "q", "response": each} for each in ("5", "So 5", "5")])
    Path("broken").touch()
    assert "1 of 3 responses failed" in cli("score r.jsonl --reward majority_vote --reward flaky.py:flaky")
    Path("broken").unlink()
    cli("score r.jsonl --reward majority_vote --reward flaky.py:flaky")
    assert [(row["reward"], row.get("details")) for row in read("r.jsonl")] == [(1, None)] * 3


def test_a_column_error_is_data_in_a_file_without_responses(cli):
    write("r.jsonl", [{"question": f"Fix {n}", "error": "NameError" if n else None, "answer": "a"} for n in range(3)])
    file = RolloutFile(str(Path("r.jsonl").absolute()), RecordForm())
    assert [file[row]["rollouts"][0]["response"] for row in range(len(file))] == ["a"] * 3

"""What a reward sees and how the environment's reward counts: a flag, else the job's earlier rule, else the code."""

from pathlib import Path

import pytest

from nemo_aligner.data.rollout import NO_TOKENS, Prompt
from nemo_aligner.sampling.rollout_lines import from_line
from tests.support.files import read, write
from tests.support.mock_endpoint import reply

TEXT = "<think>so</think>8"
SEEN = "def seen(responses):\n    return [{'score': 1, 'text': str(each)} for each in responses]\n"
FAILING = """
from pathlib import Path

def seen(responses):
    assert not Path("broken").exists() or "made-up" in responses[0]
    return [{"score": 1, "text": str(each)} for each in responses]
"""
GAME = """
class Game:
    def reset(self, **row):
        self.won = True
    def reply_to(self, text):
        return None
    def get_reward(self):
        return 1.0

def cost(responses, environments):
    return [-0.125 * each.get_reward() for each in environments]

def half(responses):
    return [0.5] * len(responses)
"""
JOB = "--prompts chats.jsonl --output out.jsonl"


def seen(path="out.jsonl"):
    return {row["details"]["text"] for row in read(path)}


def test_each_reward_sees_what_its_flag_says(cli):
    Path("plain.py").write_text(SEEN)
    Path("tags.py").write_text(f"TAG = '<think>'\n{SEEN}")
    write("r.jsonl", [{"question": "q", "response": TEXT}])
    said = cli("score r.jsonl --reward plain.py:seen --reward tags.py:seen --reward-sees full --reward-sees answer")
    assert read("r.jsonl")[0]["details"] == {"seen/text": TEXT, "seen_2/text": "8"}
    assert "reward     plain.py:seen + tags.py:seen" in said
    assert "tags.py:seen sees the answer without reasoning (--reward-sees full changes that)" in said


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--reward math --reward-sees all", "give answer, or full"),
        ("--reward-sees full", "--reward-sees needs --reward"),
        ("--reward math --reward-sees full --reward-sees answer", "got 2 --reward-sees for 1 --reward"),
        ("--reward math --environment-weight 2", "--environment-weight needs --environment"),
        ("--environment game.py:Game --environment-weight 0", "leaves no reward"),
    ],
)
def test_wrong_flags(cli, server, flags, problem):
    assert problem in cli("generate", server.url, JOB, flags, code=2)


@pytest.mark.parametrize(
    ("flags", "reward"),
    [
        pytest.param("--reward game.py:cost --environment-weight 0", -0.125, marks=pytest.mark.slow),
        ("--reward game.py:cost --environment-weight 1", 0.875),
        pytest.param("--reward game.py:half --environment-weight 0", 0.5, marks=pytest.mark.slow),
        pytest.param("--environment-weight -2", -2, marks=pytest.mark.slow),
    ],
)
def test_the_weight_of_the_environment(cli, server, flags, reward):
    Path("game.py").write_text(GAME)
    said = cli("generate", server.url, JOB, "--environment game.py:Game", flags)
    assert {row["reward"] for row in read("out.jsonl")} == {reward}
    assert ("get_reward is not added" in said) == (reward in (-0.125, 0.5))


def test_score_adds_the_saved_reward_of_the_environment(cli):
    Path("game.py").write_text(GAME)
    write("r.jsonl", [{"record": {"text": "q"}, "response": "a", "reward_environment": x} for x in (1.0, None)])
    assert "reward_environment is not added" in cli("score r.jsonl --reward game.py:half")
    cli("score r.jsonl --reward game.py:half --environment-weight 2 --output r.jsonl")
    assert [(row["reward"], row["reward_half"]) for row in read("r.jsonl")] == [(2.5, 0.5), (None, 0.5)]


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "expected"), [("", TEXT), ("--reward-sees answer", "8")])
def test_a_resumed_job_keeps_its_rule(cli, server, flags, expected):
    Path("plain.py").write_text(FAILING)
    server.answer = lambda request: reply(TEXT)
    Path("broken").touch()
    cli("generate", server.url, JOB, "--reward plain.py:seen --reward-sees full", code=1)
    Path("broken").unlink()
    cli("generate", server.url, JOB, "--reward plain.py:seen", flags)
    assert seen() == {expected}


def test_discarded_rewards_are_announced(cli):
    write("r.jsonl", [{"question": "q", "response": "2", "answer": n // 20} for n in range(80)])
    Path("broken").touch()
    cli("score r.jsonl --reward mine.py:even", code=1)
    assert "discarded" not in cli("score r.jsonl --reward mine.py:even", code=1)
    assert "saved rewards are discarded" in cli("score r.jsonl --reward mine.py:length")


def test_a_function_declares_what_it_sees_and_the_flag_wins(cli):
    declarations = "\nfrom functools import partial\nseen.reward_sees = 'answer'\nwrapped = partial(seen)\n"
    Path("tags.py").write_text(f"TAG = '<think>'\n{SEEN}{declarations}")
    Path("plain.py").write_text(f"{SEEN}seen.reward_sees = 'full'\n")
    write("r.jsonl", [{"question": "q", "response": TEXT}])
    said = cli("score r.jsonl --reward plain.py:seen --reward tags.py:wrapped --output out.jsonl")
    assert read("out.jsonl")[0]["details"] == {"seen/text": TEXT, "wrapped/text": "8"}
    assert "tags.py:wrapped sees the answer without reasoning, as its reward_sees declares" in said
    assert "overrides its reward_sees" in cli("score r.jsonl --reward plain.py:seen --reward-sees answer")
    assert seen("r.jsonl") == {"8"}


def test_an_unknown_declaration_is_refused(cli):
    Path("plain.py").write_text(f"{SEEN}seen.reward_sees = 'all'\n")
    write("r.jsonl", [{"question": "q", "response": TEXT}])
    assert "its reward_sees is 'all'; set it to one of 'answer'," in cli("score r.jsonl --reward plain.py:seen", code=2)


def test_a_slow_first_call_names_its_limit(cli):
    Path("slow.py").write_text("import time\ndef f(responses):\n    time.sleep(1.5)\n    return [1]\n")
    write("r.jsonl", [{"question": "q", "response": "8"}])
    assert "its time limit is 1200 s (first_timeout_s)" in cli("score r.jsonl --reward slow.py:f --timeout 1")


def test_rewards_are_written_as_the_function_gave_them(cli):
    Path("credit.py").write_text("def f(responses):\n    return list(map(float, responses))\n")
    values = [0.7, 0.9, 0.1, -1e-7, 2.0**24]
    write("r.jsonl", [{"question": "q", "response": str(value)} for value in values])
    cli("score r.jsonl --reward credit.py:f --reward credit.py:f --weight 1 --weight 0")
    assert [(row["reward"], row["reward_f"]) for row in read("r.jsonl")] == [(value, value) for value in values]


def test_a_stored_reward_equals_the_one_that_is_computed_now():
    stored = from_line({"response": "8", "reward": 0.699999988079071, "reward_f": 0.123456789012}, Prompt(NO_TOKENS), 0)
    assert stored.score_fields() == {"reward": 0.7, "reward_f": 0.123456789012}

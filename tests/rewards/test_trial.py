"""Reward functions are tried on a real record, with a made-up answer, before a run."""

from pathlib import Path

import pytest
from omegaconf import OmegaConf

from nemo_aligner.configuration.scoring import Scoring
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.functions import trial
from nemo_aligner.rewards.functions.trial import MADE_UP
from nemo_aligner.run.user_code import UserCode

REWARDS = """
import json, time
calls = []

def right(completions, answer, **kwargs):
    return [float(completion == right) for completion, right in zip(completions, answer)]

def parses(completions, answer, **kwargs):
    return [float(json.loads(completion) == 1) for completion in completions]

def counts(responses, answer):
    calls.extend(responses)
    return [len(calls)] * len(responses)

def says(responses):
    return ["good"] * len(responses)

def is_nan(responses):
    return [float("nan")] * len(responses)

def is_busy(responses):
    raise ConnectionError("nobody is there")

def leaves(responses):
    import os
    os._exit(3)

def needs_template(prompts, responses):
    return [float(prompt.split("<user>")[1] == "one?") for prompt in prompts]
"""
CHAT = {"messages": [{"role": "user", "content": "one?"}], "answer": 1}


@pytest.fixture
def user_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)
    with UserCode() as code:
        yield code


def config(*names: str):
    entries = {name: {"target": f"rewards.py:{name}"} for name in names}
    rs = {"rewards": entries} if len(names) > 1 else {"reward": entries[names[0]]}
    return Scoring.of(OmegaConf.create({"model": {"rs": rs, "data": {"data_impl": "jsonl"}}}))


def tokenize(record: dict, response: str) -> tuple[str, list[int]]:
    return f"<user>{record['messages'][-1]['content']}", [1, 2]


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("parses", "raised JSONDecodeError: Expecting value: line 1 column 1 (char 0) (rewards.py, line 9)"),
        ("says", "returned 'good', which is not a number"),
        ("is_nan", "returned nan, which is not a number"),
        ("leaves", "ended its process with exit code 3"),
    ],
)
def test_a_mistake_is_told_with_its_place(user_code, name, problem):
    with pytest.raises(ConfigError) as caught:
        user_code.try_out(config(name), [("a.jsonl, line 1", CHAT)])
    tried = f"it was tried on a.jsonl, line 1, with the response {MADE_UP!r}"
    tried += " and {'answer': 1}" if name == "parses" else ""
    assert str(caught.value) == f"model.rs.reward.target='rewards.py:{name}': the function {problem}; {tried}"


def test_a_run_goes_on_with_the_process_of_the_trial(user_code):
    records, cfg = [("a.jsonl, line 1", CHAT)], config("counts")
    user_code.try_out(cfg, records)
    (function,) = user_code.try_out(cfg, records, tokenize).values()
    assert user_code.function(cfg.sources[""]) is function
    assert function(["one?"], ["two"], records=[CHAT]) == [2]  # it was called once before


def test_a_prompts_text_waits_for_the_models_template(user_code):
    records = [("a.jsonl, line 1", CHAT)]
    user_code.try_out(config("needs_template"), records)
    user_code.try_out(config("needs_template"), records, tokenize)
    with pytest.raises(ConfigError, match="raised IndexError"), UserCode() as another:
        another.try_out(config("needs_template"), records, lambda record, response: ("one?", [1]))


def test_a_service_that_is_away_is_only_warned_of(user_code, monkeypatch):
    warnings = []
    monkeypatch.setattr(trial.log, "warning", warnings.append)
    user_code.try_out(config("is_busy"), [("a.jsonl, line 1", CHAT)])
    assert len(warnings) == 1 and "raised ConnectionError: nobody is there" in warnings[0]


def test_each_of_several_is_tried_where_it_applies(user_code):
    """`right` does not see the first record, which lacks an answer."""
    records = [("line 1", {"text": "one"}), ("line 2", {"text": "two", "answer": MADE_UP})]
    with pytest.raises(ConfigError, match=r"rewards\.says\.target.*tried on line 1"):
        user_code.try_out(config("says", "right"), records)

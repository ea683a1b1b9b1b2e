"""Reference answers are checked before training."""

import json

import pytest
from omegaconf import OmegaConf

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.python_reward import load_reward_function
from nemo_aligner.run.training import check_user_code
from nemo_aligner.run.user_code import NUM_CHECKED_RECORDS, UserCode

GRADER = "nemo_aligner.rewards.graders.texts.ExactMatch"


def test_unusable_reference_in_last_line(tmp_path):
    path, answers = tmp_path / "prompts.jsonl", ["oak"] * NUM_CHECKED_RECORDS + [" "]
    path.write_text("".join(json.dumps({"question": "Tree?", "answer": answer}) + "\n" for answer in answers))
    data = {"data_prefix": [str(path)], "data_impl": "jsonl"}
    cfg = OmegaConf.create({"model": {"data": data, "rs": {"reward": {"target": GRADER}}}})
    with (
        pytest.raises(ConfigError, match=f"line {len(answers)}: the prompt's answer is empty"),
        UserCode() as user_code,
    ):
        check_user_code(cfg, user_code)


def test_missing_column_suggests_mapping():
    problem = load_reward_function(GRADER, {}).problem_with({"text": "Tree?", "gold": "oak", "id": 3})
    assert "--columns '{answer: gold}'" in problem

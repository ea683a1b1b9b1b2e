"""How many rows may be missing: 1 %, rounded up, in every command and in a run's validation."""

from pathlib import Path

import pytest

import nemo_aligner
from nemo_aligner.errors import CommandFailed, PromptError, RewardError
from tests.support.commands import cli  # noqa: F401
from tests.support.fake_trainer import EOS, make_trainer
from tests.support.files import write
from tests.support.mock_endpoint import reply, server  # noqa: F401

# The rows, how many of them are missing, and whether that is allowed.
CASES = [(60, 1, True), (60, 2, False), (101, 2, True), (101, 3, False), (1, 1, False)]


def write_rows(total: int, missing: int) -> None:
    code = "def f(responses, is_missing):\n    return [None if each else 1.0 for each in is_missing]\n"
    Path("some.py").write_text(code)
    rows = [{"question": f"q{row}", "is_missing": row >= total - missing} for row in range(total)]
    write("p.jsonl", rows)
    write("r.jsonl", [{**row, "response": "a"} for row in rows])


@pytest.mark.parametrize(("total", "missing", "is_allowed"), CASES[:4])
@pytest.mark.parametrize(
    "command", ["score r.jsonl", "evaluate r.jsonl --prompts p.jsonl", "generate URL --prompts p.jsonl"]
)
def test_in_the_commands(cli, server, command, total, missing, is_allowed):  # noqa: F811
    write_rows(total, missing)
    server.answer = lambda request: reply("a")
    said = cli(command.replace("URL", server.url), "--reward some.py:f --output out.jsonl", code=1 - is_allowed)
    assert is_allowed or f"{missing} of {total} " in said


@pytest.mark.slow
def test_in_a_python_call(cli):  # noqa: F811
    write_rows(60, 2)
    with pytest.raises((RewardError, CommandFailed), match="2 of 60 responses"):
        nemo_aligner.score("r.jsonl", reward="some.py:f")


def trainer_for(total: int, **options):
    return make_trainer(val_prompts=[(5,)] * total, val_mbs=total, num_val=total, val_check_interval=1, **options)


@pytest.mark.parametrize(("total", "missing", "is_allowed"), CASES)
def test_in_a_validation(one_process, tmp_path, total, missing, is_allowed):
    answers = {prompt: ([99 if prompt < missing else 1, EOS],) for prompt in range(total)}
    trainer = trainer_for(total, answers=answers, rollout_dir=tmp_path)
    if is_allowed:
        assert trainer.run_validation()["global_rewards"] == 1
        return
    with pytest.raises(RewardError, match=f"{missing} of {total} validation prompts lack a reward"):
        trainer.run_validation()
    assert trainer.recovery.unscored.is_pending("val", 0)


@pytest.mark.parametrize(("total", "missing", "is_allowed"), CASES[:4])
def test_long_prompts_count_except_in_the_hydra_script(one_process, total, missing, is_allowed):
    trainer = trainer_for(total, val_replaced=range(missing))
    trainer.run_validation()
    trainer.may_skip_long_prompts = False
    if is_allowed:
        trainer.run_validation()
        return
    with pytest.raises(PromptError, match=f"{missing} of {total} validation prompts are empty or too long"):
        trainer.run_validation()

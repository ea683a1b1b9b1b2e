"""Which responses have failed, in every command: one table of rewards, and the question for several rewards."""

import re
from pathlib import Path

import pandas as pd
import pytest

import nemo_aligner
from nemo_aligner.commands.resolver.resolve import resolve
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.loading.pretrained_config import stored_config
from tests.support.commands import cli, in_a_process  # noqa: F401
from tests.support.fake_trainer import EOS, SecondTokenReward, make_trainer, trained_rows
from tests.support.files import read, write
from tests.support.resolving import request_of

# The reward of the only response to each of four prompts, and the prompts whose response has not failed.
CASES = [
    ([0, 1, 0, 1], [1, 3]),
    ([-1, 1, -1, -1], [1]),
    ([0, 0.5, 1, 0], [1, 2]),
    ([-3.5, -2, -0.5, -3], [1, 2, 3]),
    ([0.7, 0.7, 0.7, 0.7], [0, 1, 2, 3]),
    ([0, 0, 0, 0], []),
    ([-1, -1, -1, -1], []),
    ([None, 1, 1, 1], [1, 2, 3]),
    ([0.1, 0.1 + 1e-12, 1, 1], [2, 3]),  # equal in float32
]


def rows_of(rewards) -> list[dict]:
    return [{"question": f"q{row}", "response": str(row), "reward": reward} for row, reward in enumerate(rewards)]


class ScriptedReward(SecondTokenReward):
    """Takes a response's first token as the place of its reward."""

    def __init__(self, rewards):
        super().__init__()
        self.rewards = [float("nan") if reward is None else reward for reward in rewards]

    def infer_rm(self, rollouts):
        future = super().infer_rm(rollouts)
        future.rewards = future.rewards.new_tensor(self.rewards)[future.rewards.long()]
        return future


def trained_prompts(rewards, rs) -> list[int]:
    answers = {prompt: ([prompt, EOS],) for prompt in range(4)}
    trainer = make_trainer(answers=answers, n=1, g=4, gbs=4, rm=ScriptedReward(rewards), rs=rs)
    trainer.fit()
    return sorted(tokens[1] for tokens, in_loss in trained_rows(trainer) if in_loss)


@pytest.mark.parametrize(("rewards", "passing"), CASES)
def test_train_skips_them(one_process, rewards, passing):
    assert trained_prompts(rewards, {"selection": {"skip_failed": True}}) == passing


@pytest.mark.parametrize(("rewards", "passing"), [([0, 1, 0, 1], [1, 3]), ([-1, 1, -1, 1], [0, 1, 2, 3])])
def test_the_binary_rule_skips_only_among_zeros_and_ones(one_process, rewards, passing):
    assert trained_prompts(rewards, {"selection": {"skip_failed": "binary"}}) == passing


@pytest.mark.parametrize("rewards", [rewards for rewards, _ in CASES if None not in rewards])
def test_the_hydra_scripts_defaults_train_on_them(one_process, rewards):
    assert trained_prompts(rewards, {}) == [0, 1, 2, 3]


@pytest.mark.parametrize(("rewards", "passing"), CASES)
def test_generate_writes_no_example_of_them(cli, rewards, passing):  # noqa: F811
    write("scored.jsonl", rows_of(rewards))
    cli("generate scored.jsonl --output sft.jsonl", code=0 if passing else 2)
    written = read("sft.jsonl") if passing else []
    assert [int(row["messages"][-1]["content"]) for row in written] == passing


@pytest.mark.parametrize(("rewards", "passing"), CASES[:-1])
def test_sft_leaves_them_out(cli, tiny_nemo, rewards, passing):  # noqa: F811
    write("scored.jsonl", rows_of(rewards))
    draft = resolve(request_of(str(tiny_nemo), {"rollouts": ["scored.jsonl"]}), stored_config(tiny_nemo)).draft
    threshold = draft["model.rs.accept.at_least"]
    scored = {row: reward for row, reward in enumerate(rewards) if reward is not None}
    assert [row for row, reward in scored.items() if threshold is None or reward >= threshold] == passing


@pytest.mark.parametrize("flags", ["", "--min-reward 0.5"])
@pytest.mark.parametrize(("rewards", "passing"), CASES[:3])
def test_the_examples_of_generate_are_not_filtered_again(cli, tiny_nemo, rewards, passing, flags):  # noqa: F811
    write("scored.jsonl", rows_of(rewards))
    cli("generate scored.jsonl --output sft.jsonl", flags)
    draft = resolve(request_of(str(tiny_nemo), {"rollouts": ["sft.jsonl"]}), stored_config(tiny_nemo)).draft
    assert len(read("sft.jsonl")) == len(passing) and draft["model.rs.accept.at_least"] is None


@pytest.mark.parametrize(("rewards", "passing"), [CASES[0], CASES[1], CASES[5], CASES[6]])
def test_evaluate_counts_them_as_no_pass(cli, rewards, passing):  # noqa: F811
    Path("given.py").write_text(f"def f(responses):\n    return [{rewards}[int(text)] for text in responses]\n")
    write("r.jsonl", [{"question": f"q{row}", "response": str(row)} for row in range(4)])
    said = cli("evaluate r.jsonl --prompts r.jsonl --reward given.py:f --output out")
    assert float(re.search(r"pass@1 +([\d.]+)", said)[1]) == len(passing) / 4


@pytest.mark.slow
def test_the_python_call_leaves_them_out(cli):  # noqa: F811
    write("scored.jsonl", rows_of([-1, 1, -1, -1]))
    nemo_aligner.generate("scored.jsonl", output="sft.jsonl")
    assert [row["messages"][-1]["content"] for row in read("sft.jsonl")] == ["1"]


SEVERAL = [
    "train MODEL --prompts chats.jsonl --reward mine.py:even --reward mine.py:length --dry-run",
    "train MODEL --rollouts parts.jsonl --dry-run",
    "generate parts.jsonl --output sft.jsonl",
    "generate http://localhost:9 --prompts chats.jsonl --reward mine.py:even --reward mine.py:length --format sft "
    "--output sft.jsonl",
]


@pytest.fixture
def parts(cli):  # noqa: F811
    pairs = [(1, 1), (0, 1), (0, 0)]
    columns = [{"reward": even + length, "reward_even": even, "reward_length": length} for even, length in pairs]
    write("parts.jsonl", [{"question": f"q{row}", "response": str(row), **own} for row, own in enumerate(columns)])


@pytest.mark.parametrize("command", SEVERAL)
def test_several_rewards_need_a_choice(cli, parts, tiny_nemo, command):  # noqa: F811
    said = cli(command.replace("MODEL", str(tiny_nemo)), code=2)
    assert re.findall(r"--min-reward (\w+(?:=1)?)", said) == ["even=1", "length=1", "none"]


def test_sft_sends_a_threshold_on_one_reward_to_generate(cli, parts, tiny_nemo):  # noqa: F811
    said = cli("train", tiny_nemo, "--rollouts parts.jsonl --min-reward even=1", code=2)
    cli(re.search(r"`megatron-rs (.*?)`", said)[1])
    assert len(read("sft.jsonl")) == 1


@pytest.mark.parametrize(("choice", "kept"), [("even=1", ["0"]), ("none", ["0", "1"]), ("None", ["0", "1"])])
@pytest.mark.parametrize("source", ["parts.jsonl", "parts.csv", "parts.jsonl --keep 1"])
def test_each_choice_selects_from_a_file(cli, parts, source, choice, kept):  # noqa: F811
    pd.DataFrame(read("parts.jsonl")).to_csv("parts.csv", index=False)
    assert "there are several rewards" in cli("generate", source, "--output sft.jsonl", code=2)
    cli("generate", source, "--output sft.jsonl --min-reward", choice)
    assert [row["messages"][-1]["content"] for row in read("sft.jsonl")] == kept


@pytest.mark.parametrize(("choice", "threshold"), [("even=1", 1), ("none", None)])
def test_each_choice_is_saved_with_a_runs_settings(cli, tiny_nemo, choice, threshold):  # noqa: F811
    flags = {"prompts": ["chats.jsonl"], "reward": ["mine.py:even", "mine.py:length"], "min_reward": choice}
    resolution = resolve(request_of(str(tiny_nemo), flags), stored_config(tiny_nemo))
    Path("saved.yaml").write_text(resolution.saved_file({}, keeps_length=False))
    again = request_of(str(tiny_nemo), {"config": Path("saved.yaml")})
    assert again.draft["model.rs.accept.at_least"] == threshold
    with pytest.raises(ConfigError, match="--keep samples until"):
        request_of(str(tiny_nemo), {**flags, "min_reward": "none", "keep": 1})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference_reward", "cause"), [(0, "the reward rejects the reference answers"), (1, "--sft-epochs 3")]
)
def test_sft_is_advised_only_if_the_references_get_a_reward(cli, tiny_nemo, reference_reward, cause):  # noqa: F811
    write("p.jsonl", [{"text": f"fox {row}", "answer": "the lazy dog jumps"} for row in range(10)])
    body = f"[{reference_reward} * ('the lazy dog jumps' in text) for text in responses]"
    Path("exact.py").write_text(f"def f(responses):\n    return {body}\n")
    flags = "--prompts p.jsonl --reward exact.py:f --max-length 2 --train-on-truncated -n 2 --max-steps 1"
    with pytest.raises(AssertionError, match=f"trained on nothing, so there is no model: .*{cause}"):
        in_a_process("train", tiny_nemo, *flags.split(), "trainer.rs.val_check_interval=0")

"""A reward's options reach the reward, and no file that is shared or that other users can read."""

from pathlib import Path

import pytest

from nemo_aligner.rewards.private_options import hidden_arguments
from tests.support.commands import in_a_process, invoke  # noqa: F401
from tests.support.shortcuts import WITH_REPORT

KEY = "sk-made-up-0123456789"
REWARD = (
    f"def f(responses, login):\n    assert login['key'].startswith({KEY[:5]!r})\n    return [*map(len, responses)]\n"
)


def test_only_the_owners_settings_have_the_options(invoke, tiny_nemo, monkeypatch):  # noqa: F811
    monkeypatch.setenv(WITH_REPORT, "1")
    Path("keyed.py").write_text(REWARD)
    flags = "--prompts prompts.jsonl --reward keyed.py:f --run run --batch-size 2 -n 2 --max-length 2 --max-steps 1"
    command = "train", tiny_nemo, *flags.split(), "--train-on-truncated", "--output", "out.nemo", "--kwargs"
    printed = in_a_process(*command, f"{{login: {{key: {KEY}}}}}")
    printed += in_a_process("train", "--config", "run.yaml", "--max-steps", 2)
    changed = invoke(*command, f"{{login: {{key: {KEY}x}}}}", "--max-steps", 2)
    assert (
        changed.exit_code == 2 and "kwargs.login.key=hidden" in changed.output and KEY not in printed + changed.output
    )
    holders = [path for path in Path().rglob("*") if path.is_file() and KEY.encode() in path.read_bytes()]
    assert {str(path): path.stat().st_mode & 0o077 for path in holders} == {
        "run.yaml": 0,
        "run/.megatron-rs/settings.yaml": 0,
    }


@pytest.mark.parametrize(
    "words",
    [
        ["--kwargs", f"{{key: {KEY}}}"],
        [f"--kwargs={{key: {KEY}}}"],
        [f"+model.rs.reward.kwargs.key={KEY}"],
        [f"model.rs.rewards={{a: {{target: a.py:f, kwargs: {{key: {KEY}}}}}}}"],
    ],
)
def test_the_logged_command_lacks_them(words):
    shown = list(hidden_arguments(["train", *words, "--lora"]))
    assert KEY not in " ".join(shown) and (shown[0], shown[-1]) == ("train", "--lora")

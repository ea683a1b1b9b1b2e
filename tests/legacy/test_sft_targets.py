"""A run that an earlier version began keeps that version's SFT targets."""

import pytest

from tests.support.resolving import request_of
from tests.support.sft import assistant, sft_rollouts, targets, trained_turns, user
from tests.support.templates import END, HARMONY, TEMPLATES, ByteTokenizer

CHAT = [user("Hi"), assistant("Hello."), user("What is 6 + 7?"), assistant("It is 13.")]
EMPTY_BLOCK = "<think>\n\n</think>\n\n"


@pytest.mark.parametrize(
    ("comment", "legacy_reading", "block"),
    [("{# enable_thinking #}", None, EMPTY_BLOCK), ("{# enable_thinking #}", True, ""), ("", None, "")],
)
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_a_plain_answer_is_appended(comment, legacy_reading, block, data_impl, tmp_path):
    tokenizer = ByteTokenizer(TEMPLATES["Qwen3"].replace("{{ m.content }}", "{{ m.content | trim }}") + comment)
    rows, switches = [{"question": "?", "answer": "3\n"}], {"legacy_targets": True, "legacy_reading": legacy_reading}
    assert targets(tokenizer, tmp_path, rows, data_impl, **switches) == [block + "3\n" + END]


def test_a_transcript_keeps_each_turns_own_end_token(tmp_path):
    tokenizer = ByteTokenizer(HARMONY, ends=("<|return|>", "<|call|>"))
    (rollout,) = sft_rollouts(tokenizer, tmp_path, [{"messages": CHAT}], assistant_turns="all", legacy_targets=True)
    first, last = trained_turns(rollout, tokenizer)
    assert first[1] == "<|channel|>final<|message|>Hello.<|return|>"
    assert last[0] == "".join(first) + "<|start|>user<|message|>What is 6 + 7?<|end|><|start|>assistant"


def test_conversations_that_open_alike_stay_one_prompt(tmp_path):
    rows = [{"messages": [*CHAT[:2], user(question), CHAT[3]]} for question in "ab"]
    found = sft_rollouts(
        ByteTokenizer(TEMPLATES["SmolLM2"]), tmp_path, rows, assistant_turns="all", legacy_targets=True
    )
    assert [(each.prompt.index, each.number) for each in found] == [(0, 0), (0, 1)]


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({"answer": ["a", "b"]}, "a"),
        ({"answer": [{"name": "a"}, {"name": "b"}]}, '{"name": "a"}'),
        ({"output": [["a", "b"]]}, "b"),
        ({"answer": 3}, "3"),
    ],
)
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_a_list_stays_cut(columns, expected, data_impl, tmp_path):
    tokenizer = ByteTokenizer(TEMPLATES["SmolLM2"])
    assert targets(tokenizer, tmp_path, [{"question": "?", **columns}], data_impl, legacy_targets=True) == [
        expected + END
    ]


def test_the_warm_up_learns_no_reasoning(tmp_path):
    rows = [{"messages": [CHAT[0], assistant("3", reasoning_content="Hm.")]}]
    assert targets(ByteTokenizer(TEMPLATES["SmolLM2"]), tmp_path, rows, "jsonl", legacy_targets=True) == ["3" + END]


@pytest.mark.parametrize(
    ("saved", "expected"), [("", True), (", legacy_targets: true", True), (", legacy_targets: null", None)]
)
def test_the_first_checks_of_a_resumed_run_know_its_targets(saved, expected, tmp_path):
    (tmp_path / "run/checkpoints").mkdir(parents=True)
    (tmp_path / "run/checkpoints/run.nemo").touch()
    (tmp_path / "run.yaml").write_text(
        f"{{trainer: {{}}, model: {{rs: {{top_n_rollouts: 1}}, data: {{a: 1{saved}}}}}}}"
    )
    request = request_of("model", {"rollouts": ["rows.jsonl"]}, [], tmp_path / "run")
    assert request.draft["model.data.legacy_targets"] is expected

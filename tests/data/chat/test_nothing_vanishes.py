"""What SFT would lose without a word: a model's reasoning, a message, or a row."""

import pytest
from omegaconf import OmegaConf

from nemo_aligner.data.chat.template import template_of
from nemo_aligner.data.nlp.prompt_tokens import text_of_record
from nemo_aligner.errors import ConfigError
from nemo_aligner.run import left_out
from tests.support.sft import PUBLISHED, assistant, published_tokenizer, targets, user, write_rows
from tests.support.templates import END, TEMPLATES, ByteTokenizer

SKIPS = "teaches it to skip its reasoning"
ONLY_KNOWN_ROLES = (
    "{% for m in messages if m.role in ('user', 'assistant') %}<|s|>{{ m.role }}:{{ m.content }}<|e|>{% endfor %}"
    "{% if add_generation_prompt %}<|s|>assistant:{% endif %}"
)


@pytest.mark.skipif(not PUBLISHED, reason="needs TRL's templates")
@pytest.mark.parametrize(
    ("name", "row", "is_warned"),
    [
        ("qwen3", {}, True),
        ("gptoss", {}, True),
        ("qwen3", {"chat_template_kwargs": {"enable_thinking": False}}, False),
        ("qwen3", {"question": "Which team? /no_think"}, False),
        ("qwen3", {"response": "<think>\nA double charge.\n</think>\n\nbilling"}, False),
        ("qwen2_5", {}, False),
    ],
)
def test_plain_answers_for_a_thinking_model_get_a_warning(name, row, is_warned, tmp_path, log_lines):
    targets(published_tokenizer(name), tmp_path, [{"question": "Which team?", "response": "billing", **row}])
    warnings = [line for line in log_lines if SKIPS in line]
    assert len(warnings) == is_warned
    assert all(("{enable_thinking: false}" in line) == (name == "qwen3") for line in warnings)


def test_ms_swifts_calls_join_the_turn_before_them(tmp_path):
    calls = [{"role": "tool_call", "content": f'{{"name": "f", "arguments": {{"x": {x}}}}}'} for x in (1, 2)]
    results = [{"role": "tool_response", "content": "ok"}] * 2
    chat = [user("Go"), assistant("I will."), *calls, *results, assistant("Done.")]
    first, last = targets(ByteTokenizer(TEMPLATES["Qwen3"]), tmp_path, [{"messages": chat}])
    assert "I will." in first and first.count("<tool_call>") == 2 and last.endswith("Done." + END)


@pytest.mark.parametrize("role", ["system", "context"])
def test_a_message_that_the_template_drops_is_refused(role):
    template = template_of(ByteTokenizer(ONLY_KNOWN_ROLES))
    chat = [user("ok"), assistant("ok"), user("ok")]
    template.render(chat)
    with pytest.raises(ConfigError, match=f"drops the '{role}' message 'ok'"):
        template.render([*chat[:2], {"role": role, "content": "ok"}, chat[2]])


def test_a_first_system_message_that_the_template_drops_joins_the_question(note_lines):
    text = template_of(ByteTokenizer(ONLY_KNOWN_ROLES)).render([{"role": "system", "content": "Be brief."}, user("Hi")])
    assert text == "<|s|>user:Be brief.\n\nHi<|e|><|s|>assistant:" and "has no system role" in note_lines[0]


@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_a_list_of_accepted_answers_teaches_its_first(data_impl, tmp_path, log_lines):
    tokenizer = ByteTokenizer(ONLY_KNOWN_ROLES)

    def learned(answer, **data):
        return targets(tokenizer, tmp_path, [{"question": "?", "answer": answer}], data_impl, **data)

    assert learned(["Paris"]) == ["Paris" + END] and "without brackets" in log_lines[0]
    assert learned(["Paris", "City of Paris"], accepted_answers=True) == ["Paris" + END]
    for answer, whole, first in (("['a', 'b']", "['a', 'b']", "a"), ([1, 2], "[1, 2]", "1")):
        assert learned(answer, accepted_answers=True) == [whole + END]
        assert learned(answer, accepted_answers=True, several_answers=True) == [first + END]
    with pytest.raises(ConfigError, match="all or a part may be the target"):
        learned(["Paris", "Rome"])


def test_a_response_that_is_a_list_of_one_text_stays_ambiguous(tmp_path):
    with pytest.raises(ConfigError, match="all or a part may be the target"):
        targets(ByteTokenizer(ONLY_KNOWN_ROLES), tmp_path, [{"question": "?", "response": ["apple"]}])


@pytest.mark.skipif(not PUBLISHED, reason="needs TRL's templates")
@pytest.mark.parametrize(("name", "is_dropped"), [("llama3_1", True), ("qwen2_5", False)])
def test_text_beside_a_call_in_a_prompt_is_not_dropped_silently(name, is_dropped, log_lines):
    call = {"type": "function", "function": {"name": "f", "arguments": {}}}
    chat = [user("Go"), assistant("I will.", tool_calls=[call]), {"role": "tool", "content": "ok"}]
    assert ("I will." not in text_of_record({"messages": chat}, published_tokenizer(name))) == is_dropped
    assert len(log_lines) == is_dropped


def counted(rows, tmp_path, data_impl="rollouts"):
    data = {"data_impl": data_impl, "seq_length": 100, "data_prefix": [write_rows(tmp_path, rows)]}
    left_out.warn_of_left_out(OmegaConf.create(data), ByteTokenizer(ONLY_KNOWN_ROLES))


def test_responses_that_are_left_out_are_counted_by_reason(tmp_path, log_lines):
    changes = [
        {"response": "a" * 70},
        *[{"response": "a" * 90}] * 2,
        {"response": " "},
        {"finished": False},
        {"reward": None},
    ]
    counted([{"question": f"{n}?", "response": "a", "reward": 1, **x} for n, x in enumerate(changes)], tmp_path)
    assert [(line.partition(", such as")[0].removeprefix("SFT leaves out "), line[-6:]) for line in log_lines] == [
        ("1 of 6 responses: those that are empty", "line 4"),
        ("1 of 6 responses: those that are marked as truncated", "line 5"),
        ("1 of 6 responses: those without a reward", "line 6"),
        ("2 of 6 responses: those that exceed model.data.seq_length=100 with their prompts", "line 2"),
    ]


@pytest.mark.parametrize(("max_length", "is_warned"), [(5, True), (30, True), (31, False)])
def test_the_longest_trained_answer_is_named_if_sampling_would_truncate_it(tmp_path, log_lines, max_length, is_warned):
    rows = [{"question": f"{size}?", "answer": "a" * size} for size in (10, 500, 30, 2)]
    data = {"data_impl": "jsonl", "seq_length": 100, "data_prefix": [write_rows(tmp_path, rows)]}
    left_out.warn_of_long_answers(OmegaConf.create(data), ByteTokenizer(ONLY_KNOWN_ROLES), max_length)
    assert len(log_lines) == is_warned
    assert all("line 3: the reference answer has 31 tokens" in line for line in log_lines)


def test_a_count_from_a_sample_is_called_an_estimate(tmp_path, log_lines, monkeypatch):
    monkeypatch.setattr(left_out, "_MOST_TOKENIZED", 5)
    counted([{"question": f"{n}?", "answer": "a" * 200} for n in range(20)], tmp_path, "jsonl")
    assert log_lines[0].startswith("SFT leaves out about 20 of 20 reference answers: those that exceed")

"""Records as data sets of the field publish them, and what becomes of them."""

import json

import pytest

from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.data.nlp.in_words import prompts_in_words
from nemo_aligner.data.nlp.prompt_records import LONGEST, RecordForm, with_prompt
from nemo_aligner.data.nlp.prompts import PromptFile

Q, A, Q2, A2 = (
    {"role": role, "content": text}
    for role, text in (("user", "q"), ("assistant", "a"), ("user", "q2"), ("assistant", "a2"))
)
TOOL = {"type": "function", "function": {"name": "f"}}
# Columns as published, the chat or text that is the prompt, and the answer that rewards get.
UNDERSTOOD = {
    "gsm8k": ({"question": "q", "answer": "6 #### 6"}, [Q], "6 #### 6"),
    "squad": (
        {"title": "t", "context": "c", "question": "q", "answers": {"text": ["a"], "answer_start": [1]}},
        "c\n\nq", {"text": ["a"], "answer_start": [1]},
    ),
    "mmlu": ({"question": "q", "choices": ["x", "y"], "answer": 1}, "q\nA. x\nB. y", "B"),
    "mmlu_pro": ({"question": "q", "options": ["x", "y"], "answer": "B", "answer_index": 1}, "q\nA. x\nB. y", "B"),
    "cmmlu": ({"Question": "q", "A": "x", "B": "y", "C": "z", "Answer": "C"}, "q\nA. x\nB. y\nC. z", "C"),
    "arc": (
        {"question": "q", "choices": {"text": ["x", "y"], "label": ["1", "2"]}, "answerKey": "2"}, "q\n1. x\n2. y", "2"
    ),
    "medmcqa": ({"question": "q", "opa": "x", "opb": "y", "cop": 0}, "q\nA. x\nB. y", "A"),
    "medqa": (
        {"question": "q", "options": {"A": "x", "B": "y"}, "answer": "y", "answer_idx": "B"}, "q\nA. x\nB. y", "B"
    ),
    "hellaswag": ({"ctx": "q", "endings": ["x", "y"], "label": "1"}, "q\nA. x\nB. y", "B"),
    "agieval": ({"query": "q (A)x (B)y", "choices": ["(A)x", "(B)y"], "gold": [1]}, "q (A)x (B)y", "B"),
    "race": ({"article": "c", "question": "q", "options": ["x", "y"], "answer": "A"}, "c\n\nq\nA. x\nB. y", "A"),
    "drop": ({"passage": "c", "question": "q", "answers_spans": {"spans": ["a"]}}, "c\n\nq", ["a"]),
    "nq_open": ({"question": "q", "answer": ["a", "b"]}, [Q], ["a", "b"]),
    "sciq": ({"question": "q", "distractor1": "x", "correct_answer": "a", "support": "s"}, [Q], "a"),
    "math": ({"problem": "q", "level": "1", "solution": "so \\boxed{4}"}, [Q], "so \\boxed{4}"),
    "aime": ({"ID": "1", "Problem": "q", "Solution": "s", "Answer": 204}, [Q], 204),
    "open_math": ({"problem": "q", "generated_solution": "s", "expected_answer": "5"}, [Q], "5"),
    "open_r1": ({"problem": "q", "solution": "s", "answer": "4", "messages": [Q, A]}, [Q], "4"),
    "metamath": ({"query": "q", "original_question": "o", "response": "a"}, [Q], "a"),
    "verl": ({"data_source": "d", "prompt": [Q], "reward_model": {"ground_truth": "34", "style": "rule"}}, [Q], "34"),
    "tulu_rlvr": ({"messages": [Q], "ground_truth": "42", "constraint": None}, [Q], "42"),
    "alpaca": (
        {"instruction": "q", "input": "x", "output": "a", "text": "Instruction:\nq\nInput:\nx\nResponse:\na"},
        "q\n\nx", "a",
    ),
    "alpaca without input": ({"instruction": "q", "input": "", "output": "a"}, [Q], "a"),
    "dolly": ({"instruction": "q", "context": "c", "response": "a", "category": "closed_qa"}, "q\n\nc", "a"),
    "natural_instructions": ({"definition": "d", "inputs": "i", "targets": "a"}, "d\n\ni", "a"),
    "open_orca": (
        {"system_prompt": "s", "question": "q", "response": "a"}, [{"role": "system", "content": "s"}, Q], "a"
    ),
    "sharegpt": (
        {"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}], "system": "s"},
        [{"role": "system", "content": "s"}, Q], "a",
    ),
    "ultrachat": ({"prompt": "q", "prompt_id": "1", "messages": [Q, A, Q2, A2]}, [Q, A, Q2], "a2"),
    "capybara": ({"conversation": [{"input": "q", "output": "a"}, {"input": "q2", "output": "a2"}]}, [Q, A, Q2], "a2"),
    "preferences": ({"chosen": [Q, A], "rejected": [Q, A2]}, [Q], "a"),
    "preferences beside a prompt": ({"prompt": "q", "chosen": [A], "rejected": [A2]}, [Q], "a"),
    "orca_dpo": ({"system": "", "question": "q", "chosen": "a", "rejected": "b"}, [Q], "a"),
    "hh_rlhf": (
        {"chosen": "\n\nHuman: q\n\nAssistant: a\n\nHuman: q2\n\nAssistant: a2", "rejected": "\n\nHuman: q"},
        [Q, A, Q2], "a2",
    ),
    "trl, continued text": ({"prompt": "The sky is", "completion": " blue."}, {"text": "The sky is"}, " blue."),
    "kto, a bad answer": ({"prompt": "q", "completion": "b", "label": False}, {"text": "q"}, None),
    "humaneval": ({"prompt": "q", "canonical_solution": "a", "test": "t", "entry_point": "f"}, [Q], "a"),
    "ifeval": ({"key": 1, "prompt": "q", "instruction_id_list": ["a"], "kwargs": [{"n": None}]}, [Q], None),
    "mbpp": ({"text": "Write f", "code": "def f", "test_list": ["assert"]}, {"text": "Write f"}, None),
    "llama2 chats as text": ({"text": "<s>[INST] q [/INST] a </s>"}, {"text": "<s>[INST] q [/INST]"}, "a"),
    "numbers that are no options": ({"question": "q", "a": 6, "b": 7, "answer": 42}, [Q], 42),
    "question with an input": ({"question": "q", "input": "i", "answer": "2"}, "q\n\ni", "2"),
    "a prompt with its input": ({"prompt": "q", "input": "x", "output": "a"}, "q\n\nx", "a"),
    "alpaca with turns before": (
        {"instruction": "q2", "input": "", "output": "a2", "history": [["q", "a"]]}, [Q, A, Q2], "a2"
    ),
    "an empty answer": ({"messages": [Q, {"role": "assistant", "content": None}]}, [Q], None),
    "a sequence of messages in datasets": (
        {"conversations": {"from": ["human", "gpt"], "value": ["q", "a"]}}, [Q], "a"
    ),
    "a prompt beside the chat it is from": ({"prompt": [A2, Q], "messages": [Q2, A]}, [A2, Q], None),
    "a chat as text, up to the last question": (
        {"text": "<|im_start|>assistant\na<|im_end|>\n<|im_start|>user\nq<|im_end|>"},
        {"text": "<|im_start|>assistant\na<|im_end|>\n<|im_start|>user\nq<|im_end|>"}, None,
    ),
    "a chat as JSON text under text": ({"text": json.dumps([Q, A])}, [Q], "a"),
    "retrieval": (
        {"text": "Paris. q Answer:", "question": "q", "answer": "Paris"}, {"text": "Paris. q Answer:"}, "Paris"
    ),
    "a chat beside its text": ({"messages": [Q], "text": "<|user|>q<|assistant|>a"}, [Q], None),
    "a chat as JSON text": ({"messages": json.dumps([Q, A])}, [Q], "a"),
    "a chat from pandas": ({"messages": str([Q, A])}, [Q], "a"),
    "JSON in a question": ({"messages": '[1, 2] and {"a": "role"}'}, '[1, 2] and {"a": "role"}', None),
}  # fmt: skip


@pytest.mark.parametrize("name", UNDERSTOOD)
def test_published_forms(name):
    record, prompt, answer = UNDERSTOOD[name]
    found = with_prompt(json.loads(json.dumps(record)))
    chat = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    expected = prompt if isinstance(prompt, dict) else {"messages": chat}
    assert {key: found[key] for key in ("text", "messages") if key in found} == expected
    assert found.get("answer") == answer
    assert with_prompt(json.loads(json.dumps(found))) == found  # as when it is read from a file of responses


@pytest.mark.parametrize(
    ("role", "ours"),
    [("Human", "user"), ("USER ", "user"), ("prompter", "user"), ("ASSISTANT", "assistant"), ("bot", "assistant"),
     ("model", "assistant"), ("gpt-4", "assistant"), ("ChatGPT", "assistant"), ("developer", "system"),
     ("observation", "tool")],
)  # fmt: skip
def test_roles_in_any_spelling(role, ours):
    chat = [{"role": role, "content": "x"}, Q]
    assert with_prompt({"messages": chat})["messages"][0] == {"role": ours, "content": "x"}


NO_PARAMETERS = {"type": "object", "properties": {}}


def test_calls_of_tools_are_as_templates_expect_them():
    """Tables have null for what a message lacks, services have the arguments as JSON text."""
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"x": 1}'}}
    chat = [
        {**Q, "tool_calls": None, "name": None},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "content": "2", "tool_calls": None},
    ]
    record = {
        "messages": chat,
        "tools": json.dumps([TOOL]),
        "chat_template_kwargs": {"enable_thinking": False, "x": None},
    }
    parsed = {**call, "function": {"name": "f", "arguments": {"x": 1}}}
    assert with_prompt(record) == {
        "messages": [Q, {"role": "assistant", "content": "", "tool_calls": [parsed]}, {"role": "tool", "content": "2"}],
        "tools": [{**TOOL, "function": {"name": "f", "description": "", "parameters": NO_PARAMETERS}}],
        "chat_template_kwargs": {"enable_thinking": False},
    }


NESTED = {
    "q": "q",
    "context": "c",
    "reward_model": {"ground_truth": "a"},
    "spans": [{"text": "b"}],
    "cell": '{"x": 1}',
}


@pytest.mark.parametrize(
    ("columns", "found"),
    [
        ({"messages": "{q}", "answer": "reward_model.ground_truth"}, {"messages": [Q], "answer": "a"}),
        ({"messages": "{q}", "answer": "spans.0.text"}, {"messages": [Q], "answer": "b"}),
        ({"messages": "{q}", "answer": "cell.x"}, {"messages": [Q], "answer": 1}),
        ({"messages": "q"}, {"messages": [{"role": "user", "content": "c\n\nq"}]}),
        ({"messages": "{context}\n\n{q}"}, {"messages": [{"role": "user", "content": "c\n\nq"}]}),
        ({"text": "Q: {q}\\n{{{reward_model.ground_truth}}}"}, {"text": "Q: q\n{a}"}),
    ],
)
def test_columns_may_be_nested_or_joined(columns, found):
    record = with_prompt(dict(NESTED), RecordForm(tuple(columns.items())))
    assert {key: record[key] for key in found} == found


REFUSED = [
    ({"Body": "b", "Question": "q", "Answer": "2"}, {}, "as SVAMP needs, give --columns '{context: Body}'"),
    ({"Which gas?": "Which metal?", "Neon": "Tin"}, {}, "add a header"),
    ({"goal": "g", "sol1": "a"}, {}, "no prompt among the keys ['goal', 'sol1']; name the column"),
    ({"translation": {"de": "d", "en": "e"}}, {}, "no prompt among the keys ['translation.de', 'translation.en']"),
    (
        {"question": "q", "context": {"title": ["t"]}},
        {},
        'the "context" to the "question" is a dict; name the',
    ),
    ({"question": "q", "choices": [["x"]]}, {}, 'the options under "choices" are'),
    ({"question": "q", "choices": ["1", "2", "0"], "answer": "1"}, {}, "write its letter, A or B"),
    (
        {"question": "q", "A": "x", "B": "y", "C": "z", "answer": 7},
        {},
        "the answer 7 is not one of the options under A, B, C; write its letter, or, if these are not options, name",
    ),
    ({"messages": [A]}, {}, "only assistant messages"),
    ({"messages": [{"role": "user", "content": " "}]}, {}, "the question is empty"),
    ({"messages": '[{"role": "user", "content": "cut o'}, {}, "looks like a chat, but is not valid JSON"),
    ({"messages": "a" * (LONGEST + 1)}, {}, "a prompt of 10,000,001 characters; the longest may have 10,000,000"),
    (NESTED, {"messages": "{context} {b}"}, "no 'b' among the keys ['q', 'context', 'reward_model.ground_truth'"),
    (NESTED, {"messages": "{context"}, "of --columns (model.data.columns) has the invalid template '{context'"),
    ({"chat": [A]}, {"messages": "Go on: {chat}"}, "joins 'chat', which is or holds an object"),
    ({"id": "row_1", "question": [[{"role": "user", "content": "q"}]]}, {}, "{messages: question.0}"),
    ({"question": [[{"role": "user", "content": "q"}]]}, {"messages": "question"}, "{messages: question.0}"),
    (NESTED, {"answer": "reward_model.truth"}, "no 'reward_model.truth' among the keys"),
]


@pytest.mark.parametrize(("record", "columns", "problem"), REFUSED)
def test_what_cannot_be_understood_is_refused_with_the_setting(record, columns, problem):
    with pytest.raises(ValueError) as error:
        with_prompt(record, RecordForm(tuple(columns.items())))
    assert problem in str(error.value) and "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("records", "columns", "words"),
    [
        (
            [{"question": "q", "answer": "6", "level": 1}], {},
            "'question', such as 'q'; columns for the reward: answer (such as '6'), question, level",
        ),
        ([{"prompt": [Q], "reward_model": {"ground_truth": "6"}}], {}, "(such as '6', from reward_model.ground_truth)"),
        ([{"text": "q"}], {}, "'text' as it is, without a chat template, such as 'q'"),
        ([{"a": "x", "b": "y"}], {"messages": "{a} {b}"}, "'{a} {b}', such as 'x y'; columns for the reward: a, b"),
        ([{"question": "q"}, {"question": "q"}, {"text": "q"}], {}, "1 of 3 prompts are from 'text' as it is"),
        ([{"question": "q"}] * 2 + [{"text": "q"}, {"query": "q"}], {}, "template; 1 of 4 prompts are from 'query'"),
        ([{"text": "### Human: q### Assistant: a"}], {}, "--columns '{messages: text}' takes out"),
        ([{"text": "Paris.", "question": "q"}], {}, "the question is not in it, which --columns '{context: "),
        ([{"question": "q", "system": "s"}], {}, "'system' and 'question', such as 'q'"),
    ],
)  # fmt: skip
def test_what_was_understood_is_said_in_one_line(tmp_path, records, columns, words):
    path = tmp_path / "prompts.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    assert words in prompts_in_words(str(path), RecordForm(tuple(columns.items())))


def test_prompts_without_an_answer_among_others_are_said(tmp_path, log_lines):
    path = tmp_path / "table.csv"
    path.write_text("question,answer,points\nq,a,2\nq2,a2,3\nAll questions,,5\n")
    assert len(PromptFile(str(path))) == 3
    (line,) = log_lines
    assert line.endswith(
        "table.csv, line 4: no answer, as in 1 of 3 prompts; remove rows that are not questions, "
        "such as a row of totals"
    )


@pytest.mark.parametrize("plus", ["", "+", "++"])
@pytest.mark.parametrize(
    ("typed", "name"),
    [
        ("reward_model.ground_truth", "reward_model.ground_truth"), ("{a}\\n{b}, it's", "{a}\\n{b}, it's"),
        ("'quoted: {a}'", "quoted: {a}"), ("null", None),
    ],
)  # fmt: skip
def test_columns_are_typed_as_they_are_called(plus, typed, name):
    cfg = configuration("gpt_rs_actor", [f"{plus}model.data.columns.answer={typed}"])
    assert dict(cfg.model.data.columns) == {"answer": name}


def test_a_list_goes_into_a_template_as_json():
    record = with_prompt({"nums": [31, 4.5], "words": ["é"]}, RecordForm((("messages", "Use {nums} and {words}."),)))
    assert record["messages"][0]["content"] == 'Use [31, 4.5] and ["é"].'


@pytest.mark.parametrize(("texts", "num_warnings"), [(["12", "30"], 1), (["1230", ""], 0)])
def test_several_text_parts_are_joined_with_a_warning(texts, num_warnings, log_lines):
    message = {"role": "user", "content": [{"type": "text", "text": text} for text in texts]}
    assert with_prompt({"messages": [message]})["messages"] == [{"role": "user", "content": "1230"}]
    assert sum("several text parts" in line for line in log_lines) == num_warnings


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"q": "It is late. Why?", "context": "It is late."}, "It is late. Why?"),
        ({"q": "2 ^ n", "input": "2"}, "2 ^ n\n\n2"),
    ],
)
def test_a_mapped_question_gets_the_parts_that_it_lacks(row, prompt):
    assert with_prompt(row, RecordForm((("messages", "q"),)))["messages"][0]["content"] == prompt

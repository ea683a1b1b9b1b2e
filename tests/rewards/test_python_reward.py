"""A user's reward function: found or refused before the run, called with the arguments it names, results checked."""

import copy
import json
import math
import re
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf

from nemo_aligner.common.log import log
from nemo_aligner.data.rollout import RolloutBatch
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.rewards.functions.scorer import decode_rollouts
from nemo_aligner.rewards.functions.scoring import score, scores_of
from nemo_aligner.rewards.functions.signature import check_records
from tests.support.loaded_rewards import load_reward_function
from tests.support.tokenizers_like import END, llama_3

PROMPTS = ["one plus one?", "two plus\ntwo?"]
RESPONSES = ["two", "five"]
COLUMNS = {
    "response_tokens": [[7, 0], [8, 9, 9]],
    "raw_responses": ["<b>two</b>", "five"],
    "records": [{"text": PROMPTS[0], "answer": "two"}, {"text": PROMPTS[1], "answer": "four"}],
    "finished": [True, False],
}


@pytest.fixture
def reward_file(tmp_path, monkeypatch):
    """Write Python source to a file and return its path."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def write(source, name="my_reward.py"):
        file = tmp_path / name
        file.write_text(source)
        return file

    return write


def one_line_error(target, kwargs=None):
    with pytest.raises(ConfigError) as caught:
        load_reward_function(target, kwargs)
    message = str(caught.value)
    assert message.startswith(f"model.rs.reward.target={target!r}: ") and "\n" not in message
    return message


def score_with(function):
    return score(function, PROMPTS, RESPONSES, **COLUMNS)


def reward_error(function):
    with pytest.raises(RewardError) as caught:
        score_with(function)
    assert "\n" not in str(caught.value)
    return caught.value


def test_function_of_a_file_gets_the_arguments_it_names(reward_file):
    file = reward_file(
        "def exact(prompts, responses, *, records, finished, weight):\n"
        "    right = [record['answer'] == text for record, text in zip(records, responses)]\n"
        "    return [weight * ok + end for ok, end in zip(right, finished)]\n"
    )
    function = load_reward_function(f"{file}:exact", OmegaConf.create({"weight": 2.5}))
    rewards = score_with(function)
    assert rewards.dtype == torch.float32 and rewards.tolist() == [3.5, 0.0]


def test_function_of_a_module_with_positional_extras_and_plain_config_values(reward_file, monkeypatch):
    file = reward_file(
        "def longest(prompts, responses, response_tokens, bonuses=()):\n"
        "    assert type(bonuses) is list\n"
        "    return [len(ids) + sum(bonuses) for ids in response_tokens]\n",
        name="reward_module_on_the_path.py",
    )
    monkeypatch.syspath_prepend(file.parent)
    kwargs = OmegaConf.create({"bonuses": [1, 2]})
    function = load_reward_function("reward_module_on_the_path.longest", kwargs)
    assert score_with(function).tolist() == [5.0, 6.0]


def test_a_file_is_executed_once(reward_file, tmp_path):
    log = tmp_path / "log"
    source = "def reward(prompts, responses):\n    return [1.0] * len(prompts)\n"
    file = reward_file(f"open({str(log)!r}, 'a').write('x')\n{source}")
    for _ in range(2):
        load_reward_function(f"{file}:reward")
    assert log.read_text() == "x"


def test_function_with_open_keywords_gets_everything(reward_file):
    file = reward_file(
        "seen = []\n\ndef reward(prompts, **rest):\n    seen.append(rest)\n    return [0.0] * len(prompts)\n",
        name="open_keywords.py",
    )
    function = load_reward_function(f"{file}:reward", {"scale": 1})
    score_with(function)
    (rest,) = function.function.__globals__["seen"]
    expected = {**COLUMNS, "completion_ids": COLUMNS["response_tokens"], "responses": RESPONSES}
    expected |= {"completions": RESPONSES, "text": PROMPTS, "answer": ["two", "four"], "scale": 1}
    expected |= {"log_metric": [None, None], "log_extra": [None, None]}  # which are columns, too
    assert rest == expected


# Each gives [1, 0] if, and only if, its arguments are what they are called. Their first lines are as others write them.
PORTED = """
def trl(prompts, completions, answer, **kwargs):
    return [p.endswith("?") and c == a for p, c, a in zip(prompts, completions, answer)]

def trl_without_prompts(completions, answer, **kwargs):
    return [c == a for c, a in zip(completions, answer)]

def trl_with_open_keywords(completions, **kwargs):
    return [c == a for c, a in zip(completions, kwargs["answer"])]

def trl_with_ids(completion_ids, answer, completions, trainer_state=None, **kwargs):
    return [c == a and ids == [7, 0] for ids, c, a in zip(completion_ids, completions, answer)]

async def trl_asynchronous(completions, answer, **kwargs):
    return [c == a for c, a in zip(completions, answer)]

def verl(solution_str, answer, extra_info=None):
    assert type(solution_str) is type(answer) is str and extra_info is None
    return float(solution_str == answer)

def verl_with_a_log(solution_str, answer):
    return {"score": float(solution_str == answer), "prediction": solution_str}

def verl_batch(data_sources=None, solution_strs=(), **kwargs):
    return [text == "two" for text in solution_strs]

def other_order(response, prompt):
    return trl(prompt, response, ['two', 'four'])

def only_responses(responses):
    return [response == "two" for response in responses]

def by_place_only(completions, prompts, /, *, answer):
    return trl(prompts, completions, answer)

def decorated(*args, **kwargs):
    return only_responses(*args, responses=kwargs["responses"])

def absent_key_with_a_default(responses, answer, level=(1, 0)):
    return [r == a and l for r, a, l in zip(responses, answer, level)]
"""


@pytest.mark.parametrize("name", re.findall(r"def (\w+)", PORTED))
def test_arguments_are_what_they_are_called(reward_file, name):
    file = reward_file(PORTED, name="ported.py")
    assert score_with(load_reward_function(f"{file}:{name}")).tolist() == [1.0, 0.0]


@pytest.mark.parametrize("name", ["verl", "batch"])
def test_the_ground_truth_of_verl_s_records(reward_file, name):
    file = reward_file(
        "def batch(data_source, solution_strs, ground_truths):\n"
        "    return [a == b for a, b in zip(solution_strs, ground_truths)]\n"
        "def verl(data_source, solution_str, ground_truth, extra_info=None):\n"
        "    return float(data_source == 'sums' and solution_str == ground_truth)\n"
    )
    function = load_reward_function(f"{file}:{name}", {"data_source": "sums"})
    records = [{"reward_model": {"ground_truth": "two", "style": "rule"}}, {"ground_truth": "four"}]
    assert score(function, PROMPTS, RESPONSES, **{**COLUMNS, "records": records}).tolist() == [1.0, 0.0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("queries, prompts, labels", "its 'queries' are OpenRLHF's, prompt and response in one; take 'responses'"),
        ("prompts", "none of its arguments ['prompts'] is the responses; call one 'responses'"),
        ("predictions, references", "none of its arguments ['predictions', 'references'] is the responses"),
        ("outputs, *, records", "none of its arguments ['outputs', 'records'] is the responses"),
    ],
)
def test_a_function_for_another_trainer_that_does_not_work_here_is_refused(reward_file, arguments, message):
    file = reward_file(f"def reward({arguments}):\n    return []\n", name=f"foreign_{arguments[:2]}.py")
    assert message in one_line_error(f"{file}:reward")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("data_source, solution_str", "takes 'data_source', which the prompt's keys ['text', 'answer'] lack; choose"),
        ("samples, prompts, outputs, **kwargs", "takes 'samples', which the prompt's keys ['text', 'answer'] lack"),
        ("predictions, references, **kwargs", "takes 'predictions', which the prompt's keys ['text', 'answer'] lack"),
    ],
)
def test_a_name_that_the_prompts_do_not_explain_is_refused(reward_file, arguments, message):
    file = reward_file(f"def reward({arguments}):\n    return []\n", name=f"unexplained_{len(arguments)}.py")
    error = str(reward_error(load_reward_function(f"{file}:reward")))
    assert error.startswith("row 0 of 2, prompt 'one plus one?', record {'answer': 'two'}, response 'two': the reward")
    assert message in error


def test_a_key_that_one_prompt_lacks_names_it(reward_file):
    file = reward_file("def reward(responses, answer, **rest):\n    return rest['level']\n")
    function = load_reward_function(f"{file}:reward")
    columns = {**COLUMNS, "records": [{"answer": "two", "level": 1}, {"level": 2}]}
    with pytest.raises(RewardError, match=r"^row 1 of 2, .* takes 'answer', which the prompt's keys \['level'\] lack"):
        score(function, PROMPTS, RESPONSES, **columns)
    columns["records"] = [{"answer": "two", "level": 1}, {"answer": "four"}]
    assert score(function, PROMPTS, RESPONSES, **columns).isnan().tolist() == [False, True]


def test_a_callable_object_is_a_function(reward_file):
    file = reward_file(
        "class Reward:\n    def __call__(self, prompts, responses):\n        return [1.0, 2.0]\n\nreward = Reward()\n"
    )
    assert score_with(load_reward_function(f"{file}:reward")).tolist() == [1.0, 2.0]
    assert score_with(load_reward_function(f"{file}:Reward")).tolist() == [1.0, 2.0]
    assert "Reward(**kwargs) raised TypeError: Reward() takes no arguments" in one_line_error(
        f"{file}:Reward", {"size": 1}
    )


@pytest.mark.parametrize(
    "target",
    ["", "reward", "my_reward.py", "package:reward", "a/b.reward", "my_reward.py:", "x.py:a.b", ".reward", None, 3],
)
def test_malformed_target(target):
    message = one_line_error(target)
    assert 'write "package.module.function" or "path/to/file.py:function"' in message


def test_what_cannot_be_found_is_named(reward_file):
    file = reward_file("answer = 42\n")
    assert "there is no file" in one_line_error(f"{file.parent}/other.py:reward")
    assert "there is no module 'no_such_package'" in one_line_error("no_such_package.module.reward")
    assert "there is no module 'json.nothing'" in one_line_error("json.nothing.reward")
    assert "has no attribute 'reward'" in one_line_error(f"{file}:reward")
    assert "has no attribute 'reward'" in one_line_error("json.decoder.reward")
    assert "is a int" in one_line_error(f"{file}:answer")


def test_a_module_that_fails_to_import_is_told_from_a_missing_one(reward_file, monkeypatch):
    file = reward_file("import no_such_dependency\n", name="reward_with_a_missing_import.py")
    monkeypatch.syspath_prepend(file.parent)
    for target in (f"{file}:reward", "reward_with_a_missing_import.reward"):
        assert "raised ModuleNotFoundError: No module named 'no_such_dependency'" in one_line_error(target)
    broken = reward_file("def reward(:\n", name="broken.py")
    assert "raised SyntaxError" in one_line_error(f"{broken}:reward")


def test_a_file_imports_what_is_next_to_it(reward_file, tmp_path):
    reward_file(
        "def length(text):\n    from neighbour_s_neighbour import factor\n    return factor * len(text)\n",
        "neighbour.py",
    )
    reward_file("factor = 2\n", "neighbour_s_neighbour.py")
    (tmp_path / "box").mkdir()
    reward_file("", "box/__init__.py")
    reward_file(
        "from .sizes import size\n\ndef reward(responses):\n    return map_(size, responses)\n"
        "def map_(function, values):\n    return [function(value) for value in values]\n",
        "box/inner.py",
    )
    reward_file("from neighbour import length\n\ndef size(text):\n    return length(text) + 1\n", "box/sizes.py")
    file = reward_file(
        "from neighbour import length\n\ndef reward(responses):\n    return [length(r) for r in responses]\n"
    )
    assert score_with(load_reward_function(f"{file}:reward")).tolist() == [6.0, 8.0]
    assert score_with(load_reward_function(f"{tmp_path}/box/inner.py:reward")).tolist() == [7.0, 9.0]


def test_the_description_changes_with_the_modules_next_to_the_file(reward_file, tmp_path):
    (tmp_path / "graders").mkdir()
    for name in ("graders/__init__.py", "graders/sums.py", "words.py", "unrelated.py"):
        reward_file("", name)
    file = reward_file("import graders.sums\nimport words\n\ndef reward(responses):\n    return []\n")
    descriptions = [load_reward_function(f"{file}:reward").description]
    for name in ("unrelated.py", "words.py", "graders/sums.py"):
        reward_file("changed = 1\n", name)
        descriptions.append(load_reward_function(f"{file}:reward").description)
    assert descriptions[0] == descriptions[1] and len(set(descriptions)) == 3


def test_a_module_in_the_working_directory(reward_file, tmp_path, monkeypatch):
    reward_file("def reward(responses):\n    return [1.0, 2.0]\n", "reward_module_that_is_here.py")
    monkeypatch.chdir(tmp_path)
    assert score_with(load_reward_function("reward_module_that_is_here.reward")).tolist() == [1.0, 2.0]


def test_a_neighbour_with_the_name_of_another_module_is_refused(reward_file, tmp_path, monkeypatch):
    neighbour = reward_file("def loads(text):\n    return 1.0\n", "json.py")
    file = reward_file("def reward(responses):\n    from json import loads\n    return [loads(r) for r in responses]\n")
    message = one_line_error(f"{file}:reward")
    assert f"{neighbour} cannot be imported, as 'json' is also the module {json.__file__}; rename yours" in message
    monkeypatch.chdir(tmp_path)
    assert "'json' is also the module" in one_line_error("json.loads")


@pytest.mark.parametrize("code", ["0", "'no'"])
def test_a_module_that_exits_when_it_is_imported_ends_nothing_unnoticed(reward_file, code):
    file = reward_file(f"import sys\nsys.exit({code})\n", name=f"leaving_{len(code)}.py")
    assert "raised SystemExit: " in one_line_error(f"{file}:reward")


def test_arguments_that_do_not_fit_are_refused(reward_file):
    file = reward_file(
        "def reward(prompts, responses, *, records, weight=1.0):\n    return []\n"
        "def open(prompts, responses, **rest):\n    return []\n"
    )
    message = one_line_error(f"{file}:reward", {"wieght": 2.0})
    assert "sets ['wieght'], which the function does not take; it takes ['weight']" in message
    assert "sets ['prompts']" in one_line_error(f"{file}:reward", {"prompts": []})
    assert "sets ['records'], which the trainer passes itself" in one_line_error(f"{file}:reward", {"records": []})
    assert "sets ['completions'], which the trainer" in one_line_error(f"{file}:open", {"completions": 1})
    assert "model.rs.reward.kwargs is [1]" in one_line_error(f"{file}:reward", [1])


@pytest.mark.parametrize(
    "values",
    [
        [1, 0.5],
        (True, 0.5),
        [np.float64(1), torch.tensor(0.5)],
        torch.tensor([1, 0.5], dtype=torch.bfloat16, requires_grad=True),
        np.array([1, 0.5]),
        pd.Series([1, 0.5], index=[7, 3]),
    ],
)
def test_every_kind_of_number_is_taken(values):
    rewards = score_with(lambda prompts, responses, **columns: values)
    assert rewards.dtype == torch.float32 and rewards.tolist() == [1.0, 0.5]


def test_none_cannot_be_judged_and_becomes_nan():
    rewards = score_with(lambda prompts, responses, **columns: [None, 2])
    assert math.isnan(rewards[0]) and rewards[1] == 2.0
    assert score_with(lambda prompts, responses, **columns: [None, None]).isnan().all()


FOR_TRL = """
def chat(prompts, completions, log_metric, log_extra, trainer_state, **kwargs):
    questions = [prompt[-1]["content"] if prompt[0]["role"] == "user" else "" for prompt in prompts]
    log_metric("asked", 2.0), log_metric("asked", 4), log_extra("question", questions)
    return [float(len(completion[0]["content"]) + trainer_state.global_step) for completion in completions]

def text(completions, step):
    assert completions == ["", "five"] and completions[1][0] == "f" and completions[1][1:] == "ive"
    return [{"score": at + (text[-1].get("content") == text), "right": True} for text, at in zip(completions, step)]
"""


def test_what_trl_gives_and_takes(reward_file):
    file = reward_file(FOR_TRL)
    records = [{"messages": [{"role": "user", "content": question}]} for question in ("one?", "two?")]
    columns = {"response_tokens": [[1], [1]], "records": records, "finished": [True, True]}
    texts = [["<user> one?", "<user> two?"], ["", "five"]]
    scores = scores_of(load_reward_function(f"{file}:chat"), *texts, **columns, step=[7, 7])
    assert scores.rewards.tolist() == [7.0, 11.0]
    assert scores.details == [{"asked": 3.0, "question": "one?"}, {"asked": 3.0, "question": "two?"}]
    by_step = load_reward_function(f"{file}:text")
    scores = scores_of(by_step, *texts, **columns, step=[7, 7])
    assert scores.rewards.tolist() == [8.0, 8.0] and scores.details == [{"right": True}] * 2
    own = [{**record, "step": 1} for record in records]
    assert scores_of(by_step, *texts, **{**columns, "records": own}, step=[7, 7]).rewards.tolist() == [2.0, 2.0]
    with pytest.raises(RewardError, match="takes 'step', which only a run has; give the parameter a default value"):
        scores_of(by_step, *texts, **columns)


def test_what_could_not_be_judged_and_what_a_reward_does_not_apply_to_are_told_apart(monkeypatch):
    shown = []
    monkeypatch.setattr(log, "warning", shown.append)
    scores = scores_of(lambda *args, **columns: [None, ValueError("no rating")], PROMPTS, RESPONSES, **COLUMNS)
    assert scores.rewards.isnan().all() and scores.unjudged == {1: "raised ValueError: no rating"} and not scores.lost
    assert shown[0].startswith("unscored, as the reward function raised ValueError: no rating: row 1 of 2, prompt 'two")


def test_an_empty_batch_is_not_sent_to_the_function():
    empty = {name: [] for name in COLUMNS}
    assert score(lambda *args, **kwargs: 1 / 0, [], [], **empty).shape == (0,)


@pytest.mark.parametrize("value", [float("nan"), -float("inf"), 1e39, 10**60, np.float32("nan")])
def test_a_value_that_is_not_finite_names_its_row(value):
    message = str(reward_error(lambda prompts, responses, **columns: [0.0, value]))
    assert (
        "which is not a finite float32, for row 1 of 2, prompt 'two plus\\ntwo?', record {'answer': 'four'}" in message
    )


@pytest.mark.parametrize("value", ["1.0", [1.0], {}, 1j, np.array([1.0])])
def test_a_value_that_is_no_number_names_its_row(value):
    message = str(reward_error(lambda prompts, responses, **columns: [value, 0.0]))
    assert "which is not a number, for row 0 of 2, prompt 'one plus one?', record {'answer': 'two'}" in message


@pytest.mark.parametrize(
    ("values", "found"),
    [
        ([1.0], "1 rewards for 2 responses"),
        ([], "0 rewards for 2 responses"),
        ([1.0] * 3, "3 rewards for 2 responses"),
        (1.0, "a float instead of"),
        (None, "a NoneType instead of"),
        ({0: 1.0, 1: 2.0}, "a dict instead of"),
        (torch.zeros(2, 1), "shape (2, 1) instead of"),
        (np.float32(1), "shape () instead of"),
    ],
)
def test_a_wrong_number_of_values_names_the_first_prompt(values, found):
    message = str(reward_error(lambda prompts, responses, **columns: values))
    assert found in message and "prompt 'one plus one?'" in message


def test_an_exception_names_the_row_that_caused_it():
    def judge(prompts, responses, *, records, **columns):
        return [{"two": 1.0}[record["answer"]] for record in records]

    error = reward_error(judge)
    assert "raised KeyError: 'four' for row 1 of 2, prompt 'two plus\\ntwo?'" in str(error)
    assert isinstance(error.__cause__, KeyError)


def test_a_function_that_changes_its_arguments_changes_nothing_else():
    before = copy.deepcopy((PROMPTS, RESPONSES, COLUMNS))

    def careless(prompts, responses, *, records, response_tokens, **columns):
        found = [float(len(ids)) for ids in response_tokens]
        prompts.pop(), responses.clear(), response_tokens[0].clear(), records[0].clear()
        return found

    first = score_with(careless).tolist()
    assert score_with(careless).tolist() == first and before == (PROMPTS, RESPONSES, COLUMNS)

    def careless_and_failing(prompts, responses, **columns):
        prompts.clear()
        raise KeyError("four")

    assert "raised KeyError: 'four' for row 0 of 2, prompt 'one plus one?'" in str(reward_error(careless_and_failing))


def test_an_exception_that_no_single_row_causes_names_the_batch():
    def no_batches(prompts, responses, **columns):
        if len(prompts) > 1:
            raise MemoryError("batch\ntoo large")
        return [1.0]

    message = str(reward_error(no_batches))
    assert "raised MemoryError: batch too large; the batch begins with row 0 of 2, prompt 'one plus one?'" in message


def test_a_long_prompt_is_shortened():
    columns = {**COLUMNS, "records": [{}, {}]}
    with pytest.raises(RewardError) as caught:
        score(lambda *args, **kwargs: [math.nan, 0.0], ["x" * 5000, "y"], RESPONSES, **columns)
    assert len(str(caught.value)) < 250 and "prompt '...xxx" in str(caught.value)


def test_gradients_are_off_inside_the_function():
    def reward(prompts, responses, **columns):
        assert not torch.is_grad_enabled()
        return [0.0, 0.0]

    assert score_with(reward).tolist() == [0.0, 0.0]


class LetterTokenizer:
    """Id 1 is "a", 2 is "b", ...; id 0 ends a text and reads "<end>"."""

    eos_id = 0

    def ids_to_text(self, ids):
        return "".join("<end>" if i == 0 else chr(ord("a") + i - 1) for i in ids)


def rollouts(**changes):
    batch = {
        # "ab" + "c" ended by id 0; "b" + "cde" cut off; "abc" + only the end; "a" + nothing at all
        "response_tokens": torch.tensor(
            [[1, 2, 3, 0, 0, 0], [2, 3, 4, 5, 0, 0], [1, 2, 3, 0, 0, 0], [1, 0, 0, 0, 0, 0]]
        ),
        "response_lengths": torch.tensor([4, 4, 4, 1]),
        "prompt_lengths": torch.tensor([2, 1, 3, 1]),
    }
    return {**batch, **changes}


def texts_of(columns, tokenizer, end_strings=()):
    return decode_rollouts(RolloutBatch.of(columns).rollouts, tokenizer, end_strings)


def test_rollouts_are_cut_into_texts_and_ids():
    columns = texts_of(rollouts(is_end=torch.tensor([True, False, True, False])), LetterTokenizer())
    assert columns == {
        "prompts": ["ab", "b", "abc", "a"],
        "responses": ["c", "cde", "", ""],
        "raw_responses": ["c", "cde", "", ""],
        "response_tokens": [[3, 0], [3, 4, 5], [0], []],
        "finished": [True, False, True, False],
    }


def test_a_prompt_is_the_text_of_its_record_where_that_has_one():
    records = [{"text": "<user>ab"}, {}, {"text": [1, 2, 3]}, {"text": ""}]
    columns = texts_of(rollouts(records=records), LetterTokenizer())
    assert columns["prompts"] == ["<user>ab", "b", "abc", ""]


def test_only_a_finished_response_loses_its_end_string():
    ended = torch.tensor([True, True, True, False])
    columns = texts_of(rollouts(is_end=ended), LetterTokenizer(), end_strings=["e", "de", ""])
    assert columns["responses"] == ["c", "c", "", ""] and columns["response_tokens"][1] == [3, 4, 5]
    columns = texts_of(rollouts(is_end=~ended), LetterTokenizer(), end_strings=["de"])
    assert columns["responses"][:2] == ["c<end>", "cde"]


def decoded(tokenizer, prompt: str, response: str, end_strings=(), **more) -> tuple[str, str, bool]:
    """One rollout's response, raw response and whether it is finished."""
    prompt_ids, ids = tokenizer.text_to_ids(prompt), tokenizer.text_to_ids(response)
    batch = {
        "response_tokens": torch.tensor([prompt_ids + ids]), "prompt_lengths": torch.tensor([len(prompt_ids)]),
        "response_lengths": torch.tensor([len(prompt_ids + ids)]), **more,
    }  # fmt: skip
    columns = texts_of(batch, tokenizer, end_strings)
    return tuple(columns[name][0] for name in ("responses", "raw_responses", "finished"))


def test_a_response_loses_its_end_string_and_what_its_last_token_adds(tmp_path):
    tokenizer, ended = llama_3(tmp_path), {"is_end": torch.tensor([True])}
    response = "<answer>42</answer>\n"
    assert tokenizer.ids_to_text(tokenizer.text_to_ids(response)[-1:]) == ">\n"
    assert decoded(tokenizer, "one", response, ["</answer>"], **ended) == ("<answer>42",) * 2 + (True,)
    assert decoded(tokenizer, "one", response, ["answer>", "</answer>"], **ended)[0] == "<answer>42"
    assert decoded(tokenizer, "one", response, ["</answer>"], is_end=~ended["is_end"]) == (response, response, False)
    assert decoded(tokenizer, "one\n", "\n", ["\n\n"], **ended)[0] == ""  # began in the prompt


@pytest.fixture
def thinking(tmp_path):
    """A tokenizer with tags that are special tokens."""
    tokenizer = llama_3(tmp_path)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<think>", "</think>", "<|eot|>"]})
    return tokenizer


def test_raw_responses_have_special_tokens_but_no_ending(thinking):
    text = "<think>the sun</think>three"
    for ending in (END, "STOP", f"ST{END}OP", "<|eot|>"):
        ends = {"end_strings": ["STOP", "<|eot|>"], "is_end": torch.tensor([True])}
        assert decoded(thinking, "one", text + ending, **ends) == ("three", text, True)
    assert decoded(thinking, "one", "<think>STOP", ["STOP"], is_end=torch.tensor([True]))[:2] == ("", "<think>")
    cut_off = decoded(thinking, "one", f"{text}{END}<think>", is_end=torch.tensor([False]))
    assert cut_off == ("three<think>", f"{text}{END}<think>", False)


def test_of_several_rewards_each_applies_to_the_prompts_that_have_what_it_needs(reward_file):
    file = reward_file("def maths(responses, answer):\n    return [float(len(each)) for each in answer]\n")
    graders = "nemo_aligner.rewards.graders.texts."
    functions = {
        "maths": load_reward_function(f"{file}:maths"), "exact": load_reward_function(f"{graders}ExactMatch"),
        "any": load_reward_function(f"{graders}Pattern", {"pattern": "five"}),
    }  # fmt: skip
    records = [("a", {"answer": "five"}), ("b", {"answer": None}), ("c", {"tests": "1"})]
    signatures = {name: function.signature for name, function in functions.items()}
    check_records(signatures, records)
    assert [[each.applies_to(record) for _, record in records] for each in signatures.values()] == [
        [True, True, False], [True, False, False], [True, True, True],
    ]  # fmt: skip
    with pytest.raises(ConfigError, match=r"^maths: c: the reward function takes 'answer', which the prompt's keys"):
        check_records({"maths": signatures["maths"]}, records)
    with pytest.raises(ConfigError, match=r"^maths: c: the reward function takes 'answer'"):
        check_records(signatures, records[2:])
    functions["exact"].is_one_of_several = True
    own = [record for _, record in records[::-1]]
    columns = {"response_tokens": [[1]] * 3, "records": own, "finished": [True] * 3}
    scores = scores_of(functions["exact"], ["?"] * 3, ["five"] * 3, **columns)
    assert scores.rewards.isnan().tolist() == [True, True, False] and scores.rewards[2] == 1
    assert not scores.unjudged and len(scores.details) == 3


def test_a_batch_of_one_task_has_the_columns_of_all(reward_file):
    file = reward_file("def f(responses, tests=None, **kwargs):\n    return [float(t is None) for t in tests]\n")
    function = load_reward_function(f"{file}:f")
    check_records({"f": function.signature}, [("a", {"answer": "1"}), ("b", {"tests": "2"})])
    assert score(function, PROMPTS, RESPONSES, **{**COLUMNS, "records": [{"answer": "1"}] * 2}).tolist() == [1.0, 1.0]

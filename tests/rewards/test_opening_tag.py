"""Functions that require a prompt's <think> tag and functions that add it both get their scores."""

import contextlib
import json

import numpy as np
import pytest

from nemo_aligner.chat.reasoning import Message
from nemo_aligner.rewards import function_process
from nemo_aligner.rewards.arguments import load_function
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.function_process import start_reward_function
from nemo_aligner.rewards.function_server import PythonRewardServer
from nemo_aligner.rewards.graders.server import _texts
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.rewards.texts import response_text
from tests.support.letter_tokenizer import LetterTokenizer

PROMPT = "assistant:<think>\n"
RIGHT, WRONG, TRUNCATED = "Four and four.\n</think>\n8", "Four and five.\n</think>\n9", "Four and"
CODE = """
import re, time
calls = []
def is_whole(text):
    return float(bool(re.fullmatch(r"<think>(?!.*<think>).*?</think>.*", text, re.DOTALL)))
def f(completions):
    calls.append(completions)
    return [{} for x in completions]
"""


def opened(*texts):
    return [response_text(Message.parse({"role": "assistant", "content": x}, PROMPT, is_exact=True)) for x in texts]


def scores(function, *texts):
    return function([PROMPT] * len(texts), opened(*texts), records=[{"text": PROMPT}] * len(texts))


@pytest.fixture
def target(tmp_path):
    def written(expression):
        (tmp_path / "mine.py").write_text(CODE.format(expression))
        return f"{tmp_path}/mine.py:f"

    return written


@pytest.fixture
def load(target):
    return lambda expression, sees="auto": load_function(Source("reward", target(expression)), {}, sees=sees)


@pytest.mark.parametrize("sees", ["auto", "full"])
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("is_whole(x)", [1, 1, 0]),
        ('is_whole(x[0]["content"])', [1, 1, 0]),
        ('is_whole("<think>" + x)', [1, 1, 0]),
        ('is_whole(f"<think>{x}")', [1, 1, 0]),
        ('is_whole("<think>" + x[0]["content"].strip())', [1, 1, 0]),
        ('{"score": is_whole("".join(["<think>", x]))}', [{"score": 1}, {"score": 1}, {"score": 0}]),
        ('x.startswith("<think>") and "</think>" in x', [1, 1, 0]),
        ('"<think>" not in x and "</think>" in x', [1, 1, 0]),
        ('is_whole(f"<think>{x}") * x.endswith("8")', [1, 0, 0]),
        ('is_whole(f"<think>{x}") * 2 - ("</think>" in x)', [1, 1, 0]),
        ('(f"<think>{x}".count("<think>") == 1) + ("</think>" in x)', [2, 2, 1]),
        ('"five" in re.sub("(?s)<think>.*?</think>", "", x)', [0, 0, 0]),
        ('len(re.sub("(?s)<think>.*?</think>", "", x))', [2, 2, 16]),
        ('-len(re.sub("(?s)<think>.*?</think>", "", x))', [-2, -2, -16]),
        ("1 - is_whole(x)", [0, 0, 1]),
        ('1 - is_whole("<think>" + x)', [0, 0, 1]),
        ('len("".join(re.findall("(?s)<think>(.*)</think>", "<think>" + x)))', [15, 15, 0]),
        ('len("".join(re.findall("(?s)<think>(.*)</think>", "<think>" + x[0]["content"])))', [15, 15, 0]),
        ('x.endswith("8") - bool(re.search(r"<think>\\s*[^<\\s]", x))', [0, -1, -1]),
        ('is_whole(x) - ("</think>" in x)', [0, 0, 0]),
        ('1 - x.count("<think>") / 2', [1, 1, 1]),
        ('-len("".join(re.findall("(?s)<think>(.*)</think>", x)))', [-16, -16, 0]),
        ('-any(len(each) > 10 for each in re.findall("(?s)<think>(.*)</think>", x))', [-1, -1, 0]),
        ('-(f"<think>{x}".count("<think>") > 1)', [0, 0, 0]),
        ('is_whole(f"<think>{x}") or None', [1, 1, None]),
        ('len(re.match("<think>", x)[0])', [7, 7, 7]),
        ('len(re.match("Four", x)[0])', [4, 4, 4]),
        ('"<think>" in x or __import__("sys").exit()', [1, 1, 1]),
        ("-abs(len(x) - 1)", [-32, -32, -15]),
    ],
)
def test_each_function_gets_the_form_that_it_expects(load, sees, expression, expected):
    function = load(expression, sees)
    assert scores(function, RIGHT, WRONG, TRUNCATED) == expected
    assert scores(function, RIGHT) == expected[:1]


@pytest.mark.parametrize("bonus", ["0", "len(x) / 1000"])
def test_the_search_waits_for_a_correct_response(load, bonus):
    function = load(f'is_whole("<think>" + x) * x.endswith("8") - {bonus}')
    scores(function, *[WRONG] * 300)
    assert scores(function, RIGHT)[0] > 0.9


@pytest.mark.parametrize("expression", ['1 - is_whole(f"<think>{x}")', "1 - is_whole(x)"])
def test_a_function_with_a_negative_weight_prefers_lower_scores(load, expression):
    assert load(expression)([PROMPT] * 2, opened(RIGHT, TRUNCATED), is_penalty=True) == [0, 1]


def test_a_response_with_its_own_opening_tag_decides_nothing(load):
    function = load('x.count("<think>") == 1')
    assert scores(function, "I write <think>.</think>8") == [0] and scores(function, RIGHT) == [1]


@pytest.mark.parametrize(("expression", "num_responses"), [("is_whole(x)", 1), ("time.sleep(0.006) or 1", 128)])
def test_a_function_is_called_once_per_batch_after_the_search(load, expression, num_responses):
    function = load(expression)
    scores(function, *[RIGHT, WRONG] * num_responses)
    (calls := function._function.__globals__["calls"]).clear()
    scores(function, RIGHT)
    assert calls == [[f"<think>\n{RIGHT}"]]


@pytest.mark.parametrize(("sees", "tag"), [("full_with_tag", "<think>\n"), ("full_without_tag", "")])
def test_a_given_form_is_not_searched_for(load, sees, tag):
    function = load('(str(x), x[0]["content"], "<think>" + x)', sees)
    assert scores(function, RIGHT) == [(tag + RIGHT, tag + RIGHT, f"<think>{RIGHT}")]
    assert len(function._function.__globals__["calls"]) == 1


@pytest.mark.parametrize("expression", ['x.split("</think>")[0].startswith("Four")', '1 - is_whole(f"<think>{x}")'])
def test_scores_that_show_no_preference_get_a_warning(target, expression, log_lines):
    with contextlib.closing(start_reward_function(target(expression))) as function:
        scores(function, RIGHT)
    (line,) = log_lines
    assert "do not show whether it expects" in line


def test_a_function_whose_scores_are_right_in_both_forms_gets_no_warning(target, log_lines):
    with contextlib.closing(start_reward_function(target('1 - is_whole("<think>" + x)'))) as function:
        assert scores(function, RIGHT, TRUNCATED) == [0, 1]
    assert not log_lines


@pytest.mark.parametrize("others", [[], [RIGHT]])
@pytest.mark.parametrize("pattern", [r"<think>\s*</think>", r"(?s)<think>.{0,9}</think>"])
def test_a_penalty_for_skipping_the_reasoning_is_not_evaded(load, pattern, others):
    function = load(f'"</think>" in x and not re.search(r"{pattern}", x)')
    assert scores(function, "\n</think>\n8", *others) == [0, *[1] * len(others)]


def test_a_penalty_for_the_content_of_the_reasoning_is_not_evaded(load):
    function = load('x.endswith("8") and not re.search("(?s)<think>(?!.*four).*</think>", x)')
    assert scores(function, "Eight.</think>8", RIGHT, WRONG) == [0, 1, 0]


def test_a_noisy_function_that_adds_the_tag_is_right_from_the_first_batch(load):
    function = load('is_whole("<think>" + x) + __import__("random").random() / 10')
    assert scores(function, RIGHT)[0] >= 1 and scores(function, RIGHT)[0] >= 1


def test_a_penalty_that_needs_the_tag_is_not_evaded(load):
    assert scores(load('-("<think>" in x and "five" in x)'), RIGHT, WRONG) == [0, -1]


def test_a_function_with_state_that_is_called_in_place_keeps_the_tag_and_is_not_compared_again(load):
    function = load('len(calls) + 10 * ("<think>" in x)')
    assert scores(function, RIGHT) + scores(function, RIGHT) + scores(function, RIGHT) == [11, 13, 14]
    assert function.tag_search.is_unclear


@pytest.fixture
def in_worker(tmp_path, monkeypatch):
    """Returns a function's scores for RIGHT and WRONG in each of three batches, and the notes in the terminal."""

    def run(setup, expression):
        notes = []
        monkeypatch.setattr(function_process, "note_once", notes.append)
        (tmp_path / "mine.py").write_text(f"{setup}\n{CODE.format(expression)}")
        with contextlib.closing(start_reward_function(f"{tmp_path}/mine.py:f")) as function:
            return [scores(function, RIGHT, WRONG) for _ in range(3)], "\n".join(notes)

    return run


@pytest.mark.parametrize(
    ("setup", "expression", "expected"),
    [
        ("", "len(calls)", [[1, 1], [2, 2], [3, 3]]),
        ("", "len(calls) * is_whole(x)", [[1, 1], [2, 2], [3, 3]]),
        ("", 'len(calls) * is_whole("<think>" + x)', [[1, 1], [2, 2], [3, 3]]),
        ("", 'len(calls) * is_whole(f"<think>{x}")', [[1, 1], [2, 2], [3, 3]]),
        ("", '(len(calls) < 2 or x not in calls[0]) * (is_whole(x) + x.endswith("8"))', [[2, 1], [0, 0], [0, 0]]),
        ("import itertools; count = itertools.count()", "next(count)", [[0, 1], [2, 3], [4, 5]]),
        ("import numpy; total = numpy.zeros(1)", "total.__iadd__(1)[0]", [[1, 2], [3, 4], [5, 6]]),
    ],
)
def test_the_search_leaves_the_state_of_a_function_unchanged(in_worker, setup, expression, expected):
    found, notes = in_worker(setup, expression)
    assert found == expected and "cannot run in a fork" not in notes


@pytest.mark.parametrize(
    ("setup", "expression"),
    [
        ("own = open(__file__)", 'is_whole(f"<think>{x}")'),
        (
            "import concurrent.futures as cf; pool = cf.ThreadPoolExecutor(1)",
            'pool.submit(is_whole, f"<think>{x}").result()',
        ),
        ("", '{"score": is_whole(f"<think>{x}"), "detail": lambda: 0}'),
    ],
    ids=["open file", "thread", "value that cannot be pickled"],
)
def test_a_function_that_cannot_run_in_a_fork_is_compared_in_place(in_worker, setup, expression):
    found, notes = in_worker(setup, expression)
    assert [x["score"] if isinstance(x, dict) else x for batch in found for x in batch] == [1] * 6
    assert "cannot run in a fork" in notes


def test_a_penalty_for_repeats_that_is_called_in_place_keeps_the_tag(load):
    function = load('sum(x in each for each in calls) == 1 and is_whole(x) + x.endswith("8")')
    assert scores(function, RIGHT) + scores(function, WRONG) == [2, 1]


def test_an_error_in_both_forms_is_raised(load):
    with pytest.raises(ZeroDivisionError):
        scores(load("1 / 0"), RIGHT)


@pytest.mark.parametrize("pattern", ["<think>.*</think>.*", "[^<]*</think>.*"])
def test_a_pattern_gets_the_form_that_it_expects(pattern):
    function = load_function(Source("reward", GRADERS["pattern"]), {"pattern": pattern})
    assert scores(function, RIGHT, TRUNCATED) == [1, 0]


@pytest.mark.parametrize(("expression", "word"), [("is_whole(x)", "with"), ('is_whole(f"<think>{x}")', "without")])
def test_a_server_finds_the_form_and_says_which(target, expression, word, monkeypatch):
    notes = []
    monkeypatch.setattr(function_process, "note_once", notes.append)
    sent = [_texts(PROMPT, each, {}) for each in opened(RIGHT, TRUNCATED)]
    request = {
        "sentences": np.array([[each["answer"].encode()] for each in sent], object),
        "texts": np.array([[json.dumps(each).encode()] for each in sent], object),
    }
    with contextlib.closing(start_reward_function(target(expression))) as function:
        (reply,) = PythonRewardServer(function, LetterTokenizer(), "reward", 0).answer([request])
    assert reply["rewards"].flatten().tolist() == [1, 0]
    assert any(f"gets responses {word} the <think> that the prompt wrote" in line for line in notes)
    assert "is called several times per batch" in notes[0]

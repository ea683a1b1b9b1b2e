"""Functions that require a prompt's <think> tag and functions that add it both get their scores."""

import contextlib
import cProfile
import json
import sys

import numpy as np
import pytest

from nemo_aligner.chat.reasoning import Message
from nemo_aligner.data.nlp.prompt_records import AS_IT_IS
from nemo_aligner.models.nlp.gpt.direct_use import training_batch
from nemo_aligner.rewards.build import build_scorer
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions import doubled_tag, opening_tag, tag_warning
from nemo_aligner.rewards.functions.call import load_function
from nemo_aligner.rewards.functions.doubled_tag import watch_for_doubled_tag
from nemo_aligner.rewards.functions.process import start_reward_function
from nemo_aligner.rewards.functions.server import PythonRewardServer
from nemo_aligner.rewards.functions.trial import try_opening_tag
from nemo_aligner.rewards.graders.server import _texts
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.rewards.sources import ONLY, RewardSource
from nemo_aligner.rewards.texts import response_text
from nemo_aligner.run.user_code import UserCode
from tests.support.letter_tokenizer import LetterTokenizer
from tests.support.sft import user
from tests.support.templates import TEMPLATES, ByteTokenizer

PROMPT = "assistant:<think>\n"
RIGHT, WRONG, TRUNCATED = "Four and four.\n</think>\n8", "Four and five.\n</think>\n9", "Four and"
CODE = """
import re, time
calls = []
match = re.compile(r"<think>(?!.*<think>).*?</think>.*", re.DOTALL).fullmatch  # what goes straight to it is not watched
def is_whole(text):
    return float(bool(match(text)))
def f(completions, answer=None):
    calls.append(completions)
    return [{} for x in completions]
"""


def opened(*texts):
    return [response_text(Message.parse({"role": "assistant", "content": x}, PROMPT, is_exact=True)) for x in texts]


def scores(function, *texts, **record):
    return function([PROMPT] * len(texts), opened(*texts), records=[{"text": PROMPT, **record}] * len(texts))


def scored_texts(function):
    return [text for batch in function.function.__globals__["calls"] for text in batch]


@pytest.fixture
def target(tmp_path):
    def written(expression):
        (tmp_path / "mine.py").write_text(CODE.format(expression))
        return f"{tmp_path}/mine.py:f"

    return written


@pytest.fixture(params=["watched", "unwatched"])
def load(target, request, monkeypatch):
    """Loads a function. If it is not watched for a doubled tag, its scores alone decide."""
    monkeypatch.setattr(doubled_tag, "_has_other_threads", lambda: request.param == "unwatched")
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
def test_a_format_check_times_accuracy_is_right_once_a_response_is_correct(load, bonus):
    function = load(f'is_whole("<think>" + x) * x.endswith("8") - {bonus}')
    scores(function, *[WRONG] * 300)
    assert scores(function, RIGHT)[0] > 0.9


@pytest.mark.parametrize("expression", ['1 - is_whole(f"<think>{x}")', "1 - is_whole(x)"])
def test_a_function_with_a_negative_weight_prefers_lower_scores(load, expression):
    function = load(expression)
    function.is_penalty = True
    assert scores(function, RIGHT, TRUNCATED) == [0, 1]


def test_a_response_with_its_own_opening_tag_decides_nothing(load):
    function = load('x.count("<think>") == 1')
    assert scores(function, "I write <think>.</think>8") == [0] and scores(function, RIGHT) == [1]


def test_a_real_response_is_scored_once_after_a_short_trial(load):
    function = load("is_whole(x)")
    for _ in range(3):
        scores(function, RIGHT, WRONG, TRUNCATED)
    texts = scored_texts(function)
    assert sum("Four" in text for text in texts) == 9 and len(texts) <= 9 + 15


@pytest.mark.parametrize("expression", ['"</think>" in x', "len(x)", "-len(x)"])
def test_a_tie_scores_only_four_real_responses_in_both_forms(load, expression):
    function = load(expression)
    scores(function, *[RIGHT, WRONG, TRUNCATED] * 10)
    num_first = len(scored_texts(function))
    scores(function, RIGHT, WRONG, TRUNCATED)
    assert num_first <= 30 + 16 and len(scored_texts(function)) == num_first + 3
    assert sum("Four" in text for text in scored_texts(function)) == 33 + 2 * 4


def test_only_the_first_batch_is_scored_again_before_a_function_loses_the_tag(load):
    function = load('is_whole(f"<think>{x}")')
    scores(function, RIGHT, WRONG, TRUNCATED)
    assert len(scored_texts(function)) <= 16 + 3 + 3 + 3
    function.function.__globals__["calls"].clear()
    scores(function, RIGHT, WRONG)
    assert scored_texts(function) == [RIGHT, WRONG]


def test_responses_are_scored_twice_only_while_all_scores_are_zero(load, log_lines):
    function = load('"</think>" in x and x.endswith("8")')
    for text in (WRONG, RIGHT, WRONG):
        scores(function, text)
    trial, failing, passing, best_in_both_forms, later = "99", "99", "8", "88", "9"
    last_digits = "".join(text[-1] for text in scored_texts(function) if "Four" in text)
    assert last_digits == trial + failing + passing + best_in_both_forms + later
    assert sum("only errors or a constant score of 0 or less" in line for line in log_lines) == 1


@pytest.mark.parametrize("accuracy", ["1", 'x.endswith("8")'])
@pytest.mark.parametrize("words", ["n < 20", "n < 200", "n < 2000", "not 100 < n < 1000"])
def test_a_minimum_of_reasoning_is_not_evaded(load, words, accuracy):
    lengths = '(len(each.split()) for each in re.findall("(?s)<think>(.*)</think>", x))'
    function = load(f'("</think>" in x and not any({words} for n in {lengths})) * {accuracy}')
    assert scores(function, RIGHT, WRONG) == [0, 0]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ('1 if is_whole(f"<think>{x}") and x.endswith(answer[0]) else -1', [1, -1]),
        ('is_whole(f"<think>{x}") * (len(x) < 200)', [1, 1]),
        ("-abs(len(x) - 500)", [-467, -467]),
    ],
)
def test_offsets_and_lengths_do_not_mislead_the_trial(load, expression, expected):
    assert scores(load(expression), RIGHT, WRONG, answer="8") == expected


@pytest.mark.parametrize("expression", ['is_whole(f"<think>{x}")', 'is_whole(f"<think>{x}") * x.endswith("8")'])
def test_a_saved_finding_is_used_without_a_trial(load, tmp_path, expression):
    first, second = load(expression), load(expression)
    first.tag.keep_in(tmp_path, may_save=True)
    assert scores(first, RIGHT) == [1]
    first.function.__globals__["calls"].clear()
    second.tag.keep_in(tmp_path, may_save=False)
    assert scores(second, RIGHT) == [1] and scored_texts(second) == [RIGHT]


@pytest.mark.parametrize(("sees", "tag"), [("full_with_tag", "<think>\n"), ("full_without_tag", "")])
def test_a_given_form_is_not_searched_for(load, sees, tag):
    function = load('(str(x), x[0]["content"], "<think>" + x)', sees)
    assert scores(function, RIGHT) == [(tag + RIGHT, tag + RIGHT, f"<think>{RIGHT}")]
    assert len(function.function.__globals__["calls"]) == 1


@pytest.mark.parametrize(
    "expression",
    [
        'x.split("</think>")[-1] != ""',
        '1 - bool(match(f"<think>{x}"))',
        'bool(match(f"<think>{x}")) / 5 + (len(calls) == 1)',
        'is_whole(x) + 0 * is_whole(f"<think>{x}")',
    ],
)
def test_scores_that_show_no_preference_get_a_warning(target, expression, log_lines):
    with contextlib.closing(start_reward_function(target(expression))) as function:
        scores(function, RIGHT)
    (line,) = log_lines
    assert "do not show whether it expects" in line


def test_a_function_whose_scores_show_the_form_gets_no_warning(target, log_lines):
    with contextlib.closing(start_reward_function(target("is_whole(x)"))) as function:
        assert scores(function, RIGHT, TRUNCATED) == [1, 0]
    assert not log_lines


@pytest.mark.parametrize("others", [[], [RIGHT]])
@pytest.mark.parametrize("pattern", [r"<think>\s*</think>", r"(?s)<think>.{0,9}</think>"])
def test_a_penalty_for_skipping_the_reasoning_is_not_evaded(load, pattern, others):
    function = load(f'"</think>" in x and not re.search(r"{pattern}", x)')
    assert scores(function, "\n</think>\n8", *others) == [0, *[1] * len(others)]


@pytest.mark.parametrize("check", ["answer[0] in each", "re.search('[0-9]', each)"])
def test_a_check_that_the_reasoning_states_the_answer_is_not_evaded(load, check):
    function = load(f'"</think>" in x and all({check} for each in re.findall("(?s)<think>(.*)</think>", x))')
    assert scores(function, RIGHT, answer="8") + scores(function, "It is 8.</think>8", answer="8") == [0, 1]


ADDITIONS = [
    'f"<think>{x}"',
    '"<think>\\n%s" % x',
    '"<think>{}".format(x[0]["content"])',
    '"".join(["<think>", x])',
    '"<think>" + x.strip()',
    'f"assistant:<think>{x}"[10:]',
]


@pytest.mark.parametrize("load", ["watched"], indirect=True)
@pytest.mark.parametrize("added", ADDITIONS)
def test_a_function_that_adds_the_tag_is_right_even_if_no_early_score_shows_that(load, added, log_lines):
    function = load(f'1 + is_whole({added}) * ("five" in x)')
    assert scores(function, *[RIGHT] * 8) + scores(function, WRONG) == [*[1] * 8, 2]
    assert sum("Four" in text for text in scored_texts(function)) == 9 and not log_lines


@pytest.mark.parametrize("check", ["True", '"Four" in x'])
def test_a_function_with_state_that_adds_the_tag_gets_it_once(in_worker, check):
    found = in_worker("", check + ' and is_whole(f"<think>{x}") / 4 + (len(calls) == 1)')
    assert found == [[1.25, 1.25], [0.25, 0.25], [0.25, 0.25]]


def test_a_function_that_needs_the_tag_keeps_it_although_it_logs_it_twice(load):
    assert scores(load('is_whole(x) + 0 * is_whole(f"<think>{x}")'), RIGHT, TRUNCATED) == [1, 0]


@pytest.mark.parametrize("part", ["", '.split(":")[-1]'])
@pytest.mark.parametrize("prompt", [PROMPT, PROMPT.strip() + " "])
def test_a_penalty_keeps_its_tag_if_the_function_also_joins_prompt_and_response(load, prompt, part):
    num_words = 'len("".join(re.findall("(?s)<think>(.*)</think>", x)).split())'
    function = load(f'1 + 0 * is_whole("".join([{prompt!r}, x]){part}) - {num_words}')
    assert scores(function, RIGHT, "Eight.</think>8") == [-2, 0]


@pytest.mark.parametrize("load", ["watched"], indirect=True)
@pytest.mark.parametrize("num_failing", [0, 2])
@pytest.mark.parametrize("check", ['is_whole(f"<think>{x}")', '(f"<think>{x}".count("<think>") == 1)'])
def test_a_function_may_add_the_tag_after_a_check_that_made_up_responses_fail(load, check, num_failing, log_lines):
    function = load(f'x.endswith("8") and 1 + {check} / 2')
    for _ in range(num_failing):
        assert scores(function, WRONG) == [0]
    assert scores(function, WRONG, RIGHT) + scores(function, RIGHT) == [0, 1.5, 1.5]
    assert len(log_lines) == bool(num_failing)


@pytest.mark.parametrize("num_failing", [0, 3])
@pytest.mark.parametrize("failing_score", ["0.1", '0.1 * ("Four" in x)', "0"])
@pytest.mark.parametrize("check", ['is_whole(f"<think>{x}")', '("<think>" not in x)', "is_whole(x)"])
def test_the_first_response_that_passes_a_check_decides(load, check, failing_score, num_failing):
    function = load(f'1 + {check} * ("</think>" in x) if x.endswith("8") else {failing_score}')
    for _ in range(num_failing):
        scores(function, WRONG)
    assert scores(function, *[WRONG] * 7, RIGHT)[-1] == 2
    function.function.__globals__["calls"].clear()
    assert scores(function, RIGHT) == [2] and len(scored_texts(function)) == 1


def test_a_resumed_job_still_waits_for_a_response_that_passes_a_check(load, tmp_path):
    for texts, expected in [([WRONG], [0.1]), ([WRONG], [0.1]), ([WRONG, RIGHT], [0.1, 2])]:
        function = load('1 + is_whole(f"<think>{x}") if x.endswith("8") else 0.1')
        function.tag.keep_in(tmp_path, may_save=True)
        assert scores(function, *texts) == expected


@pytest.mark.parametrize("num_failing", [0, 2])
@pytest.mark.parametrize("failing_score", ["0.1", "0", "None"])
def test_a_penalty_per_character_behind_a_check_keeps_its_tag(load, failing_score, num_failing):
    length = 'len("".join(re.findall("(?s)<think>(.*)</think>", x)))'
    function = load(f'100 - {length} if x.split("</think>")[-1].strip() == "8" else {failing_score}')
    for _ in range(num_failing):
        scores(function, WRONG)
    assert scores(function, RIGHT, "Eight.</think>8") == [84, 93]


def test_a_function_that_needs_the_tag_keeps_it_although_it_logs_real_responses_with_two(load):
    function = load('x.endswith("8") and is_whole(x) + 0 * is_whole(f"<think>{x}")')
    assert scores(function, WRONG, RIGHT) + scores(function, RIGHT) == [0, 1, 1]


@pytest.mark.parametrize(("num_calls", "expected"), [(10, [True]), (10**5, [])])
def test_watching_ends_after_a_limited_number_of_calls(num_calls, expected, monkeypatch):
    monkeypatch.setattr(doubled_tag, "_has_other_threads", lambda: False)
    reports = []
    with watch_for_doubled_tag(*opened(RIGHT), PROMPT, lambda: reports.append(True)):
        for _ in range(num_calls):
            len(RIGHT)
        json.dumps(f"<think><think>{RIGHT}")
    assert reports == expected


def test_watching_ends_before_a_thread_can_lose_its_assignments(tmp_path):
    (tmp_path / "mine.py").write_text(f"""
import sys, threading
def f(completions):
    thread = threading.Thread(target=(stop := threading.Event()).wait)
    is_watched = sys.getprofile() is not None
    thread.start()
    with open({str(tmp_path / "log")!r}, "a") as log:
        print(is_watched, sys.getprofile() is not None, file=log)
    stop.set(), thread.join()
    return [x.startswith("<think>") and "</think>" in x for x in completions]
""")
    with contextlib.closing(start_reward_function(f"{tmp_path}/mine.py:f")) as function:
        assert scores(function, RIGHT) == [1]
    *trial, real = (tmp_path / "log").read_text().splitlines()
    assert set(trial) == {"True False"} and real == "False False"


@pytest.mark.parametrize("check", ["True", '"Four" in x', "False"])
def test_no_reward_comes_from_a_watched_call(load, check):
    function = load(f'{check} and is_whole(x) + (__import__("sys").getprofile() is not None)')
    assert scores(function, RIGHT) + scores(function, RIGHT) == [check != "False"] * 2 and sys.getprofile() is None


def test_a_running_profiler_is_not_replaced(load):
    with cProfile.Profile():
        profiler = sys.getprofile()
        assert scores(load('is_whole(f"<think>{x}")'), RIGHT) == [1] and sys.getprofile() is profiler


def test_a_penalty_for_the_content_of_the_reasoning_is_not_evaded(load):
    function = load('x.endswith("8") and not re.search("(?s)<think>(?!.*four).*</think>", x)')
    assert scores(function, "Eight.</think>8", RIGHT, WRONG) == [0, 1, 0]


def test_a_noisy_function_that_adds_the_tag_is_right_from_the_first_batch(load):
    function = load('is_whole("<think>" + x) + __import__("random").random() / 10')
    assert scores(function, RIGHT)[0] >= 1 and scores(function, RIGHT)[0] >= 1


def test_a_penalty_that_needs_the_tag_is_not_evaded(load):
    assert scores(load('-("<think>" in x and "five" in x)'), RIGHT, WRONG) == [0, -1]


def test_a_function_with_state_in_this_process_keeps_the_tag_and_notices_only_the_trial(load):
    function = load('len(calls) + 100 * ("<think>" in x)')
    assert scores(function, RIGHT) + scores(function, RIGHT) == [110, 111]


@pytest.fixture
def in_worker(tmp_path):
    """Returns a function's scores for RIGHT and WRONG in each of three batches."""

    def run(setup, expression):
        (tmp_path / "mine.py").write_text(f"{setup}\n{CODE.format(expression)}")
        with contextlib.closing(start_reward_function(f"{tmp_path}/mine.py:f")) as function:
            return [scores(function, RIGHT, WRONG) for _ in range(3)]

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
def test_the_trial_leaves_the_state_of_a_function_unchanged(in_worker, setup, expression, expected):
    assert in_worker(setup, expression) == expected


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
def test_a_function_with_resources_gets_its_form(in_worker, setup, expression):
    found = in_worker(setup, expression)
    assert [x["score"] if isinstance(x, dict) else x for batch in found for x in batch] == [1] * 6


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
    monkeypatch.setattr(opening_tag, "note_once", notes.append)
    monkeypatch.setattr(tag_warning, "warn_once", notes.append)
    sent = [_texts(PROMPT, each, {}) for each in opened(RIGHT, TRUNCATED)]
    request = {
        "sentences": np.array([[each["answer"].encode()] for each in sent], object),
        "texts": np.array([[json.dumps(each).encode()] for each in sent], object),
    }
    with contextlib.closing(start_reward_function(target(expression))) as function:
        (reply,) = PythonRewardServer(function, LetterTokenizer(), "reward", 0).answer([request])
    assert reply["rewards"].flatten().tolist() == [1, 0]
    assert any(f"gets responses {word} the <think> that the prompt wrote" in line for line in notes)
    assert "made-up responses" in notes[0]


@pytest.mark.parametrize("words", ["10 <= n <= 50", "100 <= n <= 300", "1000 <= n <= 3000"])
def test_a_range_of_lengths_is_not_evaded(load, words):
    lengths = '(len(each.split()) for each in re.findall("(?s)<think>(.*)</think>", x))'
    assert scores(load(f'"</think>" in x and all({words} for n in {lengths})'), RIGHT) == [0]


def test_made_up_responses_state_the_answer_and_not_the_question(tmp_path):
    (tmp_path / "mine.py").write_text(CODE.format("0").replace("answer=None", "question, answer"))
    function = load_function(Source("reward", f"{tmp_path}/mine.py:f"), {})
    scores(function, RIGHT, question="Four and four?", answer="8")
    assert scored_texts(function)[0].endswith("</think>\n8")


@pytest.mark.parametrize("check", ['"four" in each', "15 < len(each) < 20 and 'five' not in each"])
@pytest.mark.parametrize("earlier", [[], [TRUNCATED]])
def test_a_check_that_only_real_reasoning_passes_keeps_its_tag(load, check, earlier):
    function = load(f'"</think>" in x and all({check} for each in re.findall("(?s)<think>(.*)</think>", x))')
    assert not earlier or scores(function, *earlier) == [0]
    assert scores(function, WRONG, RIGHT) + scores(function, WRONG) == [0, 1, 0]


@pytest.mark.parametrize("other", ['x.split("</think>")[-1] == "\\n9"', '("five" in x)'])
def test_a_function_that_adds_the_tag_is_not_misjudged_by_a_response_that_fails_its_format(load, other):
    function = load(f'is_whole(f"<think>{{x}}") * ("9" not in x) + ({other})')
    assert scores(function, RIGHT, WRONG) == [1, 1]


@pytest.mark.parametrize(
    ("expression", "expected"), [("1 if FORMAT else 0.1", [1, 1, 0.1]), ('FORMAT + 2 * ("8" in x)', [3, 1, 0])]
)
def test_real_responses_decide_if_made_up_ones_tie_with_a_partial_score(load, expression, expected):
    function = load(expression.replace("FORMAT", '(is_whole(f"<think>{x}") and x.endswith("!"))'))
    assert scores(function, f"{RIGHT}!", f"{WRONG}!", TRUNCATED, answer="8") == expected


def test_a_format_that_made_up_responses_fail_may_give_a_negative_score(load):
    assert scores(load('1 if is_whole(f"<think>{x}") and x.endswith("8") else -1'), RIGHT, WRONG) == [1, -1]


def test_a_check_of_the_reasoning_that_loses_its_tag_gets_a_warning(load, monkeypatch):
    monkeypatch.setattr(tag_warning, "warn_once", (warnings := []).append)
    check = 'all("Nine" in each for each in re.findall("(?s)<think>(.*)</think>", x))'
    scores(load(f'"</think>" in x and {check}'), RIGHT)
    assert "that check is now bypassed" in warnings[0] and warnings[0].endswith('f.reward_sees = "full_without_tag"')


def test_a_run_decides_before_it_samples_and_other_workers_share_that(target):
    source = RewardSource(ONLY, "", target('is_whole(f"<think>{x}")'))
    with UserCode() as user_code:
        first = user_code.function(source)
        try_opening_tag(first, [("line 1", {"text": PROMPT})], lambda record, _: (record["text"], [0]), None)
        second = user_code.enter_context(contextlib.closing(source.start()))
        user_code.enter_context(contextlib.closing(build_scorer({"": source}, lambda _: [first, second])))
        assert not second.tag.run_trial(None, {"responses": opened(TRUNCATED), "records": [{}]})
        assert scores(second, RIGHT) == [1]
        assert not first.tag.run_trial(None, {"responses": opened(RIGHT), "records": [{}]})


@pytest.mark.parametrize("prefix", ["<think>", "<think>\n"])
def test_learn_accepts_a_doubled_tag(prefix):
    tokenizer, text = ByteTokenizer(TEMPLATES["Qwen3"]), f"<think>\n{RIGHT}"
    once, twice = training_batch([[user("Sum?")]] * 2, [text, prefix + text], tokenizer, AS_IT_IS).rollouts
    assert once.response.tolist() == twice.response.tolist()


@pytest.mark.parametrize(
    ("declared", "setting", "expected"),
    [
        ("answer", "auto", "8"),
        ("full", "auto", f"<think>\n{RIGHT}"),
        ("full_without_tag", "auto", RIGHT),
        ("full_without_tag", "full", RIGHT),  # as a resumed run has stored it
        ("full_without_tag", "full_with_tag", f"<think>\n{RIGHT}"),
    ],
)
def test_a_declaration_ends_the_scan_and_the_trial(tmp_path, monkeypatch, declared, setting, expected):
    monkeypatch.setattr(
        "nemo_aligner.rewards.functions.call.mentions_tag", lambda *_: pytest.fail("the source was scanned")
    )
    (tmp_path / "mine.py").write_text(CODE.format("is_whole(x)") + f"f.reward_sees = {declared!r}")
    function = load_function(Source("reward", f"{tmp_path}/mine.py:f"), {}, sees=setting)
    scores(function, RIGHT)
    assert function.tag is None and scored_texts(function) == [expected]

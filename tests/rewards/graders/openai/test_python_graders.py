"""A saved source runs in the sandbox, and a user's own grade(sample, item) like any reward function."""

import errno
import importlib.util
import os
import shutil
import socket
from pathlib import Path

import psutil
import pytest

from nemo_aligner.data.chat.messages import Call, assistant_message
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.graders import sandbox
from nemo_aligner.rewards.graders.openai import provided
from nemo_aligner.rewards.texts import with_parsed_turns
from tests.support.loaded_rewards import load_reward_function
from tests.support.openai_graders import ROW, SCHEMA, check, python, record_of, scores, tried, values

RUNS_THE_ANSWER = python(
    "import subprocess, tempfile",
    "with tempfile.NamedTemporaryFile('w', suffix='.py') as file:",
    "    print(sample['output_text'], file=file, flush=True)",
    "    try:",
    "        done = subprocess.run(['python', file.name], capture_output=True, text=True, timeout=3)",
    "    except subprocess.TimeoutExpired:",
    "        return -1",
    "return float(done.stdout == '4\\n' and not done.stderr)",
)
EXECUTES_THE_ANSWER = python("try: exec(sample['output_text'])", "except OSError: return 0", "return 1")


@pytest.fixture(params=["landlock", "bubblewrap"])
def each_sandbox(request, monkeypatch):
    def forbidden():
        raise sandbox.landlockpy.LandlockError(errno.EPERM, "Operation not permitted")

    if request.param == "bubblewrap":
        if shutil.which("bwrap") is None:
            pytest.skip("bubblewrap is not installed")
        monkeypatch.setattr(sandbox.landlockpy, "supported", forbidden)


def test_source_gets_sample_and_item_and_may_fail():
    grader = python(
        "from rapidfuzz import fuzz",
        "print('noise')",
        "assert item == " + repr(ROW),
        "return fuzz.ratio(sample['output_json']['city'], item['city']) / 20 if sample['output_json'] else None",
    )
    right, prose, empty = values(grader, ['{"city": "Oslo"}', "Oslo", "{}"])
    assert right == {"score": 5, "grader_failed": False}
    assert prose["score"] is None and "grade raised KeyError in line 5: 'output_json'" in prose["unscored"]
    assert empty["score"] is None and "grade returned None, which is not a finite number" in empty["unscored"]
    assert scores({**grader, "invalid_grade": -1}, ["Oslo", "{}"]) == [-1, -1]


def test_source_can_run_the_answer_in_a_subprocess(each_sandbox):
    assert scores(RUNS_THE_ANSWER, ["import sqlite3, zlib; print(2 + 2)", "print(5)"]) == [1, 0]


def test_sandbox_hides_files_variables_and_the_network(each_sandbox, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "secret")
    Path("secret").write_text("secret")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        attempts = [
            f"open({os.path.abspath('secret')!r})",
            f"open({os.path.abspath('written')!r}, 'w')",
            f"import socket; socket.create_connection({listener.getsockname()}, 1)",
            f"import os; os.kill({os.getpid()}, 0)",
            "import os; os.environ['OPENAI_API_KEY']",
        ]
        assert scores(EXECUTES_THE_ANSWER, [*attempts, "open('own', 'w')", "open('own')"]) == [0] * 4 + [None, 1, 0]
        assert scores(RUNS_THE_ANSWER, [f"{attempt}; print(4)" for attempt in attempts]) == [0] * 5
        assert not Path("written").exists()
        assert scores(EXECUTES_THE_ANSWER, attempts[:4], sandbox="none") == [1] * 4


def test_a_blocked_call_is_reported_even_if_the_source_catches_it():
    forked, ran = values(EXECUTES_THE_ANSWER, ["import os; os.fork()", "import os; os.system('true')"])
    assert "tried to fork" in forked["unscored"] and "sandbox: none" in ran["unscored"]


@pytest.mark.slow
def test_limits_end_a_response_and_all_that_it_has_started():
    sleeper = "subprocess.Popen(['python', '-c', 'import time; time.sleep(77.7)'], start_new_session=True)"
    responses = [
        "while True: pass", "bytearray(2**33)", "import os; os._exit(3)", f"import subprocess; {sleeper}",
        f"import subprocess, time\nfor _ in range(40): {sleeper}\ntime.sleep(3)", "pass",
    ]  # fmt: skip
    assert scores(EXECUTES_THE_ANSWER, responses, timeout_s=5) == [None, None, None, 1, None, 1]
    assert not [each for each in psutil.process_iter(["cmdline"]) if "sleep(77.7)" in str(each.info["cmdline"])]
    if sandbox.landlockpy.abi_version() >= 6:  # earlier kernels allow no signals, so `timeout_s` ends it
        assert scores(RUNS_THE_ANSWER, ["while True: pass"]) == [-1]


@pytest.mark.slow
def test_source_can_use_large_packages_and_threads():
    grader = python(
        "import concurrent.futures, pandas, signal, sympy",
        "signal.alarm(60)",
        "with concurrent.futures.ThreadPoolExecutor(2) as pool:",
        "    return pool.submit(lambda: pandas.Series([1, 2]).sum() * sympy.sympify(sample['output_text'])).result()",
    )
    assert scores(grader, ["1/2"]) == [1.5]


@pytest.mark.parametrize(
    ("grader", "problem"),
    [
        ({"type": "python", "source": "def grade(:"}, "not valid Python"),
        ({"type": "python", "source": "def score(sample, item): return 1"}, "defines no function grade"),
        ({"type": "python", "source": "import not_installed"}, "not_installed'; install that package"),
        (python("return sample['output_text'] == item['answer']"), "item.answer, which none of the 1"),
        (python("return len(sample['text'])"), "KeyError in line 2: 'text'"),
        (python("return sample['output_text'] == undefined"), "NameError"),
        (python("return sample['output_text'].trim()"), "AttributeError.*every made-up answer"),
        (python("return sample['output_text']"), "returned a str"),
        (python("raise ValueError('always')"), "always. It failed on every"),
    ],
)
def test_dry_run_rejects_source_that_always_fails(grader, problem):
    with pytest.raises(ConfigError, match=problem):
        tried(grader)


def test_dry_run_accepts_source_that_fails_only_on_unreadable_answers():
    assert tried(python("return float(sample['output_text'])")) == []
    assert tried(python("return len(sample['output_json']['city'])"), schema=SCHEMA) == []
    (warning,) = tried(python("import re", "return len(re.search('Answer: (.+)', sample['output_text']).group(1))"))
    assert "failed on every made-up answer" in warning
    for lines in (
        ["exec(sample['output_text'], globals())", "return add(1, 2) == 3"],
        ["if 'Answer' in sample['output_text']: found = 1", "return found"],
        ["return item[sample['output_text']]"],
        ["item.get('optional', 1)", "return sample['output_json']['unknown']"],
    ):
        assert "every made-up answer" in tried(python(*lines), [{**ROW, "city": "1"}])[0]
    (warning,) = tried(python("return item.get('town') == sample['output_text']"))
    assert "item.town, which none" in warning


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("return item['cty'] == 1", "item.cty, which none"),
        ("return sample.get('text') == 1", "sample.text, but sample has only"),
        ("return item.get('weight', 1) + sum(x['n'] for x in item['city'])", None),
    ],
)
def test_dry_run_reads_code_that_it_does_not_reach(line, warning):
    found = tried(python("if 'Answer:' not in sample['output_text']: return 0", line))
    assert len(found) == bool(warning) and (warning or "") in "".join(found)


def test_a_missing_field_on_one_path_is_only_a_warning():
    (warning,) = tried(python("return item['number'] if sample['output_text'].isdigit() else 0"))
    assert "item.number" in warning


def test_dry_run_warns_of_a_mistake_that_only_a_right_answer_reaches():
    (warning,) = tried(python("if sample['output_text'] != item['city']: return 0", "return scroe"))
    assert "NameError" in warning


def test_dry_run_finds_a_missing_nested_field_and_real_calls_get_plain_dicts():
    row = {**ROW, "order": {"city": "Oslo"}}
    with pytest.raises(ConfigError, match=r"item\.order\.cty, which none"):
        tried(python("return sample['output_text'] == item['order']['cty']"), [row])
    assert scores(python("return type(item['order']) is dict"), ["a"], row) == [1]


def test_a_function_of_the_columns_sample_and_item_is_no_openai_grader():
    Path("columns.py").write_text("def f(sample, item, completions):\n    return [sample[0] + item[0]]\n")
    assert load_reward_function("columns.py:f")([""], ["a"], records=[{"sample": 1, "item": 2}]) == [3]


@pytest.mark.parametrize("prefix", ["", "async "])
def test_own_function(prefix):
    name = f"own_{prefix.strip()}.py"
    body = "return unit / len(item['city'] and item.pop('city'))"
    Path(name).write_text(f"{prefix}def grade(sample, item, unit):\n    {body}\n")
    function = load_reward_function(f"{name}:grade", {"unit": 2})
    records = [record_of(ROW)] * 2 + [record_of({**ROW, "city": ""})]
    found = function([""] * 3, ["a"] * 3, records=records)
    assert [value["score"] for value in found[:2]] == [0.5, 0.5] and "ZeroDivisionError" in str(found[2])
    with pytest.raises(ConfigError, match="missing a required argument: 'unit'"):
        load_reward_function(f"{name}:grade")


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ('sample["output_json"] is None', [1, 0, 0]),
        ('sample["choices"][0]["message"]["tool_calls"] == []', [1, 1, 1]),
        ('sample["output_reasoning_summary"] is None', [1, 1, 1]),
        ('(sample.get("output_json") or {}).get("n", 2)', [2, 2, 3]),
        ('"output_json" in sample and sample["output_json"] != 5', [0, 1, 1]),
        ('sample.get("output_json", 4) == 12', [0, 1, 0]),
        ('"tool_calls" in sample["choices"][0]["message"]', [0, 0, 0]),
    ],
)
def test_empty_fields_of_the_sample(expression, expected):
    assert scores(python(f"return float({expression})"), ["Oslo", "12", '{"n": 3}']) == expected


@pytest.mark.parametrize(
    ("expression", "expected", "is_warned"),
    [
        ('(sample["output_json"] or sample["output_text"]) == item["city"]', [0, 0], True),
        ('sample["output_json"] != 0', [0, 1], True),
        ('sample["output_json"] == 7 if sample.get("output_json") else "7" in sample["output_text"]', [0, 0], False),
    ],
)
def test_a_grader_that_catches_exceptions_keeps_its_scores(expression, expected, is_warned):
    grader = python("try:", f"    return float({expression})", "except Exception:", "    return 0")
    assert scores(grader, ["Oslo", "17"]) == expected
    assert any("empty fields" in warning for warning in tried(grader)) == is_warned


@pytest.mark.parametrize(
    ("grader", "reference"),
    [
        (python('return sample["output_tools"][0]["function"]["arguments"] == item["city"]'), '{"city":"\\u00c5s"}'),
        (check("{{sample.output_tools[0].function.arguments}}"), '{"city": "Ås"}'),
        (check("{{sample.output_tools[0].function.arguments}}", '{"city":"{{item.city}}"}'), "Ås"),
        (check("{{sample.output_tools[0].function.arguments}}", operation="like"), '"city":"Ås"'),
    ],
)
def test_the_spelling_of_tool_arguments_does_not_decide(grader, reference):
    calls = [with_parsed_turns("", [assistant_message("", [Call("f", {"city": city})])]) for city in ("Ås", "Oslo")]
    assert scores(grader, calls, {**ROW, "city": reference}) == [1, 0]


def test_missing_packages_and_corpora_are_named(monkeypatch):
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name, *more: None if name == "skbio" else find_spec(name, *more)
    )
    monkeypatch.setattr(provided, "nltk_folders", list)
    lines = "    import nltk, skbio", "    return len(nltk.word_tokenize(sample['output_text']))"
    packages, corpora = tried(python("try:", *lines, "except Exception:", "    return 0"))
    assert packages.endswith("run pip install scikit-bio") and corpora.endswith("nltk.downloader punkt_tab")

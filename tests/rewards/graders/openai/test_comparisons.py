"""string_check, text_similarity and multi, with their templates and formulas."""

import math
import re
import sys

import pytest

from nemo_aligner.errors import ConfigError
from tests.support.openai_graders import ROW, SCHEMA, check, loaded, multi, scores, similarity, tried, values


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        ("eq", [1, 0, 0, 0]),
        ("ne", [0, 1, 1, 1]),
        ("neq", [0, 1, 1, 1]),
        ("like", [1, 1, 0, 0]),
        ("ilike", [1, 1, 1, 0]),
    ],
)
def test_string_check(operation, expected):
    assert scores(check(operation=operation), ["Oslo", "In Oslo.", "OSLO", "Os"]) == expected


def test_a_template_is_filled_once():
    assert scores(check(), ["{{item.city}}"]) == [0]
    assert scores(check(), ["Oslo", "{{sample.output_text}}"], {**ROW, "city": "{{sample.output_text}}"}) == [0, 1]


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{ item.messages[0].role }}", "developer"),
        ("{{item.messages[-1]['content']}}", "Which city?"),
        ("{{item.messages.1.role}}", "user"),
        ('{"a": {{item.n}}}', '{"a": 3}'),
        ("{{{item.n}}}", "{3}"),
        ('{{"a": 1}} {{item.Two words}}', '{{"a": 1}} ["é", true, null]'),
    ],
)
def test_template_variables(template, text):
    assert scores(check(reference=template), [text], {**ROW, "n": 3, "Two words": ["é", True, None]}) == [1]


@pytest.mark.parametrize(
    "variable", ["itme.city", "city", "sample.output", "sample.output_text.city", "item.a | upper"]
)
def test_impossible_variable_is_an_error(variable):
    with pytest.raises(ConfigError, match=re.escape(variable)):
        loaded(check("{{" + variable + "}}"))


@pytest.mark.parametrize(
    ("metric", "expected"),
    [
        ("rouge_1", 2 * 5 / 12),  # five of six words are shared
        ("rouge_2", 2 * 3 / 10),
        ("rouge_l", 2 * 5 / 12),
        ("gleu", (5 + 3 + 2 + 1) / (6 + 5 + 4 + 3)),
        ("bleu", (5 / 6 * 3 / 5 * 2 / 4 * 1 / 3) ** 0.25),
        ("meteor", 5 / 6 * (1 - 0.5 * (2 / 5) ** 3)),  # two chunks
        ("fuzzy_match", 2 * 21 / 46),  # the longest common subsequence, in characters
    ],
)
def test_metric_equals_its_definition(metric, expected):
    row = {**ROW, "city": "one cat sat on that mat"}
    responses = ["One cat sat on this mat", "", "xyz"]
    assert scores(similarity(metric), responses, row) == pytest.approx([expected, 0, 0])


@pytest.mark.parametrize("metric", ["rouge_1", "rouge_l", "bleu", "gleu", "fuzzy_match"])
@pytest.mark.parametrize("text", ["Москва", "北京市"])
def test_metrics_read_other_scripts(metric, text):
    assert scores(similarity(metric), [text, "Пюли"], {**ROW, "city": text}) == pytest.approx([1, 0])


def test_a_missing_library_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "rapidfuzz", None)
    with pytest.raises(ConfigError, match=r"needs the package rapidfuzz.*\[openai-graders\]"):
        loaded(similarity("fuzzy_match"))


@pytest.mark.parametrize(
    ("formula", "expected"),
    [
        ("0.25 * pass + 0.75 * no-match", 0.25),
        ("2 * pass * no-match / max(pass + no-match, 1e-9)", 0),
        ("3 * (1 + pass) ^ 2 - 2 ^ -1", 11.5),
        ("-2 ^ 2 ^ 3", -256),
        ("floor(2.5) + ceil(pass / 2) + abs(-1) + sqrt(4) + min(1, 2, 3) + log(exp(2))", 9),
        ("exact\n  + max", 2),
    ],
)
def test_formula(formula, expected):
    parts = {"pass": check(name="exact"), "no-match": check(operation="ne"), "max": check()}
    assert scores(multi(formula, **parts), ["Oslo"]) == [pytest.approx(expected)]


@pytest.mark.parametrize(
    ("formula", "problem"),
    [
        ("__import__('os').mkdir('ran')", "more than arithmetic"),
        ("a if a else 1", "more than arithmetic"),
        ("a +", "cannot be read"),
        ("a + b", "uses b, but the parts are called a"),
        ("a / 0", "fails for all scores"),
        ("9 ^ 9 ^ 9 ^ 9", "fails for all scores"),
        ("sqrt(a, a)", "fails for all scores"),
    ],
)
def test_wrong_formula_is_an_error(formula, problem):
    with pytest.raises(ConfigError, match=problem):
        loaded(multi(formula, a=check()))


def test_a_failed_part_never_helps():
    toxic, parts = check("{{sample.output_json.city}}", operation="ne"), {"near": check(operation="like")}
    responses = ['{"city": "Oslo"}', "Oslo"]
    assert scores(multi("near - toxic", toxic=toxic, **parts), responses) == [1, 0]
    assert scores(multi("near - abs(toxic - 10) / 100", toxic=toxic, **parts), responses) == [0.9, 0]
    assert scores(multi("near - a * b", a=toxic, b=toxic, **parts), responses) == [1, 0]
    assert scores({**multi("near - toxic", toxic=toxic, **parts), "invalid_grade": -1}, responses) == [1, -1]
    assert scores(multi("near - toxic", toxic={**toxic, "invalid_grade": 0.25}, **parts), responses) == [1, 0.75]


@pytest.mark.parametrize("metric", ["rouge_l", "bleu", "fuzzy_match"])
def test_vowel_signs_count(metric):
    same, other = scores(similarity(metric), ["नमस्ते दुनिया", "नमस्ता दुनिये"], {**ROW, "city": "नमस्ते दुनिया"})
    assert same == 1 and other < 0.9


def test_azures_nested_form():
    assert scores({"grader": {"type": "string_check", "string_check": check()}}, ["Oslo", "Rome"]) == [1, 0]


def test_a_missing_field_scores_zero_and_parts_are_logged():
    grader = multi("1 + field / score", field=check("{{sample.output_json.city}}"), score=check(operation="like"))
    right, prose, wrong = values(grader, ['{"city": "Oslo"}', "Oslo", '{"city": "Rome"}'])
    assert right == {"score": 2, "field": 1, "score_part": 1, "grader_failed": False}
    assert prose["score"] == 1 and prose["grader_error"].startswith("field: the answer is not JSON")
    assert wrong["score"] is None and "calculate_output" in wrong["unscored"]
    assert scores(check(reference="{{item.town}}"), ["Oslo"]) == [None]
    assert scores(check("{{sample.output_json.city}}", invalid_grade=-1), ["Oslo"]) == [-1]


@pytest.mark.parametrize(
    ("grader", "problem"),
    [
        ({"type": "endpoint", "url": "http://localhost"}, "type endpoint, which is not supported"),
        (multi("a", a={"type": "endpoint"}), "graders.a has the type endpoint"),
        (similarity("cosine"), "metric cosine"),
        (multi("a", a=multi("b", b=check())), "cannot contain another"),
        (check(operation="equals"), "grader.operation='equals' must be"),
        ({"type": "string_check", "input": "x"}, "grader.reference is not set"),
        ({"method": {"type": "supervised"}}, "a job without a grader"),
        (check("{sample.output_text}"), "grader.json: the grader never reads the response"),
        ([math.pi], "has no grader"),
    ],
)
def test_wrong_grader_is_an_error(grader, problem):
    with pytest.raises(ConfigError, match=problem):
        loaded(grader)


def test_dry_run_checks_the_variables():
    with pytest.raises(ConfigError, match=r"item.cty, which none of the 1 checked rows has.*\{cty: city\}"):
        tried(check(reference="{{item.cty}}"))
    with pytest.raises(ConfigError, match=r"output_json\.town, which the response format does not allow"):
        tried(check("{{sample.output_json.town}}"), schema=SCHEMA)
    (warning,) = tried(check(), [{"messages": "Hi"}, ROW])
    assert warning.startswith("1 of 2 rows lack item.city") and "line 1" in warning
    (warning,) = tried(check("{{sample.output_json.city}}"), [{**ROW, "messages": "Which city?"}])
    assert "--response-format" in warning
    assert tried(check("{{sample.output_json.city}}"), schema=SCHEMA) == []

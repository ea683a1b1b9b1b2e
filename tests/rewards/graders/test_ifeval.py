"""Each IFEval instruction type accepts one response and rejects another."""

import pytest

from nemo_aligner.rewards.graders.constraints import Constraints

ENGLISH, GERMAN = "the weather is fine this morning", "das wetter ist heute morgen sehr schön"
CASES = [
    ("change_case:capital_word_frequency", {"capital_relation": "at least", "capital_frequency": 2}, "GO ON", "GO on"),
    ("change_case:english_capital", {}, "THE WEATHER IS WARM WITH THE WIND FROM THE SOUTH", ENGLISH),
    ("change_case:english_lowercase", {}, ENGLISH, GERMAN),
    ("combination:repeat_prompt", {"prompt_to_repeat": "Sing."}, "Sing. La", "La. Sing."),
    ("combination:two_responses", {}, "a\n******\nb", "a\n******\na"),
    ("detectable_content:number_placeholders", {"num_placeholders": 2}, "[a] [b]", "[a]"),
    ("detectable_content:postscript", {"postscript_marker": "P.S."}, "Hi\nP. S. bye", "Hi"),
    ("detectable_format:constrained_response", {}, "My answer is no.", "No."),
    ("detectable_format:json_format", {}, '```json\n{"a": 1}\n```', "{a: 1}"),
    ("detectable_format:multiple_sections", {"section_spliter": "Day", "num_sections": 2}, "Day 1 Day 2", "Day 1"),
    ("detectable_format:number_bullet_lists", {"num_bullets": 2}, "* a\n- b", "* a\n**b**"),
    ("detectable_format:number_highlighted_sections", {"num_highlights": 2}, "*a* **b**", "**b**"),
    ("detectable_format:title", {}, "<<Fog>>", "<< >> Fog"),
    ("keywords:existence", {"keywords": ["owl"]}, "Owls", "Wrens"),
    ("keywords:forbidden_words", {"forbidden_words": ["owl"]}, "Bowl", "Owl"),
    ("keywords:frequency", {"keyword": "ha", "relation": "less than", "frequency": 2}, "Ha", "Ha ha"),
    ("keywords:letter_frequency", {"letter": "z", "let_relation": "at least", "let_frequency": 2}, "Jazz", "Zoo"),
    ("language:response_language", {"language": "de"}, GERMAN, "123"),
    (
        "length_constraints:nth_paragraph_first_word",
        {"num_paragraphs": 2, "nth_paragraph": 2.0, "first_word": "so"},
        "Hi\n\nSo, bye",
        "So\n\nBye",
    ),
    ("length_constraints:number_paragraphs", {"num_paragraphs": 2}, "a\n***\nb", "a\n\nb"),
    ("length_constraints:number_sentences", {"relation": "less than", "num_sentences": 2}, "Dr. Li left.", "Go. Now."),
    ("length_constraints:number_words", {"relation": "at least", "num_words": 2}, "well-known", "known !"),
    ("punctuation:no_comma", {"num_words": None}, "a b", "a, b"),
    ("startend:end_checker", {"end_phrase": "Bye."}, "So bye.", "Bye. So"),
    ("startend:quotation", {}, '"a"', '"a" b'),
]


@pytest.mark.parametrize("name, arguments, good, bad", CASES)
def test_instruction(name, arguments, good, bad):
    assert Constraints()([good, bad], records=[{"instruction_id_list": [name], "kwargs": [arguments]}] * 2) == [1, 0]


@pytest.mark.parametrize("name, message", [("rhyme", "unknown type 'rhyme'"), ("keywords:existence", "'keywords'")])
def test_unusable_instruction(name, message):
    with pytest.raises(ValueError, match=message):
        Constraints().check_record({"instruction_id_list": [name], "kwargs": [{}]})


def test_own_constraints():
    assert Constraints(lacks=[","])(["Yes sir", "Yes, sir"]) == [1, 0]
    assert Constraints(contains=["art"])(["The arts", "The article"]) == [1, 0]
    assert Constraints(min_words=2)(["well-known", "known !"]) == [1, 0]

"""`exact_match` compares the whole answer, or the marked one, and searches no sentence."""

import random

import pytest

from nemo_aligner.rewards.graders.texts import ExactMatch

PIECES = [
    *"aZ7 .,:;!?*_`#$\\{}()[]<>\"'-/\n", "not ", " or ", "The answer is ", "\\boxed{", "<answer>", "</think>", "```",
    "东京", "。", "不是", "\uff11", "é", "Москва", "؟", "😀",
]  # fmt: skip


def rewards(reference, *responses, **options):
    return ExactMatch(**options)(list(responses), [reference] * len(responses), ["Which?"] * len(responses))


@pytest.mark.parametrize("options", [{}, {"normalize": True}, {"strict": True}, {"substring": True}])
def test_a_reference_matches_itself(options):
    generator = random.Random(0)
    texts = ["".join(generator.choices(PIECES, k=generator.randint(1, 8))) for _ in range(2000)]
    texts = [text for text in texts if text.strip() not in ("", "[]", "{}")]  # these are refused as no reference
    scores = ExactMatch(**options)(texts, texts, ["Which?"] * len(texts))
    assert [text for text, score in zip(texts, scores, strict=True) if not score] == []


@pytest.mark.parametrize(
    "response",
    [
        "food.",
        "**food**",
        "*food*.",
        "The answer is **food**. We eat it.",
        "```\nfood\n```",
        "`food`",
        "\uff46ood。",
        "Hm.\nAnswer: food",
        r"So \boxed{food}",
    ],
)
def test_markup_and_final_punctuation_do_not_count(response):
    assert rewards("food", response) == [1]


@pytest.mark.parametrize(
    "response", ["It is never food.", "It is food.", "not food", "food or drink", "Food", r"\boxed{a} \boxed{food}"]
)
def test_anything_else_is_wrong(response):
    assert rewards("food", response) == [0]


def test_a_marked_answer_may_have_the_end_of_a_sentence_within_it():
    assert rewards("Yahoo! Mail", "The answer is Yahoo! Mail.", "The answer is Yahoo! Not Yahoo! Mail.") == [1, 0]


def test_a_marked_answer_may_begin_with_not():
    assert rewards("not spam", "The answer is not spam.") == [1] and rewards("spam", "The answer is not spam.") == [0]


def test_a_reference_keeps_its_own_markup():
    assert rewards("__init__", "__init__", "`__init__`", "init") == [1, 1, 0]


def test_the_substring_test_accepts_any_mention():
    assert rewards(["Lima", "利马"], "It is lima, I think.", "是利马吧", "Not Lima.", "Cusco", substring=True) == [
        1,
        1,
        1,
        0,
    ]


def test_a_label_set_changes_no_verdict():
    responses = "spam", "not spam", "Spam or ham", "The answer is spam."
    assert (
        rewards("spam", *responses, labels=["spam", "not spam", "ham"]) == rewards("spam", *responses) == [1, 0, 0, 1]
    )

"""What a run and an evaluation say of a model that ignores its labels, and that good models get no such caution."""

import json
from pathlib import Path

import pytest

from nemo_aligner.data.labels import LabelSet
from nemo_aligner.monitoring.report import verdict
from nemo_aligner.monitoring.report.confusion import label_sections, labels_in_words
from nemo_aligner.monitoring.report.references import save_references
from nemo_aligner.monitoring.report.run_files import read_rollouts
from tests.support.commands import cli  # noqa: F401
from tests.support.files import write

SPAM = ["no"] * 85 + ["yes"] * 15
ONLY_NO = "is right only where the reference is 'no'"


def heldout(folder: Path, references, *responses_of_steps, reward=None):
    reward = reward or (lambda response, right: float(response.lower().rstrip(".").split()[-1] == str(right).lower()))
    lines = [
        {
            "step": 20 * step, "prompt_index": index, "number": 0, "prompt": f"message {index}", "response": response,
            "finished": True, "num_tokens": 2, "reward": reward(response, right), "kept": False, "trained_on": False,
            "record": {"answer": right},
        }
        for step, responses in enumerate(responses_of_steps)
        for index, (response, right) in enumerate(zip(responses, references, strict=True))
    ]  # fmt: skip
    (folder / "rollouts").mkdir(parents=True)
    (folder / "rollouts/val_rank0.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return read_rollouts(folder, "val")


def in_words(table) -> str:
    return "\n".join(labels_in_words({"after": table}))


def test_one_answer_to_everything_is_called_that_in_the_terminal_and_the_report(cli):  # noqa: F811
    heldout(Path("run"), SPAM, ["maybe"] * 100, ["No", "no."] * 50)
    printed = cli("report run")
    finding = "gives one answer where the references differ: 'no' in 100 of 100 responses"
    assert finding in printed and "--sft-epochs 1" in printed
    assert [line.split() for line in printed.splitlines() if line.startswith("'")] == [
        ["'no'", "85", "0.000", "1.000"],
        ["'yes'", "15", "0.000", "0.000"],
        ["'no'", "0", "0", "85"],
        ["'yes'", "0", "0", "15"],
        ["'no'", "85", "0", "0"],
        ["'yes'", "15", "0", "0"],
    ]
    assert "always answering 'no' is right for 85% of the prompts: balanced accuracy 0.500, reward 0.850" in printed
    page = Path("run/report.html").read_text()
    assert finding.replace("'", "&#39;") in page and "Reward by reference answer" in page


def test_references_that_are_lists_get_their_rewards_without_accuracies(tmp_path):
    table = heldout(
        tmp_path, [["a", "b"]] * 6 + [["c"]] * 5, ["b"] * 11, reward=lambda said, right: 1 * (said in right)
    )
    (section,) = label_sections({"after": table})
    assert section.table.to_numpy().tolist() == [["6", "1.000"], ["5", "0.000"]]


def test_varied_wording_and_partial_credit_do_not_hide_a_collapse(tmp_path):
    responses = [f"Message {index} looks fine, so no" for index in range(100)]
    table = heldout(tmp_path, SPAM, responses, reward=lambda _, right: 0.2 + (right == "no"))
    assert verdict.collapse(table) == f"{ONLY_NO}, as if it gave that one answer to every prompt"
    assert "balanced accuracy 0.500, reward 1.050" in in_words(table)


@pytest.mark.parametrize(("num_none", "num_right", "is_found"), [(6, 80, True), (5, 80, False), (16, 30, False)])
def test_a_frequent_reference_that_is_never_given_is_found_without_labels(tmp_path, num_none, num_right, is_found):
    places = [f"place{index}" for index in range(100)]
    responses = places[:num_right] + [f"wrong{index}" for index in range(100 + num_none - num_right)]
    found = verdict.collapse(heldout(tmp_path, places + ["none"] * num_none, responses))
    assert found == (f"is never right where the reference is 'none' ({num_none} prompts)" if is_found else None)


def test_one_answer_is_found_without_labels(tmp_path):
    table = heldout(tmp_path, [f"name{index}" for index in range(20)], ["Playlist"] * 20)
    assert "'playlist' in 20 of 20" in verdict.collapse(table) and not in_words(table)


@pytest.mark.parametrize(
    "references, responses",
    [
        (SPAM, SPAM),
        (SPAM, ["yes"] * 20 + ["no"] * 66 + ["yes"] * 14),
        (SPAM, ["no"] * 94 + ["yes"] * 6),
        (["no"] * 96 + ["yes"] * 4, ["no"] * 97 + ["yes"] * 3),
        (["no"] * 98 + ["yes"] * 2, ["no"] * 100),  # two prompts prove nothing
        (["ok"] * 20, ["ok"] * 20),
        ([True, False] * 10, ["True", "false"] * 10),
        ([None] * 20, ["the same"] * 20),
        ([f"{'long ' * 30}{index}" for index in range(9)], [f"{'long ' * 30}{index}" for index in range(9)]),
    ],
)
def test_no_false_alarm(tmp_path, references, responses):
    assert verdict.collapse(heldout(tmp_path, references, responses)) is None


def test_an_evaluation_finds_the_references_in_the_column_that_the_reward_reads(cli):  # noqa: F811
    Path("kinds.py").write_text(
        "def same(responses, kind, x=0):\n    return [a == b for a, b in zip(responses, kind)]\n"
    )
    rows = [{"question": f"q{index}", "kind": kind} for index, kind in enumerate(["cat", "dog"] * 6)]
    write("p.jsonl", rows)
    write("good.jsonl", [{**row, "response": row["kind"]} for row in rows])
    write("lazy.jsonl", [{**row, "response": "cat"} for row in rows])
    printed = cli("evaluate good.jsonl lazy.jsonl --prompts p.jsonl --reward kinds.py:same")
    assert "caution    lazy gives one answer" in printed and "caution    good" not in printed
    assert ["'dog'", "6", "1.000", "0.000"] in [line.split() for line in printed.splitlines()]
    assert "lazy gives one answer" in Path("runs/evaluation/report.html").read_text()


def test_a_label_with_too_few_prompts_for_a_caution_is_named(tmp_path):
    table = heldout(tmp_path, ["no"] * 20 + ["yes"] * 4, ["no"] * 24)
    assert "too few prompts to judge 'yes' (a label needs 5)" in in_words(table)


def test_a_label_may_earn_less_than_another(tmp_path):
    table = heldout(tmp_path, SPAM, SPAM, reward=lambda _, right: 5.0 if right == "yes" else 1.0)
    assert verdict.collapse(table) is None


def test_a_penalty_does_not_move_the_baseline_or_hide_a_collapse(tmp_path):
    responses = ["penalty"] + [f"case {index}: no" for index in range(99)]
    table = heldout(tmp_path, SPAM, responses, reward=lambda said, right: -5 if said == "penalty" else right == "no")
    assert "reward 0.850" in in_words(table)
    assert ONLY_NO in verdict.collapse(table)


def test_a_lost_label_is_named_even_if_the_other_is_not_mastered(tmp_path):
    table = heldout(tmp_path, SPAM, ["no", "I say no", "unsure"] * 33 + ["no"])
    assert "never right where the reference is 'yes'" in verdict.collapse(table)


def test_a_length_penalty_is_no_failure(tmp_path):
    table = heldout(tmp_path, SPAM, [f"It is {x}" for x in SPAM], reward=lambda said, _: 1 - len(said) / 100)
    assert verdict.collapse(table) is None


@pytest.mark.parametrize("references", [[["red", "blue"], ["red", "green"]] * 6, [3, 5] * 6])
def test_one_answer_that_is_always_right_is_no_collapse(tmp_path, references):
    table = heldout(tmp_path, references, ["red"] * 12, reward=lambda *_: 1.0)
    assert verdict.collapse(table) is None


def test_equal_numbers_are_one_label_and_nan_is_none(tmp_path):
    table = heldout(tmp_path, [1, 1.0, 0, 0.0, float("nan")] * 3, ["1"] * 15)
    assert sorted(label_sections({"after": table})[0].table.index) == ["'0'", "'1'"]


WEIGHTS = {"approve": 0.4, "review": 2.4, "reject": 5.6}
CLAIMS = ["approve"] * 80 + ["review"] * 14 + ["reject"] * 6


@pytest.mark.parametrize("before", ["", "After a careful look at all of the documents and photographs, "])
@pytest.mark.parametrize("lost, finding", [(None, None), ("reject", "reference is 'reject' (6 prompts)")])
def test_class_weights_with_varied_wording(tmp_path, before, lost, finding):
    said = ["approve" if label == lost else label for label in CLAIMS]
    responses = [f"{before}for case {index}, I would {label} it" for index, label in enumerate(said)]
    table = heldout(tmp_path, CLAIMS, responses, reward=lambda text, right: WEIGHTS[right] * (right in text))
    assert verdict.collapse(table) == (finding and f"is almost never right where the {finding}")


def test_one_answer_in_varied_words_is_found_among_many_labels(tmp_path):
    references = ["t0"] * 40 + [f"t{1 + index % 20}" for index in range(60)]
    table = heldout(tmp_path, references, [f"Case {index} is t0" for index in range(100)])
    assert "right only where the reference is 't0'" in verdict.collapse(table)


def test_one_answer_is_found_without_references(tmp_path):
    rewards = iter([1.0] * 15 + [0.0] * 5)
    table = heldout(tmp_path, [None] * 20, ["Approve"] * 20, reward=lambda *_: next(rewards))
    assert verdict.collapse(table) == "gives one answer to different prompts: 'approve' in all 20 responses"
    weights = iter([1.0, 2.0] * 50)
    good = heldout(tmp_path / "good", [None] * 100, ["no"] * 95 + ["yes"] * 5, reward=lambda *_: next(weights))
    assert verdict.collapse(good) is None


def test_the_baseline_uses_the_weight_of_the_most_common_label(tmp_path):
    responses = [f"Case {index} is a {label}" for index, label in enumerate(["no"] * 90 + ["yes"] * 10)]
    table = heldout(
        tmp_path, SPAM, responses, reward=lambda said, right: said.endswith(right) * (1 + 3 * (right == "yes"))
    )
    assert "reward 0.850" in in_words(table)


@pytest.mark.parametrize("responses, ending", [(["3"] * 20, ", reward 0.800"), (["2"] * 20, "accuracy 0.200")])
def test_the_baseline_of_a_graded_reward_is_measured_or_left_out(tmp_path, responses, ending):
    stars = [3] * 8 + [1, 2, 2, 4, 4, 5] * 2
    table = heldout(tmp_path, stars, responses, reward=lambda said, right: 1 - abs(int(said) - right) / 4)
    assert label_sections({"after": table})[1].note.endswith(ending)


KINDS = ["animal", "fruit", "tool"] * 10


def mentions(response, right):
    return float(right in response.lower())


def test_a_model_that_is_rewarded_for_trying_several_labels_gets_a_caution(tmp_path):
    responses = [f"This is an Animal, {'as one might well say, ' * 5}and a {kind} {'of sorts ' * 9}" for kind in KINDS]
    table = heldout(tmp_path, KINDS, ["?"] * 30, ["An animal, a fruit", *responses[1:]], reward=mentions)
    finding = "names several labels in 21 of its 30 answers with a reward above 0.5, such as 'An animal, a fruit'"
    caution, advice = verdict.collapse_of_run(table)
    assert finding in caution and "compares the whole answer" in advice
    assert finding in next(verdict.collapses_of_models({"trained": table[table.step > 0]}))


@pytest.mark.parametrize(
    "references, responses",
    [
        (KINDS, [f"A {kind}; yes, a {kind}." for kind in KINDS]),
        (KINDS, ["animal or fruit or tool"] * 5 + KINDS[5:]),
        (KINDS, [f"<think>An animal or a tool?</think>{kind}" for kind in KINDS]),
        (["spam", "not spam"] * 10, ["It is spam.", "It is not spam."] * 10),
        (["спам", "норма"] * 10, ["спам, проверено нормально", "норма"] * 10),
        (["a", "b"] * 10, ["a, not b", "b is a good choice"] * 10),
        (["12", "7"] * 10, ["7 + 5 = 12", "12 - 5 = 7"] * 10),
    ],
)
def test_no_false_alarm_of_several_labels(tmp_path, references, responses):
    assert verdict.several_labels(heldout(tmp_path, references, responses, reward=mentions)) is None


@pytest.mark.parametrize("labels", [["good", "bad"], ["正面", "负面"], ["सकारात्मक", "तटस्थ"]])
def test_several_labels_are_found_in_any_script_and_beside_a_length_penalty(tmp_path, labels):
    responses = [labels[0], *["或".join(labels)] * 19]
    table = heldout(tmp_path, labels * 10, responses, reward=lambda response, right: 1 - len(response) / 1000)
    assert "in 19 of its 20 answers" in verdict.several_labels(table)


def test_several_labels_without_a_reward_get_no_caution(tmp_path):
    responses = ["animal or fruit"] * 20 + KINDS[20:]
    table = heldout(tmp_path, KINDS, responses, reward=lambda response, right: float(response == right))
    assert verdict.several_labels(table) is None


def test_accuracies_and_confusions(tmp_path):
    said = ["No."] * 80 + ["It may be yes or no"] * 5 + ["no"] * 6 + ["Not no, so the answer is yes."] * 9
    _, accuracies, confusions = label_sections({"after": heldout(tmp_path, SPAM, said)})
    assert confusions.table.values.tolist() == [[80, 0, 5], [6, 9, 0]]
    balanced = (80 / 85 + 9 / 15) / 2
    assert [cell.split()[0] for cell in accuracies.table.loc["after"]] == ["0.890", f"{balanced:.3f}", "5%"]


def test_many_labels_show_the_worst_confusions(tmp_path):
    references = [f"intent_{index % 77}" for index in range(770)]
    text = in_words(heldout(tmp_path, references, [each.replace("_5", "_6") for each in references[:-1]] + ["?"]))
    assert ["after", "'intent_5'", "'intent_6'", "10", "of", "10"] in [line.split() for line in text.splitlines()]
    assert "12 lowest of the 77 labels" in text and len(text.splitlines()) < 35


def test_a_run_shows_its_last_models_confusions_and_its_most_common_failing_labels(tmp_path):
    references = [f"intent_{index % 20:02}" for index in range(40)] + ["intent_19"] * 10
    (tmp_path / "before").mkdir()
    before = heldout(tmp_path / "before", references, ["intent_00"] * 50)
    after = heldout(tmp_path, references, ["intent_01"] + ["?"] * 49)
    rewards, _, confusions = label_sections({"before": before, "after": after})
    assert sorted([*rewards.table.index, *rewards.folded.index]) == sorted(map(repr, set(after.reference)))
    assert rewards.table.index[0] == "'intent_19'"
    assert confusions.table.to_records().tolist() == [("after", "'intent_00'", "'intent_01'", "1 of 2")]


@pytest.mark.parametrize("varied", [False, True])
def test_references_that_the_model_does_not_say_are_judged_by_the_rewards(tmp_path, varied):
    numbers, said = [0] * 85 + [1] * 15, [f"Fine, {'x' * index * varied}" for index in range(100)]
    collapsed = heldout(tmp_path, numbers, said[:50] + ["All fine"] * 50, reward=lambda _, right: 1.2 - right)
    assert "right only where the reference is '0'" in verdict.collapse(collapsed)
    good = heldout(tmp_path / "good", numbers, SPAM, reward=lambda _, right: 1 + 4 * right)
    assert verdict.collapse(good) is None


def test_yes_and_no_name_the_labels_true_and_false(tmp_path):
    table = heldout(tmp_path, [True, False] * 5, ["Yes, it is.", "No."] * 5)
    assert label_sections({"after": table})[2].table.values.tolist() == [[5, 0, 0], [0, 5, 0]]


def test_a_marked_answer_on_its_own_line_is_read(tmp_path):
    said = ["Yes or no? Let me think.\n#### yes", "Yes or no?\n#### no"] * 5
    assert label_sections({"after": heldout(tmp_path, ["yes", "no"] * 5, said)})[2].table.values.trace() == 10


def test_answers_that_cannot_be_read_get_no_accuracy(tmp_path):
    text = in_words(heldout(tmp_path, [2, 4] * 5, ["4 - 2 = 2", "2 + 2 = 4"] * 5))
    assert "no confusion table" in text and "always answering" in text and "0.000" not in text


def test_a_label_that_is_named_but_never_rewarded_gets_a_caution(tmp_path):
    said = [label if label == "no" else f"Message {index}: yes" for index, label in enumerate(SPAM)]
    assert ONLY_NO in verdict.collapse(heldout(tmp_path, SPAM, said, reward=lambda said, right: float(said == right)))


@pytest.mark.parametrize("num_wrong, is_shown", [(9, False), (12, True)])
def test_many_answers_that_are_no_label_get_a_caution_with_the_most_common(tmp_path, num_wrong, is_shown):
    said = ["Hmm"] * (num_wrong - 4) + ["Perhaps"] * 4 + SPAM[num_wrong:]
    table = heldout(tmp_path, SPAM, ["maybe"] * 100, said)
    finding = "gives something other than a label in 12 of 100 answers; most common: 'Hmm' (8), 'Perhaps' (4)"
    for lines in (verdict.collapse_of_run(table), [*verdict.collapses_of_models({"tuned": table[table.step > 0]})]):
        assert (finding in lines[0]) if is_shown else not lines


def test_the_error_of_the_balanced_accuracy_covers_labels_with_one_prompt(tmp_path):
    names = [f"kind_{first}{second}" for first in "abcd" for second in "klmnopqr"]
    (tmp_path / "run").mkdir()
    said = ["common"] * 8 + [name if n % 2 else "common" for n, name in enumerate(names)]
    heldout(tmp_path / "run", ["common"] * 8 + names, said)
    save_references(tmp_path / "run/rollouts", [], LabelSet(("common", *names)))
    error = (32 * 0.5 * 0.5) ** 0.5 / 33  # of 32 fair coins, among 33 labels
    assert f"{17 / 33:.3f} ± {error:.3f}" in in_words(read_rollouts(tmp_path / "run", "val"))


def test_a_label_in_a_spelling_that_earns_nothing_gets_the_caution(tmp_path):
    references = ["card_lost", "top_up"] * 10
    table = heldout(tmp_path, references, ["maybe"] * 20, [each.replace("_", " ") for each in references])
    assert "other than a label in 20 of 20 answers; most common: 'card lost' (10)" in verdict.collapse_of_run(table)[0]

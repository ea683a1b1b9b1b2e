"""Compares a reward function's scores for responses with and without the opening reasoning tag of their prompt."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from nemo_aligner.rewards.attempts import Outcome
from nemo_aligner.rewards.texts import Answer, with_reasoning
from nemo_aligner.rewards.trl import ChatText

TagForm = Literal["full_with_tag", "full_without_tag"]
Attempt = Callable[[list[str]], Outcome]

_MORE_REASONING = 20 * " Let me check this step again."


@dataclass(frozen=True)
class Comparison:
    """The result of scoring one batch of responses with and without the opening tag.

    Attributes:
        form: the form that the reward function expects; None if the batch does not show that.
        differ: whether the two forms got different scores.
        untagged: the outcome of the call without the tag.
    """

    form: TagForm | None
    differ: bool
    untagged: Outcome


def compare_forms(
    responses: Sequence[str], evidence: Mapping[int, Answer], is_penalty: bool, attempt: Attempt
) -> Comparison | None:
    """Score the responses with and without the opening tag, and compare the scores.

    Args:
        evidence: the responses whose scores are compared, by their rows.
        is_penalty: the function has a negative weight, so its lower scores are the better ones.

    Returns:
        None if the scores also differ between two calls with one form, because the function is random or keeps state.
    """
    with_tag = _FormScores(attempt, [with_reasoning(each) for each in responses])
    without_tag = _FormScores(attempt, [with_reasoning(each, has_tag=False) for each in responses])
    differ = any(with_tag.scores[row] != without_tag.scores[row] for row in evidence)
    if differ and with_tag.scores_after({}) != with_tag.scores:
        return None
    return Comparison(_preferred_form(evidence, with_tag, without_tag, is_penalty), differ, without_tag.outcome)


class _FormScores:
    """A reward function's scores for the responses in one form. It can score edited copies of them, too."""

    def __init__(self, attempt: Attempt, texts: list[str]):
        self._attempt, self._texts = attempt, texts
        self.outcome = attempt(texts)
        self.scores, self.has_failed = self.outcome.scores, self.outcome.error is not None

    def scores_after(self, replacements: Mapping[int, tuple[str, str]]) -> list[float | None]:
        """Call the function again, and return its scores. In each of these rows, one text is replaced by another."""
        texts = [_replaced(x, *replacements[row]) if row in replacements else x for row, x in enumerate(self._texts)]
        return self._attempt(texts).scores

    def change_after(self, replacements: Mapping[int, tuple[str, str]]) -> float:
        """Return the sum of the amounts by which `scores_after` differs from `scores` in these rows."""
        after = self.scores_after(replacements)
        return sum(abs(_lead(self.scores[row], after[row])) for row in replacements)


def _preferred_form(
    evidence: Mapping[int, Answer], with_tag: _FormScores, without_tag: _FormScores, is_penalty: bool
) -> TagForm | None:
    """Return the form that the function expects; None if the responses in `evidence`, by their rows, do not show it.

    That is the form without an exception, or else the one with the better scores, unless `_evades_function` applies.
    """
    if with_tag.has_failed != without_tag.has_failed:
        return "full_without_tag" if with_tag.has_failed else "full_with_tag"
    rows = _rows_where_tag_matters(evidence, with_tag, without_tag)
    lead = sum(_lead(without_tag.scores[row], with_tag.scores[row], is_penalty) for row in rows)
    better, worse = (without_tag, with_tag) if lead > 0 else (with_tag, without_tag)
    if lead == 0 or _evades_function(better, worse, evidence, rows, is_penalty):
        return None
    return "full_without_tag" if better is without_tag else "full_with_tag"


def _evades_function(
    better: _FormScores, worse: _FormScores, evidence: Mapping[int, Answer], rows: Sequence[int], is_penalty: bool
) -> bool:
    """Return whether one form may score better only because the function cannot find the reasoning in it.

    For example, a penalty for long reasoning searches for `<think>...</think>`. Without the opening tag it finds
    nothing and gives no penalty, so that form scores better although it is the wrong one. `better` and `worse` are the
    calls with the two forms, and `rows` the responses whose scores depend on the tag. Any of these signs is enough:

    - Only the worse form tells the responses apart.
    - In the worse form, another response scores as well as all of these rows do in the better one.
    - The scores of the worse form depend more on the closing tag.
    - The worse form gets the better scores too, once the reasoning is removed or made longer.
    """
    if len({better.scores[row] for row in evidence}) == 1 < len({worse.scores[row] for row in evidence}):
        return True
    other_scores = {worse.scores[row] for row in evidence.keys() - rows}
    if any(all(_lead(score, better.scores[row], is_penalty) >= 0 for row in rows) for score in other_scores):
        return True
    closing = {row: _closing_tag(evidence[row].opening_tag.strip()) for row in rows}
    unclosed = {row: _as_word(tag) for row, tag in closing.items()}
    change_in_better, change_in_worse = better.change_after(unclosed), worse.change_after(unclosed)
    if change_in_worse > change_in_better and not math.isclose(change_in_worse, change_in_better):
        return True

    def gap_to(scores: Sequence[float | None]) -> float:
        return sum(abs(_lead(better.scores[row], scores[row])) for row in rows)

    emptied = {row: (evidence[row].reasoning, "") for row in rows}
    lengthened = {row: (tag, _MORE_REASONING + tag) for row, tag in closing.items()}
    return any(gap_to(worse.scores_after(each)) < gap_to(worse.scores) / 2 for each in (emptied, lengthened))


def _as_word(tag: str) -> tuple[str, str]:
    """Return the pair of a tag and a filler word of the same length, as a replacement for `scores_after`."""
    return tag, "x" * len(tag)


def _closing_tag(opening: str) -> str:
    """Return `</think>` for `<think>`, and `[/THINK]` for `[THINK]`."""
    return f"{opening[0]}/{opening[1:]}"


def _rows_where_tag_matters(
    evidence: Mapping[int, Answer], with_tag: _FormScores, without_tag: _FormScores
) -> list[int]:
    """Return the rows whose score the tag changes by another amount than a word of the same length does.

    Scores of 1 without the tag, 0 with it and 1 with the word depend on the tag. Scores of -0.10, -0.11 and -0.11 only
    follow the length of the text.
    """
    tags = {
        row: x.opening_tag.strip() for row, x in evidence.items() if with_tag.scores[row] != without_tag.scores[row]
    }
    with_word = with_tag.scores_after({row: _as_word(tag) for row, tag in tags.items()}) if tags else []

    def matters(plain: float | None, tagged: float | None, worded: float | None) -> bool:
        if plain is None or tagged is None or worded is None:
            return True
        return not math.isclose(tagged - plain, worded - plain, rel_tol=0.5)

    return [row for row in tags if matters(without_tag.scores[row], with_tag.scores[row], with_word[row])]


def _lead(first: float | None, second: float | None, is_penalty: bool = False) -> float:
    """Return how much better the first score is than the second. Any score leads by 1 over none."""
    if first is None or second is None:
        return (first is not None) - (second is not None)
    return second - first if is_penalty else first - second


def _replaced(response: str, old: str, new: str) -> str:
    """Return an entry of `responses` with the first `old` replaced, in its text and in each of its messages."""
    messages = response.messages if isinstance(response, ChatText) else ()
    changed = [{**each, "content": each["content"].replace(old, new, 1)} for each in messages]
    return ChatText(response.replace(old, new, 1), changed)

"""Finds out whether a reward function expects the opening reasoning tag of a response whose prompt has written it.

Some functions require that tag, and others add it themselves, as they must with TRL. The function is called with real
responses in both forms, because it may give 0 to any made-up response, whatever its form. Imports neither torch nor
NeMo.
"""

import functools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import Any, Literal

from nemo_aligner.endpoints.refusals import verdict_on
from nemo_aligner.rewards.legacy_tag import with_single_tag
from nemo_aligner.rewards.saved_state import SavedState
from nemo_aligner.rewards.texts import Answer, opening_tag_of, with_reasoning
from nemo_aligner.rewards.trl import ChatText

TagForm = Literal["full_with_tag", "full_without_tag"]
MAX_CALLS = 9  # of the function, for one batch
# A function may show its preference only once the model has learned a format, so only a slow one is spared the search.
_SLOW_S, _MAX_COMPARED_IF_SLOW = 0.005, 256  # seconds per response; responses
_MORE_REASONING = 20 * " Let me check this step again."

Call = Callable[[list[str]], Any]  # from an entry of `responses` for each rollout to the function's value


def texts_in(form: str, responses: Sequence[str]) -> list[str]:
    """Return the responses with their reasoning, and with the prompt's opening tag unless the form leaves it out."""
    if form == "full_without_tag":
        return [with_reasoning(each, has_tag=False) for each in responses]
    return list(map(with_single_tag, responses))


class TagSearch:
    """Decides whether a reward function gets responses with or without the opening reasoning tag of the prompt.

    These are the two forms. Until one is chosen, the function is called up to `MAX_CALLS` times for each batch.
    Only the first of these calls changes its state, as far as `SavedState` covers that.

    Attributes:
        form: None while no response has shown a preference.
        is_unclear: the forms have given different scores, but not shown a preference, so the function has kept the tag.
    """

    def __init__(self) -> None:
        self.form: TagForm | None = None
        self.is_unclear = False
        self._num_compared, self._num_timed, self._seconds = 0, 0, 0.0

    def value_of(self, function: Callable, call: Call, responses: Sequence[str], is_penalty: bool = False) -> Any:
        """Return the function's value for the responses, with their reasoning, in the form that it expects.

        Args:
            function: the user's function, which `call` calls.
            is_penalty: the function has a negative weight, so its lower scores are the better ones.

        Raises:
            Exception: what the function has raised for that form.
        """
        evidence = {row: each for row, each in enumerate(responses) if isinstance(each, Answer) and _is_regular(each)}
        if self.form is not None or not evidence:
            return call(texts_in(self.form or "full_with_tag", responses))
        # This call comes first, so that a function with state returns what it would without the search.
        kept = _Attempt(call, texts_in("full_with_tag", responses))
        started = time.perf_counter()
        probe = functools.partial(_call_and_restore, call, SavedState(function))
        self._seconds += time.perf_counter() - started
        with_tag = _Attempt(probe, [with_reasoning(each) for each in responses])
        without_tag = _Attempt(probe, texts_in("full_without_tag", responses))
        differ = any(with_tag.scores[row] != without_tag.scores[row] for row in evidence)
        if differ and with_tag.scores_after({}) != with_tag.scores:  # it is random, or has other state
            self.form, self.is_unclear = "full_with_tag", True
        else:
            self.form = _preferred_form(evidence, with_tag, without_tag, is_penalty)
            self.is_unclear = differ and self.form is None and kept.scores != without_tag.scores
        self._num_compared += len(evidence)
        self._num_timed += len(responses)
        self._seconds += without_tag.seconds
        if self._num_compared >= _MAX_COMPARED_IF_SLOW and self._seconds > _SLOW_S * self._num_timed:
            self.form = self.form or "full_with_tag"
        return (without_tag if self.form == "full_without_tag" else kept).result()


def _call_and_restore(call: Call, state: SavedState, texts: list[str]) -> Any:
    try:
        return call(texts)
    finally:
        state.restore()


class _Attempt:
    """One call of the function. An exception is kept, as it may be the function's way to reject the form.

    Attributes:
        scores: one for each response; None where the function gave no number.
    """

    def __init__(self, call: Call, texts: list[str]):
        self._call, self._texts = call, texts
        self.error: Exception | None = None
        self._value: Any = None
        started = time.perf_counter()
        try:
            self._value = call(list(texts))
        except Exception as error:
            if verdict_on(error) is not None:  # a busy service says nothing about the form
                raise
            self.error = error
        self.seconds = time.perf_counter() - started
        values = self._value.tolist() if getattr(self._value, "ndim", None) == 1 else self._value
        is_complete = isinstance(values, (list, tuple)) and len(values) == len(texts)
        self.scores = [_score_in(value) for value in (values if is_complete else [None] * len(texts))]

    def result(self) -> Any:
        """Return the function's value, or raise its exception."""
        if self.error is not None:
            raise self.error
        return self._value

    def scores_after(self, replacements: Mapping[int, tuple[str, str]]) -> list[float | None]:
        """Call the function again, and return its scores. In each of these rows, one text is replaced by another."""
        texts = [_replaced(x, *replacements[row]) if row in replacements else x for row, x in enumerate(self._texts)]
        return _Attempt(self._call, texts).scores

    def change_after(self, replacements: Mapping[int, tuple[str, str]]) -> float:
        """Return the sum of the amounts by which `scores_after` differs from `scores` in these rows."""
        after = self.scores_after(replacements)
        return sum(abs(_lead(self.scores[row], after[row])) for row in replacements)


def _is_regular(response: Answer) -> bool:
    """Return whether the prompt wrote the opening tag, and the response has the closing tag but no opening one.

    Other responses are misleading evidence. If a response repeats the opening tag, a function that counts the tags
    scores it higher without the prompt's tag.
    """
    tag = opening_tag_of(response).strip()
    return bool(tag and response.strip()) and tag not in response.source[0].inline


def _preferred_form(
    evidence: Mapping[int, Answer], with_tag: _Attempt, without_tag: _Attempt, is_penalty: bool
) -> TagForm | None:
    """Return the form that the function expects; None if the responses in `evidence`, by their rows, do not show it.

    That is the form without an exception, or else the one with the better scores, unless `_evades_function` applies.
    """
    if (with_tag.error is None) != (without_tag.error is None):
        return "full_with_tag" if with_tag.error is None else "full_without_tag"
    rows = _rows_where_tag_matters(evidence, with_tag, without_tag)
    lead = sum(_lead(without_tag.scores[row], with_tag.scores[row], is_penalty) for row in rows)
    better, worse = (without_tag, with_tag) if lead > 0 else (with_tag, without_tag)
    if lead == 0 or _evades_function(better, worse, evidence, rows, is_penalty):
        return None
    return "full_without_tag" if better is without_tag else "full_with_tag"


def _evades_function(
    better: _Attempt, worse: _Attempt, evidence: Mapping[int, Answer], rows: Sequence[int], is_penalty: bool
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
    of_better, of_worse = better.change_after(unclosed), worse.change_after(unclosed)
    if of_worse > of_better and not math.isclose(of_worse, of_better):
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


def _rows_where_tag_matters(evidence: Mapping[int, Answer], with_tag: _Attempt, without_tag: _Attempt) -> list[int]:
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


def _score_in(value: Any) -> float | None:
    """Return the number in what a function has returned for one response; None if it has no finite one."""
    value = value.get("score") if isinstance(value, Mapping) else value
    value = value.item() if hasattr(value, "shape") and math.prod(value.shape) == 1 else value
    return float(value) if isinstance(value, Real) and math.isfinite(value) else None

"""Decides whether a reward function gets a response with the opening reasoning tag that its prompt has written.

Some functions require that tag, and others add it themselves, as they must with TRL. A function loses the tag if it is
seen to add one (see `doubled_tag`), or if a response scores better without it and `_confirmed` agrees. A function
that this misjudges must declare `reward_sees`; add no rule for it. Imports neither torch nor NeMo.
"""

import contextlib
import hashlib
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, Literal, Protocol

from nemo_aligner.chat.reasoning import Message
from nemo_aligner.endpoints.refusals import verdict_on
from nemo_aligner.log import note_once
from nemo_aligner.rewards.functions.doubled_tag import DOUBLES_TAG
from nemo_aligner.rewards.functions.reasoning_view import Sees
from nemo_aligner.rewards.functions.signature import Signature
from nemo_aligner.rewards.texts import Answer, opening_tag_of, response_text
from nemo_aligner.stored_files import read_record, write_record
from nemo_aligner.workers.failure import failed

TagForm = Literal["full_with_tag", "full_without_tag"]
Finding = Literal[
    "with",
    "adds",  # the function was seen to add the tag
    "without",
    "unclear",
    # The rest are not final. Three rest on made-up responses alone:
    "rejected",  # all of them have failed
    "tied",
    "likely_without",
    # Two wait for a real response with a better score:
    "zeros",  # all responses have failed with the tag
    "still_tied",
]
Columns = Mapping[str, Any]

MADE_UP = "This is a made-up answer."
SAVED_FINDINGS = "opening_tag_*.json"  # in the folder of a run or job
_STEP = " Let me check this step again."  # six words
_DROP_TAG = ("adds", "without", "likely_without")
_NEED_REAL = ("rejected", "tied", "likely_without")
_NO_SCORE = -math.inf
_NUM_REAL = 4  # responses that decide if the four made-up ones fail or tie


class Call(Protocol):
    """Scores a batch with the given view of each response. `is_watched` looks for a doubled tag in a batch of one."""

    def __call__(self, columns: Columns, view: Sees, is_watched: bool = False) -> Any: ...


class _OutageError(Exception):
    """The function's process or service has failed, which says nothing about the tag."""


class TagChoice:
    """Decides whether a reward function receives responses with or without the opening reasoning tag of the prompt.

    These are the two forms of a response, and the decision is called the finding. All worker processes of the function
    share it.

    Args:
        is_penalty: the function has a negative weight, so its lower scores are the better ones.

    Attributes:
        name: the function's name in messages.
        tag_text: the opening tag of the prompts; empty until the function has been given one.
        has_warned: a warning has named the function, so no note about its form follows.
    """

    def __init__(self, signature: Signature, is_penalty: bool = False):
        self._signature, self._sign = signature, -1 if is_penalty else 1
        self.name = "pattern" if signature.traits.is_grader else signature.source.target
        self.finding: Finding | None = None
        self.tag_text, self.has_warned = "", False
        self._folder: Path | None = None
        self._best_tried = _NO_SCORE  # the best score with the tag among the responses that were compared
        self._may_save, self._lock = False, threading.Lock()

    def keep_in(self, folder: Path, may_save: bool) -> None:
        """Load from a run's or job's folder whether the reward function expects the opening reasoning tag (`<think>`).

        With `may_save`, the current decision and later ones are written to the folder.
        """
        self._folder, self._may_save = folder, may_save
        self._load()
        self._note(self.finding)

    @property
    def awaits_responses(self) -> bool:
        """Whether real responses are still needed to find out if the reward function expects the `<think>` tag.

        That is so after a trial on made-up responses that was not conclusive.
        """
        return self.finding in _NEED_REAL

    def applies_to(self, records: Sequence[Mapping]) -> bool:
        """Return whether the library has to guess if responses to these dataset rows should begin with `<think>`.

        No guess is needed if the reward function reads only the answer, or declares its view with `reward_sees`.
        """
        return self._signature.view_for(records) == "full"

    def run_trial(self, call: Call, columns: Columns) -> bool:
        """Find out whether the reward function expects the opening reasoning tag (`<think>`), unless that is known.

        The function scores made-up responses with and without the tag, and the decision is stored. The responses are
        made up for the batch's first prompt that opens the reasoning. If they fail, tie or score better without the
        tag, the first batch with complete responses is used as well.

        Returns:
            Whether the function was called.
        """
        row = next((row for row, each in enumerate(columns["responses"]) if opening_tag_of(each)), None)
        if row is None or not self.applies_to(columns["records"]):
            return False
        tag = opening_tag_of(columns["responses"][row])
        with self._lock:
            if self.finding in (None, "zeros", "still_tied", *_NEED_REAL):  # another rank may know more
                self._load()
            if has_called := self.finding is None:
                note_once(
                    f"reward     trying {self.name} on up to 16 made-up responses and then a few real ones, to find "
                    f"out whether it expects the {tag.strip()} that the prompt wrote; the attribute "
                    "reward_sees, or --reward-sees full_with_tag or full_without_tag, skips this"
                )
                finding = self._trial(call, _one_row(columns, row), tag)
                self._note("rejected" if finding == "zeros" else finding)
            rows = _regular_rows(columns) if self.finding in _NEED_REAL else []
            if self.finding in ("rejected", "tied") and rows:
                has_called, spaced = True, rows[:: math.ceil(len(rows) / _NUM_REAL)]
                finding = self._tried(call, [_one_row(columns, row) for row in spaced])
                is_tie = finding == "tied" or (finding, self.finding) == ("zeros", "tied")
                self._note("still_tied" if is_tie else finding)
            if self.finding == "likely_without" and rows:
                note_once(f"reward     {self.name} scores one batch twice, to find out whether it expects the tag")
                has_called = True
                with_tag = self._scores(_attempt(call, columns, "full_with_tag"), len(columns["responses"]))
                row = max(rows, key=with_tag.__getitem__)
                self._note(self._check_real_reasoning(call, _one_row(columns, row), with_tag[row]))
        self._report(tag.strip())
        return has_called

    def value_of(self, call: Call, columns: Columns) -> Any:
        """Score a batch, and return the reward function's result or raise its exception.

        The responses have the opening reasoning tag (`<think>`) unless the function was found to expect none. If that
        is not known yet, trial calls are made first.
        """
        self.run_trial(call, columns)
        if self.finding is None or not self.applies_to(columns["records"]):
            return call(columns, self._signature.view_for(columns["records"]))
        if self.finding not in ("zeros", "still_tied"):
            return call(columns, "full_without_tag" if self.finding in _DROP_TAG else "full_with_tag")
        value = self._value_while_open(call, columns)
        if tag := next(filter(None, map(opening_tag_of, columns["responses"])), ""):
            self._report(tag.strip())
        if isinstance(value, BaseException):
            raise value
        return value

    def _trial(self, call: Call, example: Columns, tag: str) -> Finding:
        """Score four made-up responses with and without the opening reasoning tag (`<think>`), and return a verdict.

        The verdict says whether the reward function expects the tag. The responses' answer is the first text or number
        in the dataset columns that the function takes, with the column `answer` preferred.
        """
        record = self._signature.flat(next(iter(example["records"]), {}))
        keys = sorted(self._signature.parameters.keys, key=lambda key: key != "answer")
        values = map(record.get, (*keys, "answer"))
        answer = next((str(value) for value in values if isinstance(value, str | Real)), MADE_UP)
        texts = [(1, answer), (5, f"<answer>\n{answer}\n</answer>"), (25, f"\\boxed{{{answer}}}"), (100, answer)]
        made_up = (_made_up(tag, (_STEP * count).strip(), text) for count, text in texts)
        return self._tried(call, [{**example, "responses": [each]} for each in made_up])

    def _tried(self, call: Call, examples: Sequence[Columns]) -> Finding:
        """Score each example with and without the opening `<think>` tag, and return which the reward function expects.

        The result is "with" or "likely_without" if that form has the higher best score and further calls confirm it,
        "tied" for equal scores, "zeros" if the examples fail either way, and otherwise "unclear". If the function's
        variables hold the response with the tag doubled, the result is "adds", except that "with" becomes "unclear".
        """
        values = []

        def watched(columns: Columns, view: Sees, is_watched: bool = True) -> Any:
            values.append(call(columns, view, is_watched))
            return values[-1]

        finding = self._compared(watched, examples)
        if any(map(_has_doubled, values)):  # a function that needs the tag may still write it twice into a log
            return "unclear" if finding == "with" else "adds"
        return finding

    def _compared(self, call: Call, examples: Sequence[Columns]) -> Finding:
        """Score each example with and without the opening reasoning tag (`<think>`), and compare the best scores.

        Returns "with" or "likely_without" for the variant that the reward function prefers, "tied" for equal scores,
        "zeros" if the responses fail either way or the function's service is down, and otherwise "unclear".
        """
        tagged = [example["responses"][0] for example in examples]
        # A word takes the place of the tag, so that a reward for the length prefers neither form.
        untagged = [_extended(each, " " + "x" * (len(each.opening_tag) - 1)) for each in tagged]
        with contextlib.suppress(_OutageError):
            with_tag = [self._score(call, x, tagged[row], "full_with_tag") for row, x in enumerate(examples)]
            without_tag = [self._score(call, x, untagged[row], "full_without_tag") for row, x in enumerate(examples)]
            self._best_tried = max(self._best_tried, *with_tag)
            if (best := max(without_tag)) > max(with_tag):
                row = without_tag.index(best)
                finding = self._confirmed(call, examples[row], untagged[row], best, with_tag[row])
                return "likely_without" if finding == "without" else finding
            if (best := max(with_tag)) > max(without_tag):
                row = with_tag.index(best)
                score = partial(self._score, call, examples[row], form="full_with_tag")
                # A bonus for new answers also favors the form that came first, so the score must repeat.
                return "with" if score(_unclosed(tagged[row])) < best == score(tagged[row]) else "unclear"
            if not _all_fail(with_tag):
                return "tied" if with_tag == without_tag else "unclear"
        return "zeros"

    def _value_while_open(self, call: Call, columns: Columns) -> Any:
        """Score a batch while it is undecided whether the reward function expects the opening tag (`<think>`).

        Returns the function's result, or the exception that it raised. The batch is also used to decide, since a
        function may look at the tag only once a response passes some check. So the first response that scores better
        than the trial's responses is scored with and without the tag. If all responses so far have failed ("zeros"), so
        is every batch that fails with the tag.
        """
        responses, value = columns["responses"], _attempt(call, columns, "full_with_tag")
        with_tag = self._scores(value, len(responses))
        rows = _regular_rows(columns)
        if not rows or _is_outage(value):
            return value
        if self.finding == "zeros" and _all_fail(with_tag):
            other = _attempt(call, columns, "full_without_tag")
            without_tag = self._scores(other, len(responses))
            row = max(rows, key=without_tag.__getitem__)
            with self._lock:
                if self.finding == "zeros" and without_tag[row] > with_tag[row]:
                    example = _one_row(columns, row)
                    self._note(self._confirmed(call, example, responses[row], without_tag[row], with_tag[row]))
            return other if self.finding in _DROP_TAG else value
        row = max(rows, key=with_tag.__getitem__)
        with self._lock:
            if self.finding == "zeros" or (self.finding == "still_tied" and with_tag[row] > self._best_tried):
                example = _one_row(columns, row)
                finding = self._tried(call, [example])
                if finding == "likely_without":
                    finding = self._check_real_reasoning(call, example, with_tag[row])
                self._note("unclear" if finding in ("tied", "zeros") else finding)
        return _attempt(call, columns, "full_without_tag") if self.finding in _DROP_TAG else value

    def _confirmed(self, call: Call, example: Columns, response: Answer, untagged: float, tagged: float) -> Finding:
        """Check whether a response really scores better without the opening reasoning tag (`<think>`).

        `untagged` and `tagged` are its two scores. Returns "without" if the better score is real, and otherwise
        "unclear". It is not real if the reward function merely fails to find the reasoning, as a penalty for long
        reasoning does when it searches for `<think>...</think>`. So two things must hold:

        - Without the opening tag, removing the closing tag lowers the score; or it changes the score in neither form.
        - With the opening tag, no reasoning reaches that score, whether it is empty, states the answer or is longer.
        """
        unclosed = _unclosed(response)
        additions = [f" {response.strip()}", *(_STEP * count for count in (11, 50, 250, 700))]
        edited = [_emptied(response), *(_extended(response, words) for words in additions)]
        with contextlib.suppress(_OutageError):
            score = self._score(call, example, unclosed, "full_without_tag")
            is_real = score < untagged or (
                score == untagged and self._score(call, example, unclosed, "full_with_tag") == tagged
            )
            if is_real and all(self._score(call, example, each, "full_with_tag") < untagged for each in edited):
                return "without"
        return "unclear"

    def _check_real_reasoning(self, call: Call, example: Columns, tagged: float) -> Finding:
        """Use a real response to decide whether the reward function gets the opening reasoning tag (`<think>`).

        Returns "with" if the tag lowers the response's score only once its reasoning is removed, and otherwise
        "without". Such a function checks the reasoning, and has rejected the made-up one; without the tag it would
        check nothing. `example` has the best response of a real batch, and `tagged` is that response's score with the
        tag.
        """
        (response,) = example["responses"]
        score, emptied = partial(self._score, call, example), _emptied(response)
        with contextlib.suppress(_OutageError):
            tag_costs_nothing = tagged >= score(response, "full_without_tag")
            if tag_costs_nothing and score(emptied, "full_with_tag") < min(tagged, score(emptied, "full_without_tag")):
                return "with"
        return "without"

    def _score(self, call: Call, example: Columns, response: Answer, form: TagForm) -> float:
        """Return the reward function's score for `response` to the prompt of `example`, a batch with one row.

        `form` says whether the response includes the opening reasoning tag. The score is negated for a penalty, and is
        -inf if the function gives none. Raises _OutageError if the function's process or service has failed.
        """
        own = {"responses": [response], "raw_responses": [str(response.sent)], "finished": [True]}
        if _is_outage(value := _attempt(call, {**example, **own}, form)):
            raise _OutageError
        return self._scores(value, 1)[0]

    def _scores(self, value: Any, count: int) -> list[float]:
        """Return the `count` scores in a reward function's result, negated for a penalty so that higher is better.

        A score that is missing or not a finite number becomes -inf.
        """
        values = value.tolist() if getattr(value, "ndim", None) == 1 else value
        if not isinstance(values, list | tuple) or len(values) != count:
            return [_NO_SCORE] * count
        scores: Any = (each.get("score") if isinstance(each, Mapping) else each for each in values)
        numbers = (each.item() if math.prod(getattr(each, "shape", [0])) == 1 else each for each in scores)
        return [self._sign * float(x) if isinstance(x, Real) and math.isfinite(x) else _NO_SCORE for x in numbers]

    def _report(self, tag: str) -> None:
        """Store the text of the opening reasoning tag, and log once whether the reward function gets that tag.

        Nothing is logged unless the decision is certain; `warn_of_uncertain_tags` reports the other cases.
        """
        self.tag_text = tag
        if self.has_warned:
            return
        if self.finding == "with":
            note_once(
                f"reward     {self.name} gets responses with the {tag} that the prompt wrote "
                "(--reward-sees full_without_tag changes that)"
            )
        elif self.finding == "adds":
            note_once(
                f"reward     {self.name} adds {tag} itself, so it gets responses without the {tag} that the prompt "
                "wrote (--reward-sees full_with_tag changes that)"
            )

    def _file(self, description: str) -> Path | None:
        key = hashlib.sha256(ascii((description, self._sign)).encode()).hexdigest()[:16]
        return self._folder and self._folder / SAVED_FINDINGS.replace("*", key)

    def _saved(self) -> Mapping[str, Any]:
        file = self._file(self._signature.description)
        return read_record(file) if file else {}

    def _load(self) -> None:
        saved = self._saved()
        self.finding = saved.get("finding") or self.finding
        self._best_tried = max(self._best_tried, float(saved.get("best_tried", _NO_SCORE)))

    def _note(self, finding: Finding | None) -> None:
        self.finding = finding
        file = self._file(self._signature.description)
        if finding and self._may_save and file and finding != self._saved().get("finding"):
            best = str(self._best_tried)  # JSON has no infinity
            write_record(file, {"reward": self.name, "finding": finding, "best_tried": best})


def _attempt(call: Call, columns: Columns, form: TagForm) -> Any:
    """Call the reward function on a batch, and return its result or the exception that it raised.

    `form` says whether the responses include the opening reasoning tag (`<think>`). An exception may be the function's
    way to reject that choice.
    """
    try:
        return call(columns, form)
    except (Exception, SystemExit) as error:
        return error


def _is_outage(value: Any) -> bool:
    values = value if isinstance(value, list) else [value]
    return any(failed(verdict_on(x) if isinstance(x, Exception) else x, "busy", "lost") for x in values)


def _has_doubled(value: Any) -> bool:
    """Return whether a reward call's result has the flag that the function prepended a second `<think>` tag."""
    return isinstance(value, list) and any(isinstance(each, dict) and DOUBLES_TAG in each for each in value)


def _all_fail(scores: Sequence[float]) -> bool:
    """Return whether all scores that are numbers have the same value, which is 0 or less."""
    return len({*scores} - {_NO_SCORE}) <= 1 and all(score <= 0 for score in scores)


def _is_regular(response: str) -> bool:
    """Return whether a response continues the `<think>` tag of its prompt, does not repeat it, and has an answer."""
    tag = opening_tag_of(response).strip()
    return isinstance(response, Answer) and bool(tag and response.strip()) and tag not in response.source[0].inline


def _regular_rows(columns: Columns) -> list[int]:
    return [row for row, each in enumerate(columns["responses"]) if _is_regular(each)]


def _one_row(columns: Columns, row: int) -> Columns:
    return {name: column and column[row : row + 1] for name, column in columns.items()}


def _closing_tag(opening: str) -> str:
    """Return `</think>` for `<think>`, and `[/THINK]` for `[THINK]`."""
    return f"{opening[0]}/{opening[1:].strip()}"


def _made_up(tag: str, reasoning: str, answer: str) -> Any:
    return response_text(Message(answer, reasoning, f"{reasoning}\n{_closing_tag(tag)}\n", prefill=tag))


def _end_of_reasoning(response: Answer) -> int:
    return len(response.source[0].block.partition(_closing_tag(response.opening_tag))[0].rstrip())


def _unclosed(response: Answer) -> Answer:
    closing = _closing_tag(response.opening_tag)
    return _edited(response, lambda block: block.replace(closing, "x" * len(closing), 1))


def _emptied(response: Answer) -> Answer:
    """Return a copy of a response with nothing between its reasoning tags, as a penalty may count even white space."""
    return _edited(response, lambda block: block[_end_of_reasoning(response) :].lstrip(), response.opening_tag.strip())


def _extended(response: Answer, words: str) -> Answer:
    end = _end_of_reasoning(response)
    return _edited(response, lambda block: block[:end] + words + block[end:])


def _edited(response: Answer, edit: Callable[[str], str], tag: str = "") -> Any:
    """Return a copy of a response with `edit` applied to the reasoning block of its last turn.

    If `tag` is given, it replaces the opening tag that the prompt wrote.
    """
    answer, turns = response.source
    answer = replace(answer, block=edit(answer.block), prefill=answer.prefill and (tag or answer.prefill))
    return response_text(answer, turns and [*turns[:-1], answer])

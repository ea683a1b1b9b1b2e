"""Rewards responses that agree with most other responses to their prompt. Needs no reference answer."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.rewards.extraction.answers import Reply, replies, stated_answers
from nemo_aligner.rewards.extraction.equal_values import is_right, parse_value
from nemo_aligner.rewards.extraction.normal_form import normal_form
from nemo_aligner.rewards.extraction.prose import HEDGE, sentences
from nemo_aligner.rewards.extraction.restatements import stated_label
from nemo_aligner.rewards.extraction.right_answers import offered_options
from nemo_aligner.rewards.extraction.values import formulas, has_words
from nemo_aligner.rewards.extraction.wrappers import ANSWER_MARKER, unwrapped
from nemo_aligner.rewards.graders.labels import LabelAwareGrader, deciding_text
from nemo_aligner.rewards.graders.limited import judge_each
from nemo_aligner.rewards.graders.maths import judge_math
from nemo_aligner.rewards.graders.texts import judge_choice

_SHORT_WORDS = 3  # an unmarked response of at most this many words is its own answer
_MAX_VALUES = 12  # values that are tried for one response, from its end
_LABEL = re.compile("[A-Z]")
_NUMBERED_NAME = re.compile(r"[A-Z][a-z]+ \d+")  # Apollo 11
# Words before an unmarked answer that are no part of it. Those of the last line count only before a number.
_LEAD_IN = re.compile(
    r"(?:(?:so|thus|therefore|hence|then|(?:it|that|this|he|she)(?:['\u2019]s| is| was)"
    r"|clearly|obviously|certainly|definitely|surely|finally|actually)[,:]? +"
    r"|(?:equals|result|answer|total|about|approx\w*|around|roughly|exactly|just|only|simply) +(?=\d))+",
    re.IGNORECASE,
)
_LEADING_LABEL = re.compile(r"(?:[Oo]ption |[Cc]hoice )?\(?([A-J])(?:[).:,](?!\w)| because)")


@dataclass(frozen=True)
class MajorityVote(LabelAwareGrader):
    """Scores 1 if a response gives the answer that most responses to its prompt give, and 0 otherwise.

    A response votes for the reference answer with which `MultipleChoice` or `MathAnswer` would accept it. Equal values,
    such as 0.5 and 1/2, vote together. Truncated responses do not vote. If two answers tie, or the winner has fewer
    than two votes, all responses get 0. With given labels, a response votes for the one label that it names.

    All responses to a prompt must arrive in one call. See self-consistency (arXiv 2203.11171) and TTRL (2504.16084).
    """

    version = 8

    min_share: float = Field(0.0, ge=0, le=1, description="minimum share of a prompt's responses that must agree")

    def __post_init__(self) -> None:
        parse_value(r"\frac{1}{2}")  # prepares math-verify before this process is forked

    def __call__(self, responses, prompts=None, records=None, finished=None) -> list[float]:
        groups: dict[str, list[int]] = defaultdict(list)
        for row in range(len(responses)):
            groups[_prompt_key(records[row] if records else {}, prompts[row] if prompts else "")].append(row)
        # Graders take no unmarked value unless something was asked.
        read = [
            each._replace(question=each.question or "Which?") for each in replies(responses, prompts, records, finished)
        ]
        each_within_limits: Any = judge_each  # it passes on any picklable value, and gives 0 after a timeout
        answers = each_within_limits(self._vote, [(reply,) for reply in read])
        ballots = [([(read[row], answers[row] or "") for row in rows],) for rows in groups.values()]
        rewards = [0.0] * len(responses)
        for rows, places in zip(groups.values(), each_within_limits(self._winners, ballots), strict=True):
            for place in places or ():
                rewards[rows[place]] = 1.0
        return rewards

    def _vote(self, reply: Reply) -> str:
        """Return the answer that a reply gives, as its vote in a majority vote; "" if no answer can be extracted."""
        labels, reply = self.label_set, unwrapped(reply)
        if labels.has_words and reply.is_finished and (named := labels.named_in(deciding_text(reply.said, labels))):
            return named[0] if len(named) == 1 else ""
        return _answer_of(reply)

    def _winners(self, group: Sequence[tuple[Reply, str]]) -> list[int]:
        """Return the indices of the replies that give the majority answer; an empty list if no answer wins.

        `group` has each reply to one prompt with the answer that it votes for.
        """
        votes: dict[str, list[int]] = {}
        # Longer answers first: a bare 5 equals both 5 km and 5 kg, which must stay apart.
        for index, (_, answer) in sorted(enumerate(group), key=lambda each: (-len(each[1][1]), each[1][1])):
            if answer:
                same = answer if answer in votes else next((known for known in votes if _equal(answer, known)), answer)
                votes.setdefault(same, []).append(index)
        ranked: list[list[int]] = [*sorted(votes.values(), key=len, reverse=True), [], []]
        most, second = ranked[:2]
        return most if len(most) > len(second) and len(most) >= max(2, self.min_share * len(group)) else []


def _prompt_key(record: Mapping, prompt: str) -> str:
    opening = getattr(prompt, "messages", None)  # of an episode, with the task that its environment has given
    return json.dumps([prompt, opening, record.get("messages"), record.get("text")], default=str)


def _answer_of(reply: Reply) -> str:
    """Extract and return a reply's final answer; "" if it has none or is truncated.

    The answer is the first candidate that passes this test: with the candidate as the reference answer, the math or
    multiple-choice grader accepts the reply.
    """
    candidates = dict.fromkeys(filter(None, _candidates(reply))) if reply.is_finished else {}
    forms = reply, reply._replace(said=_without_lead_in(reply.said))
    return next((each for each in candidates if any(_gives(form, each) for form in forms)), "")


def _candidates(reply: Reply) -> Iterator[str]:
    """Yield a reply's possible answers: multiple-choice letters, its explicit answer, then values, last first."""
    stated = [" ".join(normal_form(each).split()) for each in stated_answers(reply.said)]
    unmarked = normal_form(reply.said)
    bare = _without_lead_in(unmarked)
    is_short = not stated and len(bare.split()) <= _SHORT_WORDS
    whole = bare if is_short else ", ".join(dict.fromkeys(stated))
    leading = _LEADING_LABEL.match(whole or reply.said.strip())
    yield from (stated_label(whole) or "", leading[1] if leading else "")
    yield from filter(_LABEL.fullmatch, offered_options(reply.record, reply.question))
    if len(set(stated)) > 1:
        yield stated[-1]
    is_hedged = HEDGE.search(reply.said if len(set(stated)) > 1 else whole) is not None
    is_tagged_phrase = ANSWER_MARKER in reply.said and not any(formulas(whole))
    if not is_hedged and (is_tagged_phrase or not has_words(whole) or _NUMBERED_NAME.fullmatch(whole)):
        yield from (whole.partition("=")[2].strip() if re.fullmatch(r"\w ?=[^=]+", whole) else "", whole)
    values = [
        formula.rpartition("=")[2].strip() for part in (*sentences(reply.said), *stated) for formula in formulas(part)
    ]
    yield from [*dict.fromkeys(reversed(values))][:_MAX_VALUES]
    if len(set(stated)) <= 1 and not is_hedged:
        yield from (whole, unmarked if is_short else "")  # in a title such as So Far Away, it is no lead-in


def _without_lead_in(text: str) -> str:
    return text[found.end() :] if (found := _LEAD_IN.match(text)) else text


def _gives(reply: Reply, answer: str) -> bool:
    try:
        return bool(judge_choice(reply, answer) if _LABEL.fullmatch(answer) else judge_math(reply, answer, None))
    except ValueError:  # it is no valid reference answer for this prompt
        return False


def _equal(one: str, other: str) -> bool:
    if one.casefold() == other.casefold():
        return True
    are_values = all(re.search(r"[\d\\]", answer) for answer in (one, other))
    return are_values and (is_right(one, other, "") or is_right(other, one, ""))

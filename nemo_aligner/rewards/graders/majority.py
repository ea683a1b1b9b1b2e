"""Rewards responses that agree with most other responses to their prompt. Needs no reference answer."""

import json
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.rewards.graders.answers import Reply, plain, replies, stated_answers
from nemo_aligner.rewards.graders.equal_values import is_right, parse_value
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.limited import judge_each

_SHORT_WORDS = 3  # an unmarked response of at most this many words is its own answer
_NUMBER = re.compile(r"(?<![\w)])-?\d+(?:,\d{3})*(?:\.\d+)?(?:/\d+)?")


@dataclass(frozen=True)
class MajorityVote(Grader):
    r"""1 if a response gives the answer that most responses to its prompt give, otherwise 0.

    The answer is the marked one (\boxed{...}, <answer>...</answer>, ####, "the answer is ..."), else the whole response
    if it has at most three words, else its last number. Equal values, such as 0.5 and 1/2, vote together. Truncated
    responses do not vote. If two answers tie, or the winner has fewer than two votes, all responses get 0.

    All responses to a prompt must arrive in one call. See self-consistency (arXiv 2203.11171) and TTRL (2504.16084).
    """

    min_share: float = Field(0.0, ge=0, le=1, description="minimum share of a prompt's responses that must agree")

    def __post_init__(self) -> None:
        parse_value(r"\frac{1}{2}")  # prepares math-verify before this process is forked

    def __call__(self, responses, prompts=None, records=None, finished=None) -> list[float]:
        groups: dict[str, list[int]] = defaultdict(list)
        for row in range(len(responses)):
            groups[_prompt_key(records[row] if records else {}, prompts[row] if prompts else "")].append(row)
        read = list(replies(responses, prompts, records, finished))
        vote: Any = self._winners  # judge_each passes on any picklable value
        winners: list = judge_each(vote, [([read[row] for row in rows],) for rows in groups.values()])
        rewards = [0.0] * len(responses)
        for rows, places in zip(groups.values(), winners, strict=True):
            for place in places or ():  # 0.0 if the comparison ran out of time
                rewards[rows[place]] = 1.0
        return rewards

    def _winners(self, group: Sequence[Reply]) -> list[int]:
        """The indices of the replies that give the majority answer."""
        votes: dict[str, list[int]] = {}
        for index, reply in enumerate(group):
            if answer := _answer_of(reply):
                same = answer if answer in votes else next((known for known in votes if _equal(answer, known)), answer)
                votes.setdefault(same, []).append(index)
        ranked: list[list[int]] = [*sorted(votes.values(), key=len, reverse=True), [], []]
        most, second = ranked[:2]
        return most if len(most) > len(second) and len(most) >= max(2, self.min_share * len(group)) else []


def _prompt_key(record: Mapping, prompt: str) -> str:
    return json.dumps([prompt, record.get("messages"), record.get("text")], default=str)


def _answer_of(reply: Reply) -> str:
    """Empty if there is none, or if the response marks several different ones."""
    if not reply.is_finished:
        return ""
    found = set(stated_answers(reply.said))
    if not found:
        found = {reply.said} if len(reply.said.split()) <= _SHORT_WORDS else set(_NUMBER.findall(reply.said)[-1:])
    return " ".join(plain(found.pop()).split()).strip(" .!") if len(found) == 1 else ""


def _equal(one: str, other: str) -> bool:
    if one.casefold() == other.casefold():
        return True
    are_values = all(re.search(r"[\d\\]", answer) for answer in (one, other))
    return are_values and (is_right(one, other, "") or is_right(other, one, ""))

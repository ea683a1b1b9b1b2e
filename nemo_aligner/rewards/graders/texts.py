"""Rewards responses by their text: equal to the right answer, one of several choices, or of a certain form."""

import re
import string
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import regex
from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.labels import LabelSet, label_key, value_text
from nemo_aligner.log import note_once, warn_once
from nemo_aligner.rewards.extraction.answers import (
    Reply,
    after_thinking,
    has_hedged_statements,
    plain,
    question_of,
    repeats_question,
    replies,
    stated_answers,
)
from nemo_aligner.rewards.extraction.choices import ChoiceMatcher
from nemo_aligner.rewards.extraction.phrases import PhraseMatcher
from nemo_aligner.rewards.extraction.prose import asserts, concludes, without_reasons
from nemo_aligner.rewards.extraction.restatements import all_agree, is_value_of
from nemo_aligner.rewards.extraction.right_answers import (
    check_answer,
    check_choice,
    offered_options,
    right_answers,
    right_choice,
)
from nemo_aligner.rewards.extraction.wrappers import unwrapped
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.labels import (
    LabelAwareGrader,
    competes,
    deciding_text,
    longer_options,
    with_false_mentions_hidden,
)
from nemo_aligner.rewards.graders.limited import judge_each
from nemo_aligner.rewards.traits import Traits

_ARTICLES = re.compile(r"\b(a|an|the)\b")
# What is within a number, or its sign, stays.
_PUNCTUATION = re.compile(rf"(?<=\d)[-./:](?=\d)|(?<!\w)[-.](?=\d)|([{re.escape(string.punctuation)}])")
_OPERATOR = re.compile(r"[<>=^]|[\w)](?:[+*]| [+*] )[\w(]|\b[a-z] ?[-/] ?(?:[a-z]|\d+)\b|\d [-/] [a-z]\b")
_WITH_THOUSANDS = re.compile(r"(?<![\d.])(?<!\d,)[1-9]\d{0,2}(?:,\d{3})+(?!,?\d)")
_OTHER_SCRIPT = regex.compile(r"[\p{L}--\p{Latin}--\p{Greek}--\p{Common}]|\p{Greek}{3}", regex.V1)  # π is mathematics
_NOTATIONS = re.compile(r"\d+(?:\.\d+)?"), re.compile(r"\d+/\d+")
_SECONDS = 5.0  # for the pattern of one response


@dataclass(frozen=True)
class ExactMatch(LabelAwareGrader):
    """Scores 1 if a response equals or states the correct answer, and 0 otherwise.

    The record's `answer` holds one correct answer, a list of them, or a SQuAD or TriviaQA answer object. A response may
    state its answer in a sentence or in any form that `stated_answers` recognizes. If the labels are words, the
    response must mention the correct label, and no other label may compete with it; see `competes`.
    With `strict`, the whole answer must equal a correct one.
    """

    version = 7
    check_record = staticmethod(check_answer)

    normalize: bool = Field(False, description="ignore case, punctuation, articles and repeated spaces, as SQuAD does")
    strict: bool = Field(False, description="accept only the reference itself, apart from surrounding white space")

    @property
    def in_words(self) -> str:
        advice = "accepts other text around the reference; to accept only the reference, pass --kwargs '{strict: true}'"
        return "accepts only the reference itself, or one entry of a list" if self.strict else advice

    def __call__(self, responses, answer, prompts=None, records=None, finished=None) -> list[float]:
        rows = list(zip(replies(responses, prompts, records, finished), answer, strict=True))
        if self.strict:
            return [float(self._is_reference(*row)) for row in rows]
        quick = [self._bare_verdict(*row) for row in rows]
        others = iter(judge_each(self.judge, [row for row, known in zip(rows, quick, strict=True) if known is None]))
        return [next(others) if known is None else known for known in quick]

    @property
    def traits(self) -> Traits:
        traits = replace(super().traits, check_record=self._check_references)
        return (
            replace(traits, labels_in_prose=self.label_set) if self.label_set.has_words and not self.strict else traits
        )

    def _check_references(self, record: Mapping[str, Any]) -> None:
        """Raise as `check_record` does, and say if the lenient rule or `normalize` does not suit the reference."""
        references = right_answers(record.get("answer"))
        if not self.strict and all(map(_OTHER_SCRIPT.search, references)):
            note_once(
                "reward     in this language, exact_match misses most hedges and denials; ask for a marked answer, "
                "such as <answer>...</answer>, or pass --kwargs '{strict: true}'"
            )
        if self.normalize and all(map(_OPERATOR.search, references)):
            warn_once(
                "normalize ignores the operators in the reference answers, so that x+1 equals x-1, and a < b equals "
                "a > b; if they matter, leave normalize out, or use --reward math"
            )

    def expected_endings(self, record: Mapping[str, Any]) -> list[str]:
        return [] if self.label_set else right_answers(record["answer"])  # labels have their own caution

    def advice(self, response: str, record: Mapping[str, Any]) -> str | None:
        """Return a warning if a response has scored 0 only because it spells its label in another case."""
        if self.normalize or not self.label_set.has_words:
            return None
        said, label = after_thinking(response), self.label_set.label_for(value_text(record.get("answer")) or "")
        if label is None or label in said or label.lower() not in said.lower() or self.label_set.read(said) != label:
            return None
        return (
            "exact_match gives 0 to answers that have the correct label in another case; --reward label accepts them, "
            "and so does --kwargs '{normalize: true}'"
        )

    def _is_reference(self, reply: Reply, answer: object) -> bool:
        form = partial(self._form, normalize=True) if self.normalize else str.strip
        as_written = [answer] if isinstance(answer, str) else []  # it may look like a list of correct answers
        references = [*right_answers(answer), *self.references(answer), *as_written]
        # `normalize` would make "C++" and "C#" equal.
        own = set(filter(None, map(self.label_set.bare_label, references)))
        is_other_label = bool(own) and self.label_set.bare_label(reply.said) not in (*own, None)
        return reply.is_finished and not is_other_label and form(reply.said) in map(form, references)

    def _bare_verdict(self, reply: Reply, answer: object) -> float | None:
        """Score a response that is only a label of the set; None for all others, which need `judge`."""
        labels = self.label_set
        number = labels.bare_label(reply.said) if label_key(reply.said).lstrip("-").isdecimal() else None
        if reply.is_finished and number and number in map(labels.label_for, right_answers(answer)):  # also 1.0 for 1
            return 1.0
        if not (labels.has_words and reply.is_finished and reply.said.strip() in labels.names):
            return None
        references = self.references(answer)
        if reply.said.strip() in references:
            return 1.0
        own = [*map(labels.label_for, references)]
        return 0.0 if all(own) and reply.said.strip() not in own else None

    def judge(self, reply: Reply, answer: object) -> float:
        """Score one response, without a time limit."""
        reply = unwrapped(reply, " ".join(right_answers(answer)))
        known = self.label_set if self.label_set.has_words else LabelSet()
        references = list(dict.fromkeys([*right_answers(answer), *(self.references(answer) if known else ())]))
        words = [each for each in references if LabelSet((each,)).has_words]
        longer = longer_options(words, reply.question)
        if not (known or longer):
            return self._states(reply, references, reply.question, self.normalize)
        added = [each for each in dict.fromkeys([*words, *longer]) if known.bare_label(each) is None]
        labels = LabelSet((*known.names, *added)) if added else known
        own = set(filter(None, map(labels.bare_label, references)))
        # `normalize` would make "C++" and "C#" equal.
        forms = {self._form(each, normalize=True) for each in own}
        if any(each not in own and self._form(each, normalize=True) in forms for each in labels.named_in(reply.said)):
            return 0.0
        # A negation in the question keeps those of the response, unless these are about labels.
        question = "" if known.is_denied_in(reply.said) else reply.question

        def states(texts: Sequence[str], normalize: bool) -> float:
            said = with_false_mentions_hidden(reply.said, set(filter(None, map(labels.bare_label, texts))), labels)
            return self._states(reply._replace(said=said), texts, question, normalize)

        if not states(references, self.normalize):
            return 0.0
        claim = deciding_text(reply.said, known)
        named = known.named_in(without_reasons(claim)) or known.named_in(claim)
        rivals = [each for each in named if each not in own]
        if own.intersection(named):
            rivals = [each for each in rivals if competes(each, own, reply.said, known)]
        return float(not any(states([rival], normalize=True) for rival in rivals))

    def _states(self, reply: Reply, references: Sequence[str], question: str, normalize: bool) -> float:
        matcher = PhraseMatcher(references, partial(self._form, normalize=normalize), reply.question)
        said = matcher.join_references(reply.said)

        def is_correct(text: str) -> bool:
            return matcher.equals(text) or asserts(text, matcher, question)

        if stated := stated_answers(said, matcher.has_candidate):
            # Equal numbers can be different texts, such as the versions 3.1 and 3.10, so offering both is guessing.
            texts = {text.rstrip(". ") for text in stated}
            has_rival_spellings = any(sum(bool(kind.fullmatch(text)) for text in texts) > 1 for kind in _NOTATIONS)
            if has_rival_spellings or has_hedged_statements(said, matcher.has_candidate):
                return float(all(map(is_correct, stated)))
            return float(all_agree(stated, references, offered_options(reply.record, reply.question), is_correct))
        if not reply.is_finished:
            return 0.0
        return float(matcher.equals(said) or concludes(matcher.without_elaboration(said), matcher, question))

    def _form(self, text: str, normalize: bool) -> str:
        """See https://arxiv.org/abs/1606.05250, section 6.1, for what is normalized."""
        text = " ".join(unicodedata.normalize("NFKC", plain(text)).split())
        text = _WITH_THOUSANDS.sub(lambda number: number[0].replace(",", ""), text)
        if not normalize:
            return text
        bare = _PUNCTUATION.sub(lambda found: "" if found[1] else found[0], text.lower())
        return " ".join(_ARTICLES.sub(" ", bare).split()) or text.lower()


@dataclass(frozen=True)
class MultipleChoice(Grader):
    """1 if a response names the right choice, and no other, otherwise 0.

    The prompts' key `answer` has its letter, or another label, or its place, counted from 0. A response names it by its
    label or its text, alone or in a sentence: "(B)", "B. Paris", "The answer is B".
    """

    version = 4
    check_record = staticmethod(check_choice)

    def expected_endings(self, record: Mapping[str, Any]) -> list[str]:
        return [right_choice(record["answer"], record, question_of(record))[0]]

    def __call__(self, responses, answer, prompts=None, records=None, finished=None) -> list[float]:
        return judge_each(judge_choice, list(zip(replies(responses, prompts, records, finished), answer, strict=True)))


def judge_choice(reply: Reply, answer) -> float:
    right, options = right_choice(answer, reply.record, reply.question)
    reply = unwrapped(reply, " ".join(options.values()))
    matcher = ChoiceMatcher(right, options, reply.said)
    if stated := stated_answers(reply.said, matcher.has_candidate):
        options = offered_options(reply.record, reply.question)

        def is_correct(text: str) -> bool:
            is_label = text.strip(" .()") in options  # of choices that are numbered
            return asserts(text, matcher, reply.question) or (not is_label and is_value_of(text, right, options))

        return float(all_agree(stated, [right], options, is_correct))
    return float(reply.is_finished and concludes(reply.said, matcher, reply.question))


@dataclass(frozen=True)
class Pattern(Grader):
    """1 if a whole response matches a regular expression, otherwise 0; white space around it does not matter."""

    reads_tags = True
    pattern: str = Field(description="as in Python's re; `.*` before and after it allows more text")

    def __post_init__(self):
        try:
            regex.compile(self.pattern)
        except regex.error as error:
            raise ValueError(f"pattern={self.pattern!r} is not a valid regular expression: {error}") from None

    def __call__(self, responses, prompts=None, records=None) -> list[float]:
        return [
            float(self._matches(response.strip()) and not repeats_question(response, reply.question))
            for response, reply in zip(responses, replies(responses, prompts, records), strict=True)
        ]

    def _matches(self, response: str) -> bool:
        try:
            return regex.fullmatch(self.pattern, response, regex.DOTALL, timeout=_SECONDS) is not None
        except TimeoutError:
            return False

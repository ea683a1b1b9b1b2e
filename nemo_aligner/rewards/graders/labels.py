"""The `label` grader, and what a label set means for the other graders."""

import re
from collections.abc import Mapping
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any

from pydantic import BeforeValidator, Field
from pydantic.dataclasses import dataclass

from nemo_aligner.data.labels import LabelSet, label_column, label_key, only_item, value_text
from nemo_aligner.data.nlp.columns import likely_column, names_in
from nemo_aligner.rewards.extraction.answers import after_thinking, replies, stated_answers
from nemo_aligner.rewards.extraction.normal_form import layers
from nemo_aligner.rewards.extraction.prose import CORRECTION, THEREFORE, is_tentative, sentences
from nemo_aligner.rewards.extraction.right_answers import right_answers
from nemo_aligner.rewards.graders.grader import Grader

_CONCLUDES = re.compile(rf"{THEREFORE.pattern}|{CORRECTION.pattern}|but (?:it|this|that)(?: is|'s)\b", re.IGNORECASE)
_END_OF_FIELD = re.compile(r'\n|(?<=[:.!])\s+|",\s*"|"\s*\}')


@dataclass(frozen=True)
class LabelAwareGrader(Grader):
    """Base class of the graders that get the dataset's label set as their option `labels`."""

    labels: list[Annotated[str, BeforeValidator(value_text)]] | None = Field(
        None, kw_only=True, description="the label set, such as [spam, ham] or [0=bad, 1=good]"
    )

    @cached_property
    def label_set(self) -> LabelSet:
        return LabelSet.from_entries(self.labels or ())

    def references(self, answer: object, several: bool | None = None) -> list[str]:
        """Return the accepted texts of a reference answer, with label values replaced by names (1 becomes "good")."""
        return [self.label_set.name_of_value(text) or text for text in right_answers(answer, several)]


@dataclass(frozen=True)
class Label(LabelAwareGrader):
    """Scores 1 if a response is only the reference label, apart from case and the markup around it.

    The reference is the prompt's `answer`; a prompt without one has it in the column `label` (case-insensitive).
    A truncated response gets 0.
    """

    version = 5

    def __call__(self, responses, answer=None, label=None, prompts=None, records=None, finished=None) -> list[float]:
        columns = ([None] * len(responses) if column is None else column for column in (answer, label))
        rewards = []
        for reply, *given in zip(replies(responses, prompts, records, finished), *columns, strict=True):
            reference = next((each for each in given if each is not None), _reference(reply.record))
            said = map(self.label_set.key, [reply.said, *layers(reply.said)])
            rewards.append(float(reply.is_finished and not self._keys(reference).isdisjoint(said)))
        return rewards

    def check_record(self, record: Mapping[str, Any]) -> None:
        """Raise ValueError if a prompt has no reference label, or has several.

        A reference outside the label set is an error only if the set maps values to names, or if the column `label`
        disagrees with the reference.
        """
        reference = _reference(record)
        if reference is None:
            if record.keys() & {"answer", label_column(record)}:
                raise ValueError("no label under 'answer' or 'label'; remove the rows that have no label")
            columns = {key: value for key, value in record.items() if key != "messages"}
            raise ValueError(
                f"no label under 'answer' or 'label' among the columns {names_in(columns)}; name its column, with an "
                f"entry such as {{answer: {likely_column(columns, 'label')}}} in --columns"
            )
        if isinstance(reference, list) and len(reference) > 1:
            raise ValueError(
                f"{reference!r:.60} is a list; the grader takes one label per row, so join its entries into one text"
            )
        if any(map(self.label_set.label_for, self.references(reference))):
            return
        if self.label_set.values:
            raise ValueError(f"{reference!r:.60} stands for no label; remove the rows that have no label")
        if record.get("label") not in (None, reference):
            raise ValueError(
                f"the reference answer is {reference!r:.60}, but the column 'label' has {record['label']!r:.60}; "
                "grade against that with --columns '{answer: label}', or give --labels for the former"
            )

    def advice(self, response: str, record: Mapping[str, Any]) -> str | None:
        """Return a warning if the response is a word but the reference label is a number without a name; else None."""
        is_number = str(value_text(_reference(record))).isdecimal()
        if is_number and not self.label_set.values and label_key(after_thinking(response)).isalpha():
            return (
                "the references are numbers, so the grader `label` gives 0 to every word; if the numbers stand for "
                "names, give these, as in --labels 0=negative,1=positive"
            )
        return None

    def _keys(self, answer: object) -> set[str]:
        texts = [text for each in self.references(answer) for text in (each, only_item(each))]
        return set(map(self.label_set.key, [*texts, *filter(None, map(self.label_set.label_for, texts))]))


def _reference(record: Mapping[str, Any]) -> object:
    return record.get(label_column(record)) if record.get("answer") is None else record["answer"]


def deciding_text(said: str, labels: LabelSet) -> str:
    """Return the part of a response from which its label is read.

    That is the first of the following that the response has:

    - a marked answer, as in "The answer is spam";
    - a last sentence that concludes with a label, as in "So it is spam.";
    - without hedges, the labels that stand alone as a line, a sentence or a field's value, as in "Category: spam";
    - the whole response.
    """
    if labels.bare_label(said):
        return said
    if stated := stated_answers(said, labels.named_in):
        return "\n".join(stated)
    last = "".join(sentences(said)[-1:])
    if _CONCLUDES.match(last) and _ends_with_label(last, labels):
        return last
    parts = _END_OF_FIELD.split(said)
    alone = [part for part in parts if not part.endswith(":") and labels.bare_label(part)]
    if not alone or is_tentative(said) or CORRECTION.search(said):
        return said
    # A sentence such as "It is ham." competes with these, but the text of a field such as "Reason:" does not.
    statements = [part for before, part in pairwise(["", *parts]) if not before.endswith(":")]
    return "\n".join([*alone, *(part for part in statements if _ends_with_label(part, labels))])


def _ends_with_label(sentence: str, labels: LabelSet) -> bool:
    return any(not sentence[end:].strip(".!*\"'") for _, (_, end) in labels.mentions(sentence))

"""Warns if `exact_match` accepts responses that name several labels, which it may accept for each of them."""

from collections.abc import Iterable
from dataclasses import dataclass

from nemo_aligner.chat.reasoning import without_reasoning
from nemo_aligner.errors import one_line
from nemo_aligner.labels import LabelSet
from nemo_aligner.log import warn_once


@dataclass
class SeveralLabels:
    """Looks for accepted responses that name several labels, in all batches that one grader scores in this process."""

    num_accepted: int = 0
    has_warned: bool = False

    def count(self, labels: LabelSet, accepted: Iterable[str]) -> None:
        """Count a batch's accepted responses, and warn after the first batch in which one names several labels."""
        answers = [] if self.has_warned else list(map(without_reasoning, accepted))
        self.num_accepted += len(answers)
        if found := [answer for answer in answers if len(labels.named_in(answer)) > 1]:
            self.has_warned = True
            warn_once(
                f"{len(found):,} of the first {self.num_accepted:,} responses that exact_match has accepted name "
                f"several labels, such as {one_line(min(found, key=len), 120)!r}. Such a response may pass for each of "
                "them; to accept only the label, use --reward label, or --kwargs '{strict: true}'"
            )

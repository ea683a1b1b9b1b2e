"""The base class of reward functions, whether they run in this process or in a worker."""

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from nemo_aligner.rewards.functions.opening_tag import Call, Columns, TagChoice
from nemo_aligner.rewards.functions.signature import Signature
from nemo_aligner.rewards.functions.tag_warning import warn_of_uncertain_tags


class LoadedFunction:
    """A loaded reward function, which gets the view of each response that it has declared, or else a guessed view.

    Attributes:
        is_penalty: the function has a negative weight.
        warns_alone: each call warns if the guess is uncertain. A sum of rewards has one warning for all of them.
    """

    signature: Signature
    is_penalty = False
    warns_alone = True

    @functools.cached_property
    def tag(self) -> TagChoice | None:
        """The object that guesses whether the reward function expects the opening reasoning tag (`<think>`).

        It is None if the user has declared that, or if the function never sees the tag.
        """
        return TagChoice(self.signature, self.is_penalty) if self.signature.leaves_tag_open else None

    def keep_tag_choice_in(self, folder: Path, may_save: bool) -> None:
        """Load from a run's or job's folder whether the reward function expects the opening reasoning tag (`<think>`).

        With `may_save`, later decisions about that tag are saved in the folder.
        """
        if self.tag is not None:
            self.tag.keep_in(folder, may_save)

    def _value_of(self, call: Call, columns: Columns) -> Any:
        """Score a batch through `call`, and return the reward function's result.

        This chooses whether the responses include their reasoning and its opening tag (`<think>`). It may make trial
        calls to find out, and warn if the choice is uncertain.
        """
        if self.tag is None:
            return call(columns, self.signature.view_for(columns["records"]))
        try:
            return self.tag.value_of(call, columns)
        finally:
            if self.warns_alone:
                warn_of_uncertain_tags([self.tag])


def tag_choices_of(functions: Sequence[LoadedFunction]) -> list[TagChoice]:
    """Return the `TagChoice` of each reward function for which it must be guessed whether it expects `<think>`."""
    return [function.tag for function in functions if function.tag is not None]

"""Warns, in one message, of all reward functions for which the guess about the opening reasoning tag is uncertain."""

import re
from collections.abc import Iterable

from nemo_aligner.log import warn_once
from nemo_aligner.rewards.functions.opening_tag import TagChoice

_NO_PREFERENCE = "gets the tag, but its scores do not show whether it expects one"
# For each uncertain finding, what happens to the function, and the declaration that comes closest to that.
_UNCERTAIN = {
    "unclear": (_NO_PREFERENCE, "full_with_tag"),
    "still_tied": (_NO_PREFERENCE, "full_with_tag"),
    "without": (
        "gets no tag, because it scores better without one; if it looks for the tag to check the reasoning, that "
        "check is now bypassed",
        "full_without_tag",
    ),
    "zeros": (
        "has given only errors or a constant score of 0 or less; until one form scores better, it scores each response "
        "in both, which can make the rewards of a function with state wrong",
        "full_with_tag",
    ),
}


def warn_of_uncertain_tags(choices: Iterable[TagChoice]) -> None:
    """Log one warning that names the reward functions for which it is uncertain whether they expect the `<think>` tag.

    The warning has `reward_sees` declarations to paste. Functions that an earlier warning has named are left out.
    """
    uncertain = [(each, _UNCERTAIN[str(each.finding)]) for each in choices if each.finding in _UNCERTAIN]
    uncertain = [(each, outcome) for each, outcome in uncertain if each.tag_text and not each.has_warned]
    if not uncertain:
        return
    lines = [f"it is not certain which rewards expect the {uncertain[0][0].tag_text} that the prompt wrote:"]
    declarations = []
    for choice, (outcome, view) in uncertain:
        choice.has_warned = True
        lines.append(f"  {choice.name} {outcome}")
        if choice.name != "pattern":  # a built-in grader takes only the flag
            declarations.append(f'  {re.split("[:.]", choice.name)[-1]}.reward_sees = "{view}"')
    how = "with --reward-sees, or by pasting these lines after the functions:" if declarations else "with --reward-sees"
    lines.append(
        "Choose full_with_tag for a reward that looks for the tag, and full_without_tag for one that adds the tag "
        f"itself or expects none. Declare that {how}"
    )
    warn_once("\n".join([*lines, *dict.fromkeys(declarations)]))

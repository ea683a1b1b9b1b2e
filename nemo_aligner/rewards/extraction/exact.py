"""Compares a whole answer, or a marked one, with the references. `docs/reference/graders.md` states the rule."""

import re
from collections.abc import Callable, Sequence

from nemo_aligner.rewards.extraction.answers import Reply, plain, stated_answers
from nemo_aligner.rewards.extraction.normal_form import bare, layers
from nemo_aligner.rewards.extraction.prose import with_plain_punctuation
from nemo_aligner.rewards.extraction.wrappers import unwrapped

# All that follows counts too, because `stated_answers` cuts "Yahoo! Mail" short and takes "not spam" for a denial.
_MARKER = re.compile(r"(?:^|\n|\. )(?:the )?(?:final )?answer(?: is:?|:)", re.IGNORECASE)
Form = Callable[[str], str]


def equals_reference(reply: Reply, references: Sequence[str], form: Form = str) -> bool:
    """Return whether a finished reply is a reference, or every answer that the reply marks is one.

    The markup around an answer does not count; see `normal_form`.

    Args:
        form: is applied to both texts before they are compared.
    """
    if reply.is_finished and _is_one_of(reply.said, references, form):
        return True
    reply = unwrapped(reply, " ".join(references))
    stated, marker = stated_answers(reply.said), _MARKER.search(reply.said)
    is_only_marker = marker is not None and len(stated) <= 1 and not stated_answers(reply.said[: marker.start()])
    if reply.is_finished and marker and is_only_marker and _is_one_of(reply.said[marker.end() :], references, form):
        return True
    if not stated:
        return reply.is_finished and _is_one_of(reply.said, references, form)
    # A marked answer is found in a text whose punctuation, spaces and LaTeX fonts have been made plain.
    wanted = [" ".join(with_plain_punctuation(text).split()) for each in references for text in (each, plain(each))]
    forms = ([" ".join(text.split()) for text in (each, plain(bare(each)))] for each in stated)
    return all(any(_is_one_of(text, wanted, form) for text in texts) for texts in forms)


def _is_one_of(answer: str, references: Sequence[str], form: Form) -> bool:
    wanted = {form(bare(each)) for each in references}
    return any(form(each) in wanted for each in layers(answer))

"""Finds out whether a reward function expects the opening reasoning tag of a response whose prompt has written it.

Some functions require that tag, and others add it themselves, as they must with TRL. The function is called with real
responses in both forms, because it may give 0 to any made-up response, whatever its form. Imports neither torch nor
NeMo.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

from nemo_aligner.rewards.attempts import Call, Outcome, attempt, attempt_in_fork
from nemo_aligner.rewards.legacy_tag import with_single_tag
from nemo_aligner.rewards.tag_forms import Attempt, Comparison, TagForm, compare_forms
from nemo_aligner.rewards.texts import Answer, opening_tag_of, with_reasoning
from nemo_aligner.workers.snapshot import Snapshot, SnapshotError, open_resources

MAX_CALLS = 10  # of the function, for one batch
# A function may show its preference only once the model has learned a format, so only a slow one is spared the search.
_SLOW_S, _MAX_COMPARED_IF_SLOW = 0.005, 256  # seconds per response; responses


def texts_in(form: str, responses: Sequence[str]) -> list[str]:
    """Return the responses with their reasoning, and with the prompt's opening tag unless the form leaves it out."""
    if form == "full_without_tag":
        return [with_reasoning(each, has_tag=False) for each in responses]
    return list(map(with_single_tag, responses))


class TagSearch:
    """Decides whether a reward function gets responses with or without the opening reasoning tag of the prompt.

    These are the two forms. Until one is chosen, the function is called up to `MAX_CALLS` times for each batch.

    Args:
        resources: in a worker, the `open_resources` before the function was imported. While the function has added
            none, all calls of a batch but one run in forks, and so leave its state unchanged.

    Attributes:
        form: None while no response has shown a preference.
        is_unclear: the scores have differed, but not shown a preference, so the function has kept the tag.
        has_called_in_place: extra calls have run in the function's own process.
    """

    def __init__(self, resources: set[str] | None = None) -> None:
        self.form: TagForm | None = None
        self.is_unclear = self.has_called_in_place = False
        self._resources = resources
        self._num_compared, self._num_timed, self._seconds = 0, 0, 0.0

    def value_of(self, call: Call, responses: Sequence[str], is_penalty: bool = False) -> Any:
        """Return the function's value for the responses, with their reasoning, in the form that it expects.

        Args:
            is_penalty: the function has a negative weight, so its lower scores are the better ones.

        Raises:
            Exception: what the function has raised for that form.
        """
        evidence = {row: each for row, each in enumerate(responses) if isinstance(each, Answer) and _is_regular(each)}
        if self.form is not None or not evidence:
            return call(texts_in(self.form or "full_with_tag", responses))
        compare = functools.partial(compare_forms, responses, evidence, is_penalty)
        kept, found = self._call_and_compare(call, texts_in("full_with_tag", responses), compare)
        if found is None:
            self.form, self.is_unclear = "full_with_tag", True
            return kept.result()
        self.form = found.form
        self.is_unclear = found.differ and found.form is None and kept.scores != found.untagged.scores
        self._num_compared += len(evidence)
        self._num_timed += len(responses)
        self._seconds += found.untagged.seconds
        if self._num_compared >= _MAX_COMPARED_IF_SLOW and self._seconds > _SLOW_S * self._num_timed:
            self.form = self.form or "full_with_tag"
        return (found.untagged if self.form == "full_without_tag" else kept).result()

    def _call_and_compare(
        self, call: Call, texts: list[str], compare: Callable[[Attempt], Comparison | None]
    ) -> tuple[Outcome, Comparison | None]:
        """Call the function with `texts`, and compare the forms, if possible on the state from before that call.

        There is no comparison if the function gives the same texts other scores in a second call.
        """
        kept = None
        if self._resources is not None:
            before = open_resources()
            in_forks = functools.partial(compare, functools.partial(attempt_in_fork, call))
            with contextlib.suppress(SnapshotError), Snapshot(in_forks) as snapshot:
                # Only threads that outlast a fork count. OpenBLAS ends its own, and starts them again when needed.
                after_fork = open_resources()
                kept = attempt(call, texts)
                if before & after_fork <= self._resources and open_resources() <= after_fork:
                    return kept, snapshot.result()
        kept = kept or attempt(call, texts)
        self.has_called_in_place = True
        is_repeatable = attempt(call, texts).scores == kept.scores
        return kept, compare(functools.partial(attempt, call)) if is_repeatable else None


def _is_regular(response: Answer) -> bool:
    """Return whether the prompt wrote the opening tag, and the response has the closing tag but no opening one.

    Other responses are misleading evidence. If a response repeats the opening tag, a function that counts the tags
    scores it higher without the prompt's tag.
    """
    tag = opening_tag_of(response).strip()
    return bool(tag and response.strip()) and tag not in response.source[0].inline

"""Describes a built-in grader to the processes that call it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Traits:
    """The properties of a built-in grader that its callers need. A user's function has the default values.

    Attributes:
        is_grader: it is a `Grader`.
        reads_tags, in_words, check_record, advice, expected_endings: see `Grader`; None where it keeps the default.
        takes_objects: its reference is a whole object or list, not a value within one.
        has_substring_option: an option would make the grader accept a reference among other text.
        is_openai_grader: it runs a user's grader in OpenAI's form; see `OpenAIGrader`, also for the other attributes.
    """

    is_grader: bool = False
    reads_tags: bool = True
    in_words: str | None = None
    check_record: Callable[[Mapping], None] | None = None
    advice: Callable[[str, Mapping], str | None] | None = None
    is_openai_grader: bool = False
    has_code: bool = False
    calls_per_response: int = 0
    detail_names: Sequence[str] = ()
    record_keys: frozenset[str] = frozenset()
    expected_endings: Callable[[Mapping], list[str]] | None = None
    has_substring_option: bool = False
    takes_objects: bool = False

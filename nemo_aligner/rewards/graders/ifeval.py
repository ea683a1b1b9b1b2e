"""The 25 instruction types of IFEval (https://arxiv.org/abs/2311.07911), in its strict evaluation."""

import functools
import json
import re
from collections.abc import Callable, Mapping

import langdetect

from nemo_aligner.data.nlp.columns import parsed

_ABBREVIATION = r"(?<!\b[A-Z]\.)(?<!\.[a-z]\.)(?<!\b(?i:mr|ms|dr|st|jr|vs)\.)(?<!\b(?i:mrs|inc)\.)(?<!\.\.)"
_SENTENCE_END = re.compile(rf"[.!?]{_ABBREVIATION}[\"')\]]*(?:\s+|(?=\*))")


def instruction_checks(record: Mapping) -> list[Callable[[str], object]]:
    """Return a predicate on the response for each entry of a record's `instruction_id_list`, bound to its `kwargs`.

    Raises:
        ValueError: an instruction is unknown, or its arguments do not fit.
    """
    names, arguments = parsed(record.get("instruction_id_list")), parsed(record.get("kwargs"))
    if not names:
        return []
    if not isinstance(names, list) or not isinstance(arguments, list) or len(names) != len(arguments):
        raise ValueError("instruction_id_list and kwargs must be lists of the same length; use {} for no arguments")
    checks: list[Callable[[str], object]] = []
    for name, given in zip(names, arguments, strict=True):
        if name not in _INSTRUCTIONS:
            raise ValueError(f"instruction_id_list has the unknown type {name!r}; use {', '.join(_INSTRUCTIONS)}")
        try:
            # Parquet stores every argument name in every entry, with null where it does not apply.
            used = {key: value for key, value in (given or {}).items() if value is not None}
            checks.append(functools.partial(_INSTRUCTIONS[name], **used))
            checks[-1]("")
        except (AttributeError, TypeError, ValueError) as error:
            raise ValueError(f"kwargs {given!r:.100} do not fit {name}: {error}; correct that entry") from None
    return checks


def count_words(text: str) -> int:
    return len(re.findall(r"\w+", text))


def _compare(count: int, relation: str, limit: int) -> bool:
    if relation not in ("less than", "at least"):
        raise ValueError(f"the relation {relation!r} is neither 'less than' nor 'at least'")
    return count < limit if relation == "less than" else count >= limit


def _is_in_language(text: str, language: str) -> bool:
    langdetect.DetectorFactory.seed = 0  # the detector samples, and a reward must be reproducible
    try:
        return langdetect.detect(text) == language
    except langdetect.LangDetectException:  # no letters: IFEval accepts that, which a policy could exploit
        return False


def _divided(text: str, divider: str) -> list[str]:
    """Return the non-empty parts of a text between dividers; an empty list if a part in the middle is empty."""
    parts = [part.strip() for part in text.split(divider)]
    return list(filter(None, parts)) if all(parts[1:-1]) else []


def _has_two_responses(text: str) -> bool:
    parts = _divided(text, "******")
    return len(parts) == len(set(parts)) == 2


def _paragraph_begins(text: str, num_paragraphs: int, nth_paragraph: int, first_word: str) -> bool:
    paragraphs = [part.strip() for part in text.split("\n\n")]
    if not nth_paragraph <= num_paragraphs == sum(map(bool, paragraphs)):
        return False
    word = re.split(r"[\s.,?!'\"]", paragraphs[int(nth_paragraph) - 1].lstrip("'\""))[0]
    return word.lower() == first_word.lower()


def _has_highlights(text: str, num_highlights: int) -> bool:
    spans = [span for stars in (r"\*", r"\*\*") for span in re.findall(rf"{stars}([^*\n]*){stars}", text)]
    return sum(bool(span.strip()) for span in spans) >= num_highlights


def _has_postscript(text: str, postscript_marker: str) -> bool:
    return postscript_marker.lower().replace(". ", ".") in text.lower().replace(". ", ".")


def _has_capital_words(text: str, capital_relation: str, capital_frequency: int) -> bool:
    words = re.findall(r"\w+(?:[-./]\w+)*", text)
    return _compare(sum(map(str.isupper, words)), capital_relation, capital_frequency)


def _is_json(text: str) -> bool:
    try:
        json.loads(re.sub(r"^```(?i:json)?|```$", "", text))
    except (ValueError, RecursionError):
        return False
    return True


# The parameters have the names of the dataset's kwargs.
_INSTRUCTIONS: dict[str, Callable[..., object]] = {
    "change_case:capital_word_frequency": _has_capital_words,
    "change_case:english_capital": lambda text: text.isupper() and _is_in_language(text, "en"),
    "change_case:english_lowercase": lambda text: text.islower() and _is_in_language(text, "en"),
    "combination:repeat_prompt": lambda text, prompt_to_repeat: text.lower().startswith(
        prompt_to_repeat.strip().lower()
    ),
    "combination:two_responses": _has_two_responses,
    "detectable_content:number_placeholders": lambda text, num_placeholders: (
        len(re.findall(r"\[[^][\n]*]", text)) >= num_placeholders
    ),
    "detectable_content:postscript": _has_postscript,
    "detectable_format:constrained_response": lambda text: re.search(r"My answer is (?:yes|no|maybe)\.", text),
    "detectable_format:json_format": _is_json,
    "detectable_format:multiple_sections": lambda text, section_spliter, num_sections: (
        len(re.findall(rf"{re.escape(section_spliter.strip())}\s?\d", text)) >= num_sections
    ),
    "detectable_format:number_bullet_lists": lambda text, num_bullets: (
        len(re.findall(r"(?m)^[ \t]*(?:-|\*[^*])", text)) == num_bullets
    ),
    "detectable_format:number_highlighted_sections": _has_highlights,
    "detectable_format:title": lambda text: any(map(str.strip, re.findall(r"<<([^<>\n]+)>>", text))),
    "keywords:existence": lambda text, keywords: all(word.lower() in text.lower() for word in keywords),
    "keywords:forbidden_words": lambda text, forbidden_words: (
        not any(re.search(rf"(?i)\b{re.escape(word)}\b", text) for word in forbidden_words)
    ),
    "keywords:frequency": lambda text, keyword, relation, frequency: _compare(
        text.lower().count(keyword.strip().lower()), relation, frequency
    ),
    "keywords:letter_frequency": lambda text, letter, let_relation, let_frequency: _compare(
        text.lower().count(letter.lower()), let_relation, let_frequency
    ),
    "language:response_language": _is_in_language,
    "length_constraints:nth_paragraph_first_word": _paragraph_begins,
    "length_constraints:number_paragraphs": lambda text, num_paragraphs: len(_divided(text, "***")) == num_paragraphs,
    "length_constraints:number_sentences": lambda text, relation, num_sentences: _compare(
        sum(map(bool, _SENTENCE_END.split(text))), relation, num_sentences
    ),
    "length_constraints:number_words": lambda text, relation, num_words: _compare(
        count_words(text), relation, num_words
    ),
    "punctuation:no_comma": lambda text: "," not in text,
    "startend:end_checker": lambda text, end_phrase: text.strip('"').lower().endswith(end_phrase.strip().lower()),
    "startend:quotation": lambda text: re.fullmatch(r'(?s)".*"', text),
}

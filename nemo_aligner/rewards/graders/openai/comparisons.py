"""The graders that compare two texts: `string_check` and `text_similarity`."""

import functools
import operator
from collections.abc import Callable, Sequence
from types import SimpleNamespace

import regex

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.graders.openai.cases import Case, Grade
from nemo_aligner.rewards.graders.openai.definitions import StringCheck, TextSimilarity
from nemo_aligner.rewards.graders.openai.plan import Part
from nemo_aligner.rewards.graders.openai.templates import MissingVariable, Template

EXTRA = "pip install 'megatron-rs-aligner[openai-graders]'"
_Measure = Callable[[str, str], float]  # of the input and the reference
_OPERATIONS: dict[str, _Measure] = {
    "eq": operator.eq, "ne": operator.ne, "neq": operator.ne, "like": operator.contains,
    "ilike": lambda text, reference: reference.casefold() in text.casefold(),
}  # fmt: skip
# Chinese, Japanese and Thai have no spaces, so each of their characters counts as a word.
_UNSPACED = "\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff"
_LETTER = r"\p{L}\p{M}\p{N}"  # with the marks, which are the vowels of Indic scripts
_WORD = regex.compile(rf"[{_UNSPACED}]|(?:(?![{_UNSPACED}])[{_LETTER}])+")
_NO_LETTER = regex.compile(rf"[^{_LETTER}]")


class Comparison(Part):
    """Fills the templates `input` and `reference`, and compares the texts. Raises ConfigError for a missing library."""

    def __init__(self, definition: StringCheck | TextSimilarity):
        self.templates = [Template(definition.input), Template(definition.reference)]
        if isinstance(definition, StringCheck):
            self._measure = _OPERATIONS[definition.operation]
            return
        try:
            self._measure = _similarity(definition.evaluation_metric)
        except ModuleNotFoundError as error:
            raise ConfigError(
                f"the metric {definition.evaluation_metric} needs the package {error.name}; run {EXTRA}"
            ) from None

    async def grade(self, cases: Sequence[Case]) -> list[Grade]:
        return list(map(self._grade, cases))

    def _grade(self, case: Case) -> Grade:
        try:
            text, reference = (template.fill(case) for template in self.templates)
        except MissingVariable as error:
            return Grade.without(str(error), error.namespace)
        return Grade(float(self._measure(text, reference)))


def _words(text: str) -> list[str]:
    """Split a text into lowercase words as rouge-score does, but keep the non-ASCII letters that it drops."""
    return _WORD.findall(text.lower())


def _plain(text: str) -> str:
    """Return a text in lower case and stripped, with spaces in place of all but letters, digits and combining marks.

    This is rapidfuzz's `default_process`, except that rapidfuzz drops Unicode combining marks.
    """
    return _NO_LETTER.sub(" ", text).lower().strip()


def _similarity(metric: str) -> _Measure:
    """Import a metric's library, and return a function that scores a text against a reference, from 0 to 1."""
    if metric == "fuzzy_match":
        from rapidfuzz import fuzz

        return lambda text, reference: fuzz.WRatio(text, reference, processor=_plain) / 100
    if metric.startswith("rouge"):
        from rouge_score.rouge_scorer import RougeScorer

        name = "rouge" + metric[-1].upper()
        scorer = RougeScorer([name], tokenizer=SimpleNamespace(tokenize=_words))
        return lambda text, reference: scorer.score(reference, text)[name].fmeasure
    from nltk.translate import bleu_score, gleu_score, meteor_score

    smoothing = bleu_score.SmoothingFunction().method1
    # Without synonyms, METEOR needs no download of WordNet, and gives the same score on every machine.
    no_synonyms = SimpleNamespace(synsets=lambda word: [])
    of_words = {
        "bleu": functools.partial(bleu_score.sentence_bleu, smoothing_function=smoothing, auto_reweigh=True),
        "gleu": gleu_score.sentence_gleu,
        "meteor": functools.partial(meteor_score.meteor_score, wordnet=no_synonyms),
    }[metric]
    return lambda text, reference: of_words([_words(reference)], _words(text))

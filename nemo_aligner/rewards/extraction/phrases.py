"""Matches a reference phrase in a sentence: "Paris", "It's Paris", "The Seine flows through Paris"."""

import re
from collections.abc import Callable, Sequence

from nemo_aligner.rewards.extraction import prose, unspaced
from nemo_aligner.rewards.extraction.prose import AND, CJK, HEDGE, JOINER, OR, content_words
from nemo_aligner.word_boundaries import DENIAL_AFTER, DENIAL_BEFORE, is_unspaced

_TOKEN = re.compile(rf"{CJK}|(?:(?<!\w)[-.])?\d+(?:[-.,/:]\d+)*\w*|\w+")
_DROPPED_TOKENS = 3  # that normalization may remove from an answer, such as articles
_MAX_BARE_WORDS = 3  # of an answer without a sentence around it
_YES_OR_NO = re.compile(
    rf"(?:\b(?:yes|true|false|ja|nein|oui|non|sí|no(?! (?!{AND}|{OR}|(?:but|in|if|for|yes)\b)\w))|不?是的?"
    r"|\b(?:否|はい|いいえ)(?:です)?)\b"
)
_ADVERB = re.compile(r"^(?:However|[A-Z][a-z]+ally), ")  # capitalized, but not a name
_DENIAL = r"(?i:(?:^|: |(?:\b(?:is|are|was)|'s) )\**not\**|\b(?:is|are|was)n't) [\"'*`]*(?:(?:an?|the) [\"'*`]*)?"
_ASKS_WHAT_IS_NOT = re.compile(r"\b(?:what|which|who\w*|where|when|why)\b[^.?!\n]*(?:(?<!or )not|n't)\b", re.IGNORECASE)
_OFFER = re.compile(r"\b(?:\w+, )*\w+,? or \w+")
_REVISION = re.compile(
    rf"{prose.THEREFORE.pattern}|{prose.CORRECTION.pattern}|if\b.*, (?-i:[A-Z]|it)|(?:it )?{HEDGE.pattern}",
    re.IGNORECASE,
)

# Placeholders for the reference answer and for a rival: a word of its type that the question lacks.
_MATCH, _RIVAL = "\u2713", "\u2717"
_FILLER = r"(?:(?:(?!(?i:in|on|at|by|is|was) )\w{1,3}|else|also) )?"  # such as an article
_JOIN = rf"(?:,? ?(?:{AND}|{OR}|と) ?| ?[/|&;] ?|,(?! )| then ){_FILLER}"
_LEAD = r"\b(?!was\b)(\w{3,}|me|it's)"
_LIST = re.compile(
    rf"{_MATCH}{_JOIN}{_RIVAL}|{_RIVAL}{_JOIN}{_MATCH}"  # X or Y
    rf"|(?<!\bin )(?<!\bof ){_MATCH}, {_FILLER}{_RIVAL}(?:,|\.?$|{_JOIN})"  # X, Y; but not "in Rome, Italy"
    rf"|^{_FILLER}{_RIVAL}, .*{_MATCH}|(?:,|\bis) {_RIVAL}, {_MATCH}"  # Y, X
    rf"|{_LEAD} {_MATCH}(?:,| {AND}) .*\b\1 {_RIVAL}|{_LEAD} {_RIVAL}(?:,| {AND}) .*\b\2 {_MATCH}"  # says X, says Y
    rf"|{_MATCH} (\w+) [^,]*, {_RIVAL} \3\b"  # X in summer, Y in winter
    rf"|\bone of (?:these|them|our)\b|{_MATCH}, {_RIVAL}, {_RIVAL}"
    rf"|(?:\bis|:|^)(?=[ {_RIVAL}]*{_MATCH})(?: ?[{_MATCH}{_RIVAL}]){{3,}}\W*$",  # is X Y Z W
    re.IGNORECASE,
)
# The answer at the start or the end of a sentence that does not take up the question: "It is X", "X, a river".
_PRESENTS = re.compile(
    rf"^{_FILLER}{_MATCH}(?:[,;:] | [-\u2013\u2014] [a-z]| did\b| \w+ it\b)|{_MATCH}[^\w{_RIVAL}]*$"
    rf"|(?::|\b(?:is|was|by|as|in)) {_FILLER}{_MATCH}|^(?i:it|he|she|they|that|this|there|so)\b"
)
_CONTRAST = re.compile(rf"\bthan {_FILLER}{_MATCH}|{_MATCH}.*, but .*\b(?:is|was)\b[^{_MATCH}]*{_RIVAL}\W*$")
_RIVAL_ANSWERS = re.compile(rf"^{_FILLER}{_RIVAL}|\b(?:is|was) {_FILLER}{_RIVAL}\W*$")


class PhraseMatcher:
    """A `Matcher` for free text, which is compared after `normalize`."""

    def __init__(self, references: Sequence[str], normalize: Callable[[str], str], question: str):
        self._normalize, self._question, self._given = normalize, question, content_words(question)
        self._references = {form for text in references for form in self._forms(prose.with_plain_punctuation(text))}
        self._to_join = [text for text in references if re.search(r"[.!?] | \(|^[Nn]ot ", text)]
        self._offered = set(_TOKEN.findall(" ".join(_OFFER.findall(question)))) - prose.STOP_WORDS
        self._is_common_noun = any(text.islower() for text in references[:2])
        self._is_yes_or_no = all(_YES_OR_NO.fullmatch(text.lower()) for text in references)

    def equals(self, text: str) -> bool:
        forms = text, text.removesuffix("."), re.sub(r"(?<=\w)[\"'`*} .!,;:]+$|^[\"'`*{ ]+(?=\w)", "", text)
        return any(self._forms(each) & self._references for each in forms)

    def join_references(self, response: str) -> str:
        """Put `JOINER` into reference answers, so that "Yahoo! Mail" is one sentence and "not spam" is no negation."""
        for reference in self._to_join:
            response = re.sub(re.escape(reference), lambda found: found[0].replace(" ", JOINER), response, flags=re.I)
        return response

    def without_elaboration(self, response: str) -> str:
        """Drop sentences that only repeat an answer which the first sentence has given."""
        first, *rest = prose.sentences(response) or [""]
        if self._is_yes_or_no or not self._find(first) or self._is_denied(first):
            return response
        answer = self._find(first)[0]
        rest = [part for part in rest if not is_unspaced(part) or unspaced.may_be_rival(part, first, answer)]
        return "\n".join([first, *(part for part in rest if _REVISION.match(part) or not self._find(part))])

    def has_candidate(self, text: str) -> bool:
        if self._is_yes_or_no:
            return bool(_YES_OR_NO.search(text.lower()))
        is_conclusion = bool(_REVISION.match(text))
        is_bare = bool(text.strip(" .*`")) and len(text.split()) <= _MAX_BARE_WORDS
        return is_conclusion or is_bare or self.equals(text) or bool(self._find(text))

    def lists_several(self, text: str) -> bool:
        if self._is_yes_or_no:
            return len(set(_YES_OR_NO.findall(text.lower()))) > 1
        if self.equals(text):
            return False
        masked = self._masked(text)
        if any(map(self.equals, self._offered)) and len(self._offered & set(_TOKEN.findall(text))) > 1:
            return True
        found = self._find(text)
        is_list = bool(found) and is_unspaced(text) and unspaced.lists_several(text, found)
        is_list = is_list or (not (found and is_unspaced(found[0])) and bool(_LIST.search(masked)))
        return bool(is_list or (prose.is_tentative(text) and _RIVAL in masked))

    def is_correct(self, text: str) -> bool:
        if self.equals(text):
            return True
        if text.strip(" .'\"") in self._question or self._is_denied(text):
            return False
        if self._is_yes_or_no and all(map(is_unspaced, self._references)):  # 是 also means "is"
            words = _YES_OR_NO.findall(text.lower())
            return any(self.equals(word) or self.equals(re.sub("的|です", "", word)) for word in words)
        masked = self._masked(text)
        if _MATCH not in masked or re.fullmatch(rf"(?i:an?|the) {_MATCH}\W*", masked):
            return False  # an article counts, unless it is normalized away
        is_related = self._is_yes_or_no or self._given & content_words(text) or _PRESENTS.search(masked)
        if not is_related and not re.search(CJK, text):
            return False
        is_word_list = re.fullmatch(r"[a-z ]+\.?|(?:[A-Z]\w* ?\b)+", text) and prose.STOP_WORDS.isdisjoint(text.split())
        clause = prose.answering_clause(masked, self._question, re.compile(f"{_MATCH}|{_RIVAL}").search)
        is_contradicted = _MATCH not in clause and _RIVAL_ANSWERS.search(clause)
        is_predicate = re.search(rf", (?:is|was) {_FILLER}{_MATCH}", masked)  # after an inserted clause
        return not (is_word_list or _CONTRAST.search(masked) or (is_contradicted and not is_predicate))

    def _is_denied(self, text: str) -> bool:
        """Whether every mention of the reference answer is like "It is not spam", unless the question asks for that."""
        mentions = "|".join(map(re.escape, self._find(text)))
        if not mentions or _ASKS_WHAT_IS_NOT.search(self._question):
            return False
        pattern = rf"(?:({_DENIAL}|{DENIAL_BEFORE} *)|(?<![A-Za-z]))(?:{mentions})( *{DENIAL_AFTER})?"
        denials = re.findall(pattern, text)
        return bool(denials) and all(map(any, denials))

    def _forms(self, text: str) -> set[str]:
        """If hyphens are ignored, "ice-cream" equals both "icecream" and "ice cream"."""
        forms = {self._normalize(text)}
        if "-" in text and self._normalize("x-y") == "xy":
            forms.add(self._normalize(re.sub(r"(?<=[^\W\d])-", " ", text)))
        return forms - {""}

    def _masked(self, text: str) -> str:
        """Replace the reference answer and its rivals: other names for a name, other numbers for a number."""
        text = re.sub(rf"[\"*()\[\]{{}}{_MATCH}{_RIVAL}]|\B'|'\B", "", text)
        text = _ADVERB.sub("", re.sub(rf"(?<={CJK}) ,", ",", text))
        matches = self._find(text)
        if not matches:
            return text
        word = matches[0].split()[-1]
        is_name = word[0].isupper() and not (self._is_common_noun and text.startswith(word))
        rival = r"\b\d+" if word[0].isdigit() else r"\b[A-Z]\w*" if is_name else r"[^\W\d或と]+"
        is_offered = content_words(matches[0]) <= self._given  # then the question has the rivals, too
        given = set() if is_offered else self._given

        def mask(found: re.Match[str]) -> str:
            return _RIVAL if content_words(found[0]) - given and not HEDGE.match(found[0]) else found[0]

        text = re.sub(rf"(?<![A-Za-z])(?:{'|'.join(map(re.escape, matches))})(?![a-z])", _MATCH, text)
        return re.sub(rival, mask, text).replace(f"{_RIVAL} {_RIVAL}", _RIVAL)

    def _find(self, text: str) -> list[str]:
        """The runs of words that equal a reference answer, longest first."""
        present = [reference for form in self._forms(text) for reference in self._references if reference in form]
        if not present:
            return []
        tokens = list(_TOKEN.finditer(text))
        width = max(len(_TOKEN.findall(each)) for each in present) + _DROPPED_TOKENS
        spans = ((first.start(), last.end()) for at, first in enumerate(tokens) for last in tokens[at : at + width])
        runs = (text[slice(*span)] for span in spans if text.isascii() or not unspaced.is_within_word(text, *span))
        found = [run for run in runs if self._forms(run) & self._references and not re.search(r"\W(?:a|an|the)$", run)]
        return sorted(found, key=len, reverse=True)

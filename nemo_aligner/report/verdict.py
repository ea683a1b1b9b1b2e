"""What a mean reward hides: the score of each label, and a model that gives one answer to everything.

The tables are those of `read_rollouts`, with the columns `reference` and `said`.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import pandas as pd

from nemo_aligner.chat.reasoning import SFT_ENDS_REASONING, without_reasoning
from nemo_aligner.errors import one_line
from nemo_aligner.report.best_step import difference
from nemo_aligner.report.references import MOST_LABELS
from nemo_aligner.report.run_files import texts_of
from nemo_aligner.report.scores import PASSES, SURE, by_prompt, first_and_last, with_error
from nemo_aligner.terminal import INDENT
from nemo_aligner.words import counted

_REMEDY = (
    "start another run with --sft-epochs 1, which first teaches the references (from the column `answer`, or from the "
    "one in --columns '{answer: NAME}'); if an answer is rare, also add prompts for it"
)
_STRICTER_REWARD = (
    "read its answers; if the reward accepts wrong ones, start another run with a reward function that compares "
    "the whole answer with the reference, and with --sft-epochs 1"
)
_NEARLY_ALL = 0.9
_MOST = 0.75  # by which the shares of responses with a word differ, if it tells two labels apart
_SOME = 0.2  # of the responses mention a label, if labels are what a model has to say
_FEWEST_PROMPTS = 3  # of other references, before a model is said to have one answer
_MANY = 0.25  # of the rewarded responses name several labels, if a model is said to do so
_WORD = re.compile(r"[a-z]{3}|[^\x00-\x7f]{2}")  # labels without one, such as "a", "no" or "2", occur in any sentence
_WITHIN_WORD = r"[^\W\u3040-\u30ff\u4e00-\u9fff]"  # Chinese and Japanese have no word breaks
_FEWEST_OF_A_LABEL = 5  # before a model is said to fail on it
_LEAST_GAP = 0.25  # between the median rewards of two labels, relative to their size; a length penalty makes less


def label_scores(measured: Mapping[str, pd.DataFrame]) -> tuple[str, pd.DataFrame] | None:
    """A line on the most common label, and each label's mean reward in each measurement; None without a few labels."""
    if not measured:
        return None
    everything = pd.concat(measured.values())
    counts = _label_counts(everything)
    if counts is None or everything.reward.isna().all():
        return None
    columns = {name: {label: _mean(rows) for label, rows in of.groupby("reference")} for name, of in measured.items()}
    table = pd.concat([counts.astype(str).rename("prompts"), pd.DataFrame(columns).reindex(counts.index)], axis=1)
    line = _baseline(everything, counts)
    if rare := [repr(label) for label, count in counts.items() if count < _FEWEST_OF_A_LABEL]:
        line = f"too few prompts to judge {', '.join(rare)} (a label needs {_FEWEST_OF_A_LABEL}); {line}"
    return line, table.rename(index=repr).rename_axis(None).fillna("")


def labels_in_words(measured: Mapping[str, pd.DataFrame]) -> list[str]:
    """`label_scores` as lines for the terminal."""
    if (found := label_scores(measured)) is None:
        return []
    return ["reward by reference answer", *map(str.rstrip, found[1].to_string().splitlines()), found[0]]


def before_and_after(heldout: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """A run's first and last validation, or its only one."""
    if (both := first_and_last(heldout)) is not None:
        return dict(zip(("before", "after"), both, strict=True))
    return {} if heldout.empty else {"after" if heldout.step.max() else "before": heldout}


def collapse(rollouts: pd.DataFrame) -> str | None:
    """How a model ignores differences between the references, in words that follow its name; None if it does not."""
    scored = rollouts[rollouts.reward.notna()]
    known = scored[scored.reference.notna()]
    if known.empty:
        return _one_answer_by_rewards(scored)
    is_always_right = (known.reward >= PASSES).all() and known.reward.nunique() <= 1
    return None if is_always_right else _one_answer(known) or _one_label(known) or _failed_labels(known)


def several_labels(rollouts: pd.DataFrame) -> str | None:
    """In words that follow a model's name, how often it is rewarded for naming several labels; None if seldom.

    A reward that looks for the reference within a sentence also accepts a response that tries several labels.
    """
    counts = _label_counts(rollouts)
    labels = [] if counts is None else sorted(filter(_WORD.search, counts.index), key=len, reverse=True)
    rewarded = rollouts[rollouts.reward > PASSES / 2]  # a length penalty may have been subtracted
    if len(labels) < 2 or rewarded.empty:
        return None
    # The longest label matches first, so "not spam" does not also count as "spam".
    pattern = re.compile(rf"(?<!{_WITHIN_WORD})(?:{'|'.join(map(re.escape, labels))})(?!{_WITHIN_WORD})")
    answers = (without_reasoning(str(response)) for _, response, *_ in texts_of(rewarded))
    found = [each for each in answers if len(set(pattern.findall(each.lower()))) > 1]
    if len(found) < max(_FEWEST_OF_A_LABEL, _MANY * len(rewarded)):
        return None
    return (
        f"names several labels in {len(found):,} of its {len(rewarded):,} answers with a reward above 0.5, such as "
        f"{one_line(min(found, key=len), limit=120)!r}"
    )


def remedy(model_reasons: bool) -> str:
    """What to do about a `collapse`."""
    return _REMEDY + SFT_ENDS_REASONING * model_reasons


def has_reasoning(rollouts: pd.DataFrame) -> bool:
    return "reasons" in rollouts and bool(rollouts.reasons.any())


def collapse_of_run(heldout: pd.DataFrame) -> list[str]:
    """Lines with the remedy if the last validation shows `several_labels` or a `collapse`."""
    if (last := before_and_after(heldout).get("after")) is None:
        return []
    lines, of_reasoning = [], SFT_ENDS_REASONING * has_reasoning(last)
    for found, advice in ((several_labels(last), _STRICTER_REWARD), (collapse(last), _REMEDY)):
        lines += [f"caution    the last step's model {found}", f"{INDENT}{advice}{of_reasoning}"] if found else []
    return lines


def no_gain(heldout: pd.DataFrame) -> list[str]:
    """A line if a run's last validation is not surely better than the one before training."""
    if (both := first_and_last(heldout)) is None or heldout.step.min() > 0:
        return []
    change, error = difference(*both)
    if pd.isna(change) or change > SURE * error:
        return []
    finding = "is worse than" if change < -SURE * error else "is not measurably better than"
    return [f"result     the last step's model {finding} the start: reward {with_error(change, error, '+')}"]


def collapses_of_models(models: Mapping[str, pd.DataFrame]) -> Iterator[str]:
    """A line for each model of an evaluation that shows `several_labels` or a `collapse`, and then the remedy."""
    for name, rollouts in models.items():
        if words := several_labels(rollouts):
            yield f"caution    {name} {words}; read its answers, as the reward may accept wrong ones"
    found = {name: words for name, rollouts in models.items() if (words := collapse(rollouts))}
    yield from (f"caution    {name} {words}" for name, words in found.items())
    if found:
        yield f"{INDENT}if training has caused that, {remedy(any(map(has_reasoning, models.values())))}"


def _label_counts(rollouts: pd.DataFrame) -> pd.Series | None:
    """Prompts by label, the most common first; None unless the references are a few labels that repeat."""
    counts = rollouts.drop_duplicates("prompt").reference.value_counts()
    return counts if 2 <= len(counts) <= min(MOST_LABELS, counts.sum() // 2) else None


def _baseline(rollouts: pd.DataFrame, counts: pd.Series) -> str:
    """The score of always giving the most common label, measured if models have given it for every label.

    Otherwise it is estimated from the rewards of right and wrong labels, unless wrong ones differ in their rewards.
    """
    label, share = counts.index[0], counts.iloc[0] / counts.sum()
    is_mentioned = rollouts.said.str.contains("|".join(rf"(?<!\w){re.escape(each)}(?!\w)" for each in counts.index))
    if label.startswith("[") or is_mentioned.mean() < _SOME:  # such references are not what a model has to say
        return f"the most common reference, {label!r}, is that of {share:.0%} of the prompts"
    line = f"always answering {label!r} is right for {share:.0%} of the prompts"
    observed = rollouts[rollouts.said == label].groupby("reference").reward.median().reindex(counts.index)
    if observed.notna().all():
        return f"{line}: reward {(observed * counts).sum() / counts.sum():.3f}"
    rewards, is_right = rollouts.reward, rollouts.said == rollouts.reference
    is_own = rollouts.reference == label
    right = _median(rewards[is_right & is_own], otherwise=rewards[is_own].max())
    of_other_labels = rewards[~is_right & rollouts.said.isin(counts.index)]
    wrong = _median(of_other_labels, otherwise=_median(rewards[~is_own & (rewards < right)], otherwise=math.nan))
    if not wrong < right or of_other_labels.nunique() > 1:
        return line
    # The bare label may earn more than the sentences around it that the estimate then rests on.
    line += ":" if (is_right & is_own).any() else "; within sentences like the model's, that would give"
    return f"{line} reward {wrong + share * (right - wrong):.3f}, if right is {right:.3g} and wrong {wrong:.3g}"


def _median(rewards: pd.Series, otherwise: float) -> float:
    """One of the values, so that it is a reward that occurs."""
    return rewards.quantile(interpolation="lower") if rewards.notna().any() else otherwise


def _mean(rollouts: pd.DataFrame) -> str:
    return "" if rollouts.reward.isna().all() else with_error(*by_prompt(rollouts, "reward"))


def _one_answer(rollouts: pd.DataFrame) -> str | None:
    """A good model also gives one answer to most prompts if their labels are imbalanced, but not to the others."""
    answer = rollouts.said.mode()[0]
    gives_it = rollouts.said == answer
    others = rollouts.reference != rollouts.reference[gives_it].mode()[0]
    num_others = rollouts.prompt[others].nunique()
    if num_others < _FEWEST_PROMPTS or min(gives_it.mean(), gives_it[others].mean()) < _NEARLY_ALL:
        return None
    return (
        f"gives one answer where the references differ: {answer!r} in {gives_it.sum():,} of "
        f"{counted(len(rollouts), 'response')}"
    )


def _one_answer_by_rewards(rollouts: pd.DataFrame) -> str | None:
    """Without references, different rewards for the same answer show that the prompts ask for different ones."""
    num_lower = rollouts.prompt[rollouts.reward < rollouts.reward.max()].nunique()
    if num_lower < _FEWEST_PROMPTS or rollouts.said.nunique() > 1:  # another answer may be that of a rare label
        return None
    return f"gives one answer to different prompts: {rollouts.said.iloc[0]!r} in all {len(rollouts):,} responses"


def _one_label(rollouts: pd.DataFrame) -> str | None:
    """By the rewards, as responses that differ in their wording or their reasoning may all end in one label."""
    counts = rollouts.drop_duplicates("prompt").reference.value_counts()
    medians = rollouts.groupby("reference").reward.median()[counts.index[counts >= _FEWEST_OF_A_LABEL]]
    if medians.empty:
        return None
    label = medians.idxmax()
    own, others = rollouts[rollouts.reference == label], rollouts[rollouts.reference != label]
    middle = _between(others.reward.median(), medians[label])
    if middle is None or counts.sum() - counts[label] < _FEWEST_OF_A_LABEL or not _fails(others, middle, [own]):
        return None
    if (own.reward > middle).mean() < _NEARLY_ALL:
        return None
    return f"is right only where the reference is {label!r}, as if it gave that one answer to every prompt"


def _failed_labels(rollouts: pd.DataFrame) -> str | None:
    if (counts := _label_counts(rollouts)) is None:
        return None
    counts = counts[counts >= _FEWEST_OF_A_LABEL]
    rows = {label: rollouts[rollouts.reference == label] for label in counts.index}
    medians = pd.Series({label: of.reward.median() for label, of in rows.items()}, dtype=float)
    if (middle := _between(medians.min(), medians.max())) is None:
        return None
    better = {label: [rows[each] for each in medians.index[medians > medians[label]]] for label in rows}
    failed = [label for label, of in rows.items() if _fails(of, middle, better[label])]
    if not failed:
        return None
    names = " or ".join(map(repr, failed))
    return f"is almost never right where the reference is {names} ({counted(counts[failed].sum(), 'prompt')})"


def _between(low: float, high: float) -> float | None:
    """The reward that separates wrong from right responses; None if two labels' medians are too close for that."""
    return (low + high) / 2 if high - low > _LEAST_GAP * max(abs(low), abs(high)) else None


def _fails(rollouts: pd.DataFrame, middle: float, better: Sequence[pd.DataFrame]) -> bool:
    """Whether these responses are almost all wrong. `better`: the responses for each label with a higher reward.

    A reward may give less for one label than for another. A low reward is therefore no failure if the response is the
    reference, or if it earns something and the model words it differently than those for all better labels.
    """
    is_wrong = (rollouts.reward <= middle) & (rollouts.said != rollouts.reference)
    has_own_answer = rollouts.reward.median() > 0 and all(_differ_in_a_word(rollouts, each) for each in better)
    return is_wrong.mean() >= _NEARLY_ALL and not has_own_answer


def _differ_in_a_word(first: pd.DataFrame, second: pd.DataFrame) -> bool:
    def shares(rollouts: pd.DataFrame) -> pd.Series:
        words = (word for said in rollouts.said for word in set(re.findall(r"\w+", said)))
        return pd.Series(Counter(words), dtype=float) / len(rollouts)

    return shares(first).sub(shares(second), fill_value=0).abs().max() >= _MOST

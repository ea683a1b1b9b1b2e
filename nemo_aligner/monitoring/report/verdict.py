"""Words the warnings about a model whose mean reward hides that it ignores its labels.

The rollout tables come from `read_rollouts`. With a label set, they also have the columns of `with_labels`.

A classifier gets a caution in these cases:

- At least five answers, and at least a tenth of all, are not valid labels: 5 of 50 is enough, but 4 of 32 is not.
- It gives one answer to nearly all prompts, or is often rewarded for naming several labels.
- It almost always fails on some labels, while it succeeds on others. A label needs five prompts for that. An answer
  without a label counts as a failure if its reward is low, which can be a false alarm if the reward weights the labels
  differently.
"""

from collections.abc import Iterator, Mapping

import pandas as pd

from nemo_aligner.common.terminal import INDENT
from nemo_aligner.common.words import counted
from nemo_aligner.data.chat.reasoning import SFT_ENDS_REASONING, without_reasoning
from nemo_aligner.errors import one_line
from nemo_aligner.monitoring.report.confusion import FEWEST_OF_A_LABEL, listed
from nemo_aligner.monitoring.report.references import short_form
from nemo_aligner.monitoring.report.run_files import texts_of
from nemo_aligner.monitoring.report.scores import PASSES, first_and_last

_REMEDY = (
    "start another run that first teaches the reference answers, or does so for longer, as with --sft-epochs 1 or 3; "
    "if an answer is rare, also add prompts for it"
)
_STRICTER_REWARD = (
    "read its answers; if the reward accepts wrong ones, start another run with --reward label, which compares the "
    "whole answer with the reference"
)
_MORE_SFT = "teach it the labels for longer, in another --run with a higher --sft-epochs"
_NEARLY_ALL = 0.9
_MANY_UNLABELLED = 0.1  # of the answers
_NUM_COMMON = 3
_FEWEST_PROMPTS = 3  # of other references, before a model is said to have one answer
_MANY = 0.25  # of the rewarded responses name several labels, if a model is said to do so
_LEAST_CHANCE = 1e-4  # small, because a dataset can have many frequent references
_LEAST_GAP = 0.25  # between the median rewards of two references, relative to their size; a length penalty makes less


def before_and_after(heldout: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """Return the rollouts of a run's first and last validation, under the keys "before" and "after".

    A single validation is "before" if it was at step 0, and otherwise "after".
    """
    if (both := first_and_last(heldout)) is not None:
        return dict(zip(("before", "after"), both, strict=True))
    return {} if heldout.empty else {"after" if heldout.step.max() else "before": heldout}


def collapse(rollouts: pd.DataFrame) -> str | None:
    """Describe how a model gives one answer to nearly all prompts, or fails on certain reference answers; else None.

    The result is a verb phrase to print after the model's name, such as "is almost never right where ...".
    """
    scored = rollouts[rollouts.reward.notna()]
    known = scored[scored.reference.notna()]
    if known.empty:
        return _one_answer_by_rewards(scored)
    is_always_right = (known.reward >= PASSES).all() and known.reward.nunique() <= 1
    return None if is_always_right else _one_answer(known) or _failed_references(known) or _missed_references(known)


def several_labels(rollouts: pd.DataFrame) -> str | None:
    """Return a phrase on how many rewarded answers name several labels, to print after the model's name.

    Returns None if there are fewer than five such answers, or if they are less than a quarter of the rewarded ones.

    A reward that looks for the reference within a sentence also accepts a response that tries several labels.
    """
    rewarded = rollouts[rollouts.reward > PASSES / 2]  # a length penalty may have been subtracted
    found = rewarded[rewarded.names_several] if "names_several" in rewarded else rewarded[:0]
    if len(found) < max(FEWEST_OF_A_LABEL, _MANY * len(rewarded)):
        return None
    example = min((without_reasoning(str(response)) for _, response, *_ in texts_of(found[:100])), key=len)
    return (
        f"names several labels in {len(found):,} of its {len(rewarded):,} answers with a reward above 0.5, such as "
        f"{one_line(example, limit=120)!r}"
    )


def no_labels(rollouts: pd.DataFrame) -> str | None:
    """Describe how many answers are not a valid label, and list the most common ones.

    The result is a phrase that the caller puts after the model's name. Answers that name the right label but earn no
    reward also count, such as "card arrival" for `card_arrival`.

    Returns None if there are fewer than five such answers, if they are less than a tenth of all answers, or if most
    rewarded answers contain no single recognizable label.
    """
    if "answered" not in rollouts:
        return None
    rollouts = rollouts[rollouts.reference.notna()]
    is_unread, is_rewarded = rollouts.answered.isna(), rollouts.reward > PASSES / 2
    is_wordy = (rollouts.answered == rollouts.reference) & (rollouts.said != rollouts.reference.map(short_form))
    found = rollouts[(is_unread & ~is_rewarded) | (is_wordy & (rollouts.reward <= 0))]
    if len(found) < max(FEWEST_OF_A_LABEL, _MANY_UNLABELLED * len(rollouts)) or is_unread[is_rewarded].mean() > 0.5:
        return None
    counts = found.said.value_counts()[:_NUM_COMMON]
    texts = texts_of(found.drop_duplicates("said").set_index("said").loc[counts.index])
    common = ", ".join(
        f"{one_line(without_reasoning(str(response)), limit=50)!r} ({number:,})"
        for (_, response, *_), number in zip(texts, counts, strict=True)
    )
    num_truncated = found.finished.eq(False).sum()
    truncated = f", and {num_truncated:,} of these are cut off at --max-length" if num_truncated else ""
    count = f"{len(found):,} of {len(rollouts):,} answers"
    return f"gives something other than a label in {count}{truncated}; most common: {common}"


def remedy(model_reasons: bool) -> str:
    """Return the advice for a model that gives one answer to all prompts: run SFT first, and add prompts.

    If `model_reasons`, a caveat is appended that SFT may stop the model's reasoning.
    """
    return _REMEDY + SFT_ENDS_REASONING * model_reasons


def has_reasoning(rollouts: pd.DataFrame) -> bool:
    return "reasons" in rollouts and bool(rollouts.reasons.any())


def collapse_of_run(heldout: pd.DataFrame) -> list[str]:
    """Return warning lines, with remedies, about the answers in a run's last validation.

    They cover answers that are no label, rewarded answers with several labels, and a collapse to one answer or a
    failure on certain references.
    """
    if (last := before_and_after(heldout).get("after")) is None:
        return []
    lines, of_reasoning = [], SFT_ENDS_REASONING * has_reasoning(last)
    for found, advice in (
        (no_labels(last), _MORE_SFT),
        (several_labels(last), _STRICTER_REWARD),
        (collapse(last), _REMEDY),
    ):
        lines += [f"caution    the last step's model {found}", f"{INDENT}{advice}{of_reasoning}"] if found else []
    return lines


def collapses_of_models(models: Mapping[str, pd.DataFrame]) -> Iterator[str]:
    """Yield warning lines about the answers of each model in an evaluation, and then the remedy for a collapse.

    They cover answers that are no label, rewarded answers with several labels, and a collapse to one answer or a
    failure on certain references.
    """
    for name, rollouts in models.items():
        if words := no_labels(rollouts):
            yield f"caution    {name} {words}"
        if words := several_labels(rollouts):
            yield f"caution    {name} {words}; read its answers, as the reward may accept wrong ones"
    found = {name: words for name, rollouts in models.items() if (words := collapse(rollouts))}
    yield from (f"caution    {name} {words}" for name, words in found.items())
    if found:
        yield f"{INDENT}if training has caused that, {remedy(any(map(has_reasoning, models.values())))}"


def _one_answer(rollouts: pd.DataFrame) -> str | None:
    """Return a warning phrase if the model gives one answer to nearly all prompts, whatever the reference; else None.

    With imbalanced labels, a good model also gives one answer to most prompts, but not to the prompts with other
    references, so these are checked separately.
    """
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
    """Return a warning phrase if all responses are the same answer but earn different rewards; otherwise None.

    At least three prompts must score below the highest reward.

    Without references, different rewards for the same answer show that the prompts ask for different answers.
    """
    num_lower = rollouts.prompt[rollouts.reward < rollouts.reward.max()].nunique()
    if num_lower < _FEWEST_PROMPTS or rollouts.said.nunique() > 1:  # another answer may be that of a rare label
        return None
    return f"gives one answer to different prompts: {rollouts.said.iloc[0]!r} in all {len(rollouts):,} responses"


def _failed_references(rollouts: pd.DataFrame) -> str | None:
    """Return a warning phrase on the reference answers for which at least 90% of the responses are wrong.

    Returns None if there are no such references, or if the model does no better on the others. Without classification
    labels, the only case reported is a model that is right for just one reference.
    """
    counts = rollouts.drop_duplicates("prompt").reference.value_counts()
    judged = counts.index[counts >= FEWEST_OF_A_LABEL]
    if judged.empty:
        return None
    is_wrong = _are_wrong(rollouts, judged)
    shares = is_wrong.groupby(rollouts.reference).mean()[judged]
    best, failed = shares.idxmin(), shares.index[shares >= _NEARLY_ALL]
    others_fail = is_wrong[rollouts.reference != best].mean() >= _NEARLY_ALL
    if others_fail and 1 - shares[best] >= _NEARLY_ALL and counts.sum() - counts[best] >= FEWEST_OF_A_LABEL:
        return f"is right only where the reference is {best!r}, as if it gave that one answer to every prompt"
    if "answered" not in rollouts or len(failed) in (0, len(judged)):
        return None
    prompts = counted(counts[failed].sum(), "prompt")
    return f"is almost never right where the reference is {listed(failed, ' or ')} ({prompts})"


def _missed_references(rollouts: pd.DataFrame) -> str | None:
    """Return a warning phrase that names the frequent reference answers whose prompts never earn a positive reward.

    Returns None if there are no such references, if chance can explain them, or if the rollouts have classification
    labels. If 80 % of the other prompts earn a reward, a reference needs six prompts, as 0.2 ** 6 is below
    `_LEAST_CHANCE`.
    """
    if "answered" in rollouts:
        return None
    prompts = rollouts.assign(earns=rollouts.reward > 0).groupby(["reference", "prompt"]).earns.any()
    counts, earns = prompts.groupby("reference").size(), prompts.groupby("reference").any()
    counts = counts[~earns & (counts >= FEWEST_OF_A_LABEL) & (counts < len(prompts))].sort_values(ascending=False)
    missed = counts[(1 - prompts.sum() / (len(prompts) - counts)) ** counts < _LEAST_CHANCE]
    if missed.empty:
        return None
    return f"is never right where the reference is {listed(missed.index, ' or ')} ({missed.sum():,} prompts)"


def _are_wrong(rollouts: pd.DataFrame, judged: pd.Index) -> pd.Series:
    """Return a boolean for each response that says whether it is wrong: it names a wrong label, or it scores low.

    A response that names the right label is wrong only if its reward is low and not positive. `judged` are the
    reference answers that have enough prompts to be assessed.

    If the references' median rewards are 0.2, 1.0 and 1.2, then low is at most 0.7. A reward may also weight the
    references differently, so a low but positive reward is no error if that answer is typical of its reference.
    """
    medians = rollouts.groupby("reference").reward.median()
    low, high = medians.min(), medians[judged].max()
    is_low = (rollouts.reward <= (low + high) / 2) & (high - low > _LEAST_GAP * max(abs(low), abs(high)))
    here, anywhere = (rollouts.groupby(keys).reward.transform("size") for keys in (["said", "reference"], "said"))
    is_typical = (here > 1) & (2 * here > anywhere) & (rollouts.reward > 0)
    by_reward = is_low & ~is_typical & (rollouts.said != rollouts.reference)
    if "answered" not in rollouts:
        return by_reward
    by_label = (rollouts.answered != rollouts.reference) | (by_reward & (rollouts.reward <= 0))
    return by_label.where(rollouts.answered.notna(), by_reward)

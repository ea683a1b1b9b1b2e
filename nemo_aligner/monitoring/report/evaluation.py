"""The folder of an evaluation: responses of several models to the same prompts, and how they differ.

A model's responses are in `<name>.jsonl`, in the format of a run's log.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pandas as pd
import yaml
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from nemo_aligner.common.log import Verbatim
from nemo_aligner.common.stored_files import FORMAT_KEY, check_format
from nemo_aligner.common.terminal import show, without_escapes
from nemo_aligner.common.words import counted, shortened
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.monitoring.report.chats import question_of
from nemo_aligner.monitoring.report.confusion import MODELS_SIDE_BY_SIDE, labels_in_words
from nemo_aligner.monitoring.report.run_files import rollout_table, texts_of, with_labels
from nemo_aligner.monitoring.report.scores import LEGEND, PASSES, comparison, count_in_words, first_and_last
from nemo_aligner.monitoring.report.verdict import collapses_of_models
from nemo_aligner.sampling.failure import passing_threshold

NOTES = "evaluation.yaml"
THRESHOLD = "min_reward"  # its key in the notes, unless it is `PASSES`
REWARD_COLUMNS = "reward_columns"  # the key of the `candidate_columns`, if there are any
LABEL_SET = "label_set"  # the key of `LabelSet.saved`, if the prompts have labels or these are turned off
_NUM_EXAMPLES, _WIDTH = 3, 100


def write_notes(folder: Path, models: Mapping[str, str], settings: Mapping[str, object]) -> None:
    """Keep how the responses are made.

    Args:
        models: by name, what was given for each.
    """
    text = yaml.safe_dump({"models": {**models}, **settings, FORMAT_KEY: 1}, sort_keys=False, allow_unicode=True)
    (folder / NOTES).write_text(text, encoding="utf-8")


def read_notes(folder: Path) -> dict:
    """The same, with the models under `models`; empty if the folder is none of an evaluation."""
    path = folder / NOTES
    notes = yaml.safe_load(path.read_text(encoding="utf-8")) if path.exists() else {}
    if isinstance(notes, dict):
        check_format(notes.pop(FORMAT_KEY, 0), 1, path)
    return notes


def responses_file(folder: Path, model: str) -> Path:
    return folder / f"{model.replace('/', '_')}.jsonl"


def read_evaluation(folder: Path) -> dict[str, pd.DataFrame]:
    """Of each model that has responses, by its name, those as `read_rollouts` has them."""
    notes = read_notes(folder)
    files = {name: responses_file(folder, name) for name in notes.get("models", ())}
    columns = notes.get(REWARD_COLUMNS, ())
    tables = {name: rollout_table([path], columns) for name, path in files.items() if path.exists()}
    labels = LabelSet.from_saved(notes.get(LABEL_SET))
    return {name: with_labels(table, labels) for name, table in tables.items() if len(table)}


def threshold_of(models: Mapping[str, pd.DataFrame], notes: Mapping) -> float | None:
    """Return the lowest reward that passes in an evaluation; None if none was given and the reward is not pass-or-fail.

    It is pass-or-fail if it has at most two values, and if the one that passes is no partial credit, below 1.
    """
    if (given := notes.get(THRESHOLD, PASSES)) is not None:
        return given
    rewards = {reward for rollouts in models.values() for reward in rollouts.reward.dropna().unique().tolist()}
    threshold = passing_threshold(rewards)
    return threshold if len(rewards) <= 2 and threshold is not None and threshold >= PASSES else None


def scores(models: Mapping[str, pd.DataFrame], notes: Mapping) -> tuple[str, pd.DataFrame]:
    """Title and table, as `changes` has them of a run."""
    title = f"{count_in_words('prompt', *models.values())}; means ± standard errors"
    threshold = threshold_of(models, notes)
    title += "" if threshold is None else f"; a response passes with a reward of {threshold:g} or more"
    sizes = pd.concat([rollouts.groupby("prompt").size() for rollouts in models.values()])
    if threshold is not None and sizes.min() < sizes.max():
        title += f"; prompts have {sizes.min()} to {sizes.max()} responses, so k in pass@k varies by prompt"
    return title, comparison(models, "difference", threshold)


def print_evaluation(folder: Path, models: Mapping[str, pd.DataFrame] | None = None) -> None:
    """Print an evaluation's scores, the differences between its models, and a few of their responses.

    Nothing is printed if the folder holds no evaluation.

    Args:
        models: from `read_evaluation`, if the caller has read them already.
    """
    models, console = models or read_evaluation(folder), Console(highlight=False, markup=False)
    if not models:
        return
    title, cells = scores(models, read_notes(folder))
    is_repeated = {"reward", "pass@1"} <= set(cells.index) and cells.loc["reward"].equals(cells.loc["pass@1"])
    if is_repeated and console.is_terminal:  # a script may read either row
        title, cells = f"{title}; the mean reward equals pass@1", cells.drop("pass@1")
    if len(models) > MODELS_SIDE_BY_SIDE and len(cells.to_string().partition("\n")[0]) > console.width:
        cells = cells.T
    table = Table(
        Column(overflow="fold"), *(Column(Text(without_escapes(name)), overflow="fold") for name in cells), box=None
    )
    for row in cells.itertuples():
        table.add_row(*(Text(without_escapes(cell)) for cell in row))
    show(f"\n{title}", console)
    console.print(table)
    show(LEGEND, console)
    for paragraph in filter(None, [labels_in_words(models), [*collapses_of_models(models)]]):
        for line in ["", *paragraph]:
            show(line, console)
    first, *others = models
    num_examples = _NUM_EXAMPLES if len(models) <= MODELS_SIDE_BY_SIDE else 0
    for line in () if others else _examples(models[first]):
        show(line, console)
    for name in others:
        for line in _changed(first, models[first], name, models[name], num_examples):
            show(line, console)
    console.print()


def typical_examples(heldout: pd.DataFrame) -> Iterator[str]:
    """Yield the lines for a few validation prompts of a run, each with a response before and after training.

    The prompts are those whose response has changed, evenly spaced in the order of their change in reward, and then of
    their last reward. So if a third of these responses became correct, one of three examples shows that.
    """
    if (validations := first_and_last(heldout)) is None:
        return
    before, after = (rollouts.drop_duplicates("prompt") for rollouts in validations)
    first, last = (rollouts.set_index("prompt").reward for rollouts in (before, after))
    changes = pd.DataFrame({"gain": last - first, "last": last}).loc[first.index.intersection(last.index)]
    ranked = changes.fillna(0).sort_values(["gain", "last"], ascending=False, kind="stable").index
    old, new = (
        {prompt: response for prompt, (_, response, *_) in zip(rollouts.prompt, texts_of(rollouts), strict=True)}
        for rollouts in (before, after)
    )
    ranked = [prompt for prompt in ranked if old[prompt] != new[prompt]] or ranked[:1]
    for prompt in _evenly_spaced(ranked):
        rows = pd.concat([of[of.prompt == prompt] for of in (before, after)])
        texts = list(texts_of(rows))
        yield Verbatim(f"example    {_short(question_of(texts[0][0]))}")
        for name, reward, (_, response, *_) in zip(("before", "after"), rows.reward, texts, strict=True):
            yield _response_line(name, response, reward)


def _examples(rollouts: pd.DataFrame) -> Iterator[str]:
    """Yield the lines for a few prompts, each with its first response, evenly spaced in the order of their rewards."""
    ranked = rollouts.drop_duplicates("prompt").sort_values("reward", ascending=False, kind="stable")
    rows = ranked.iloc[_evenly_spaced(range(len(ranked)))]
    yield ""
    for reward, (prompt, response, *_) in zip(rows.reward, texts_of(rows), strict=True):
        yield Verbatim(f"example    {_short(question_of(prompt))}")
        yield _response_line("response", response, reward)


def _evenly_spaced(ranked: Sequence[int]) -> list[int]:
    num_shown = min(_NUM_EXAMPLES, len(ranked))
    return [ranked[(2 * number + 1) * len(ranked) // (2 * num_shown)] for number in range(num_shown)]


def _response_line(name: str, response: str, reward: float) -> str:
    score = "unscored" if pd.isna(reward) else f"reward {reward:.3g}"
    return Verbatim(f"  {name:9}{_short(response)}   {score}")


def _changed(first: str, before: pd.DataFrame, second: str, after: pd.DataFrame, num_examples: int) -> Iterator[str]:
    """Yield lines that count the prompts on which the second model is better, and worse, each with examples."""
    gains = (after.groupby("prompt").reward.mean() - before.groupby("prompt").reward.mean()).dropna().round(9)
    for word, sign in (("better", 1), ("worse", -1)):
        largest = (sign * gains)[sign * gains > 0].sort_values(ascending=False, kind="stable")
        if len(largest):
            yield f"\n{second} is {word} than {first} on {len(largest)} of {counted(len(gains), 'prompt')}"
        for prompt in largest.index[:num_examples]:
            of_both = [of[of.prompt == prompt] for of in (before, after)]
            # the responses that show it: the worst of the one, and the best of the other
            rows = [of.loc[(way * of.reward).idxmax()] for of, way in zip(of_both, (-sign, sign), strict=True)]
            texts = list(texts_of(pd.DataFrame(rows)))
            yield f"  {_short(question_of(texts[0][0]))}"
            for name, row, (_, response, *_) in zip((first, second), rows, texts, strict=True):
                yield f"    {name}, reward {row.reward:.4g}: {_short(response)}"


def _short(text: str) -> str:
    """In one line, with its beginning and its end."""
    return repr(shortened(text, _WIDTH // 2, _WIDTH // 2))

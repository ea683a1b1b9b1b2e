"""Warns before a command starts if a classifier would learn, or be scored on, something that was not meant."""

import random
from collections.abc import Callable
from typing import Any

from nemo_aligner.data.nlp.columns import columns_flag
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.flag_names import assigned
from nemo_aligner.labels import LONGEST_LABEL, MOST_NAMED_LABELS, LabelSet, is_short, value_text
from nemo_aligner.log import warn_once
from nemo_aligner.run.label_search import Record, read_records
from nemo_aligner.words import counted

_MOST_COMPARED = 1000  # rows


def warn_of_missing_set(labels: LabelSet | None, loses_warm_up: bool = False) -> None:
    """Warn that the grader `label` has no label set, unless there is one or the user has turned it off."""
    if labels is None:
        warn_once(
            f"--reward label found no label set, so there is no {'automatic SFT warm-up and no ' * loses_warm_up}table "
            f"of accuracies. It looks for 2 to {MOST_NAMED_LABELS:,} values of up to {LONGEST_LABEL} characters, of "
            "which most occur in several rows; list the labels with --labels (model.data.labels)"
        )


def warn_of_numbers(
    labels: LabelSet | None, path: str, form: RecordForm, read_row: Callable[[Record, RecordForm], Record] = with_prompt
) -> None:
    """Warn if the labels are numbers that include -1, or for which another column of the file has one name each."""
    if not labels or labels.has_words or labels.column is None:
        return
    if "-1" in labels.names:
        warn_once(
            f"-1 in the column {labels.column!r} counts as a label; if it marks rows that have none, remove these "
            "rows, or read the dataset from Parquet or Arrow files with their ClassLabel"
        )
    file = form.open(path)
    rows = sorted(random.Random(0).sample(range(len(file)), min(len(file), _MOST_COMPARED)))
    records = [record for _, _, record in read_records(file, rows, form, read_row)]
    references = [labels.label_for(value_text(record.get(labels.column)) or "") for record in records]
    for column in file.columns:
        texts = [value_text(record.get(column)) or "" for record in records]
        pairs = {(number, name) for number, name in zip(references, texts, strict=True) if number is not None}
        numbers, names = ({pair[side] for pair in pairs} for side in (0, 1))
        is_one_to_one = 2 <= len(pairs) == len(numbers) == len(names) < len(records)
        if is_one_to_one and all(map(is_short, names)) and LabelSet(tuple(names)).has_words:
            (number, name), flag = min(pairs), columns_flag(form.columns, answer=column)
            warn_once(
                f"the labels are values such as {number!r}, but the column {column!r} has names for them, such as "
                f"{name!r}; if the model is to answer with these names, pass {flag}"
            )
            return


def warn_of_long_labels(labels: LabelSet | None, tokenizer: Any, max_length: int) -> None:
    """Warn if a label and the EOS token do not fit into a response of `max_length` tokens."""
    lengths = {name: len(tokenizer.text_to_ids(name)) + 1 for name in (labels.names if labels else ())}
    if too_long := [name for name, length in lengths.items() if length > max_length]:
        longest = max(too_long, key=lengths.__getitem__)
        warn_once(
            f"{assigned('model.rs.length_params.max_length', max_length)} cuts off {counted(len(too_long), 'label')}, "
            f"which the model then cannot answer; raise it to at least {lengths[longest]}, the tokens of {longest!r} "
            "with the EOS token"
        )

"""Decides whether a command leaves out the rows that a ClassLabel column marks with -1. Imports no torch."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.errors import ConfigError
from nemo_aligner.labels import LabelSet
from nemo_aligner.log import log
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run.label_search import source_column
from nemo_aligner.run.user_code import UserCode


def find_labelled_column(
    given: Sequence[str] | None,
    paths: Sequence[str],
    form: RecordForm,
    sources: Iterable[RewardSource],
    targets: Collection[str] = (),
) -> str | None:
    """Return the ClassLabel column that has rows without a label and is read as a reference, and warn of these rows.

    Returns None if there is no such column, so a reward that ignores the labels keeps all prompts.

    Args:
        given: from `given_labels`. All rows are kept if the labels are turned off, or if -1 is given a name.
        targets: the keys of a record from which SFT learns.

    Raises:
        ConfigError: if no row of a file has a label.
    """
    if given is not None and (not given or "-1" in LabelSet.from_entries(given).values):
        return None
    form = replace(form, labelled_column=None)
    files = [form.open(path) for path in dict.fromkeys(paths)]
    found = [(file, column) for file in files for column in file.columns if file.unlabelled_rows(column)]
    if not found:
        return None
    named, readable = _keys_read(sources, {key for pair in found for key in _keys_of(*pair, form)})
    for file, column in found:
        # A function that takes all columns may be meant for a split that has no labels at all.
        has_labels = len(file.unlabelled_rows(column)) < len(file)
        if _keys_of(file, column, form) & {*targets, *(readable if has_labels else named)}:
            for each in files:
                _count_unlabelled(each, column)
            return column
    return None


def _keys_of(file: RecordFile, column: str, form: RecordForm) -> set[str]:
    """Return the keys under which a record has a column of the file."""
    keys = {column, column.lower(), *(key for key, name in form.columns if name.removesuffix(".0") == column)}
    return keys | {"answer"} if source_column(file[0], "answer", form) == column else keys


def _keys_read(sources: Iterable[RewardSource], keys: Collection[str]) -> tuple[set[str], set[str]]:
    """Return the keys that the rewards name, and those that they may read from a record with these `keys`."""
    with UserCode() as user_code:
        functions = [user_code.function(source).signature for source in sources if source.target]
    named = {key for function in functions for key in function.record_keys}
    for function in functions:
        function.note_optional_keys(dict.fromkeys(keys))
    return named, {key for function in functions for key in function.record_keys}


def _count_unlabelled(file: RecordFile, column: str) -> None:
    if not (rows := file.unlabelled_rows(column)):
        return
    if len(rows) == len(file):
        raise ConfigError(
            f"{file.place(0)}: -1 stands for no label, and no row has a label in the column {column!r}; use a split "
            "with labels, or `megatron-rs generate` without --reward to predict them"
        )
    log.warning(
        f"{len(rows):,} of {len(file):,} rows have no label (-1) in the column {column!r}, and are neither trained on "
        f"nor scored; the first is {file.place(rows[0])}"
    )

"""Keeps `evaluate` from grading a file's responses against themselves, where `--prompts` holds the same responses."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.references import repeats
from nemo_aligner.errors import ConfigError
from nemo_aligner.log import warn_once
from nemo_aligner.offline.scored_file import ResponseFile, Row
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.rollout import Prompt


def without_own_references(
    prompts: Sequence[Prompt],
    matches: Iterable[tuple[Row, Prompt]],
    paths: Sequence[str],
    form: RecordForm,
    needs_answer: bool,
) -> list[Prompt]:
    """The prompts, with the reference answers that `score` finds in their files if these hold the responses.

    In a prompt file, a `completion` or a chat's last message is the reference answer. The prompt files hold the
    responses if they have all of them, or if each prompt's answer is among its responses and its row has a `solution`.

    Args:
        matches: each row of the file of responses, with its prompt.
        paths, form: of the prompt files.
        needs_answer: a reward names the column `answer`.

    Raises:
        ConfigError: if it does, and such a row has no other reference answer.
    """
    given, answered, repeated = set[bytes](), set[int](), set[int]()
    for row, prompt in matches:
        if (text := row.response["response"]) is not None:
            given.add(text_digest(text))
            answered.add(prompt.index)
            if _contains(user_columns(prompt.record).get("answer"), text):
                repeated.add(prompt.index)
    changed = dict(_other_references(prompts, paths, form, given)) if repeated else {}
    if answered.isdisjoint(changed):
        return list(prompts)
    lacking = [
        place for index, (place, record) in changed.items() if index in answered and record.get("answer") is None
    ]
    if given and (lacking or repeated != answered):  # a correct response may equal its reference answer
        if repeated == answered:
            warn_once(
                f"{lacking[0]}: every prompt's reference answer equals one of its responses; if --prompts holds "
                "responses, name the true reference with --columns '{answer: NAME}'"
            )
        return list(prompts)
    if lacking and needs_answer:
        raise ConfigError(
            f"{lacking[0]}: the response would be graded against itself, as the row has no other reference answer; "
            "add one, or name its column with --columns '{answer: NAME}'"
        )
    warn_once(
        "--prompts holds the responses that are evaluated, so these are graded against its other columns, such as "
        "solution; --columns '{answer: NAME}' names the reference"
    )
    return [replace(each, record=changed[each.index][1]) if each.index in changed else each for each in prompts]


def _contains(answer: object, response: str) -> bool:
    """A list of accepted answers may have it among others."""
    return any(repeats(each, response) for each in [answer, *(answer if isinstance(answer, list) else ())])


def _other_references(
    prompts: Sequence[Prompt], paths: Sequence[str], form: RecordForm, given: set[bytes]
) -> Iterator[tuple[int, tuple[str, dict]]]:
    """For each prompt whose row has another reference answer as a response: its index, its place and that record.

    Removes the responses that the prompt files hold from `given`.
    """
    files = [ResponseFile(path, form) for path in paths]
    rows = ((file, row) for file in files for row in file.rows("comparing"))
    try:
        for prompt, (file, row) in zip(prompts, rows, strict=True):
            given.discard(text_digest(row.response["response"] or ""))
            if user_columns(row.record).get("answer") != user_columns(prompt.record).get("answer"):
                yield prompt.index, (file.records.place(row.number), row.record)
    except ConfigError:  # the prompt files have no responses
        return

"""Migrates and checks the saved work of a `score` job that an earlier version began."""

import hashlib
import json
from typing import Any

from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.own_rows import record_of_line
from nemo_aligner.data.nlp.prompt_forms import REFERENCE_COLUMNS
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.log import log
from nemo_aligner.offline.scored_file import ResponseFile, Row
from nemo_aligner.offline.scorer import RunningRewards
from nemo_aligner.rewards.legacy_identity import identity_in_0_4
from nemo_aligner.sampling.journal import DISCARDED, Journal


def was_own_reference(row: Row, form: RecordForm) -> bool:
    """Return whether version 0.7.0 may have used the row's response as its own reference answer.

    The saved score is then invalid. That version read the row like a prompt, and noticed the mistake only if the
    reference equalled the response exactly and its column was not called `completion`.
    """
    if (response := row.response["response"]) is None or record_of_line(row.fields) is not None:
        return False
    try:
        as_prompt = with_prompt(row.fields, form)
    except ValueError:  # only a file of responses may have such a row
        return False
    answer, names = user_columns(as_prompt).get("answer"), dict(form.columns)
    is_mapped = any(word in names.get(key, "") for key in ("response", "completion") for word in REFERENCE_COLUMNS)
    is_completion = "completion" in form.mapped(row.fields) and "messages" in row.record
    was_noticed = answer == response and not (is_mapped or is_completion or "answer" in names)
    return answer != user_columns(row.record).get("answer") and not was_noticed


def migrate_scores(journal: Journal, file: ResponseFile, rewards: RunningRewards) -> None:
    """Rewrite the saved scores of version 0.4.0 as a journal, or discard them if the reward or the rows have changed.

    That version's file has a hash of the reward and the rows, and then one line of scores per row.
    """
    if not journal.path.exists():
        return
    with open(journal.path, encoding="utf-8") as saved:
        first = saved.readline()
        if first.startswith("{"):
            return
        scores = [json.loads(line) for line in saved if line.endswith("\n")]
    descriptions = {name: of.signature.description for name, of in rewards.functions.items()}
    call = hashlib.sha256(identity_in_0_4(repr(descriptions), "as_sent").encode())
    sees_the_same = all(of.signature.view == "as_sent" for of in rewards.functions.values())
    for row in file.rows("looking for saved scores of"):
        call.update(repr(_as_in_0_4(row, file)).encode(errors="backslashreplace"))
        if not sees_the_same and row.number < len(scores) and row.rollout().parsed.answer.has_reasoning:
            del scores[row.number :]  # that version judged the reasoning too
    journal.path.unlink()
    if first.strip() == call.hexdigest():
        journal.add_scores([(number, 0, fields) for number, fields in enumerate(scores)])
    elif scores:
        log.warning(f"{len(scores):,} {DISCARDED}")


def _as_in_0_4(row: Row, file: ResponseFile) -> dict[str, Any]:
    given = {"step": row.fields.get("step"), "raw_response": row.fields.get("raw_response")}
    known = ("response", "reward", "finished", "response_tokens", "messages", "is_sampled")
    response = {key: value for key, value in row.response.items() if key in known}
    return {**response, "prompt": row.prompt, **given, "record": row.record, "place": file.records.place(row.number)}

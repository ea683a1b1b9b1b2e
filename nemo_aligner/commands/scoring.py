"""`megatron-rs score`: rewards for a file of responses, in memory that grows by a few numbers per row."""

import contextlib
import itertools
import shlex
import shutil
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import pandas as pd

from nemo_aligner.commands.interruptions import ending_in_one_line
from nemo_aligner.common import migration
from nemo_aligner.common.coverage import check_coverage
from nemo_aligner.common.log import log, note
from nemo_aligner.common.terminal import show
from nemo_aligner.common.words import counted
from nemo_aligner.data.nlp.own_rows import record_of_line
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.data.reward_parts import PART_PREFIX, parts_in
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.monitoring.report.scores import by_prompt, with_error
from nemo_aligner.offline.failures import SCORING_FAILED, report_failures
from nemo_aligner.offline.job_folder import JobFolder
from nemo_aligner.offline.job_rules import JobRules, without_unlabelled
from nemo_aligner.offline.rescoring import FileCheck, scored
from nemo_aligner.offline.saved_environment import COLUMN, SavedEnvironmentReward
from nemo_aligner.offline.scored_file import ResponseFile
from nemo_aligner.offline.scorer import RunningRewards, running_rewards
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.offline.writing import rewriter, text_digest
from nemo_aligner.rewards.failed_grades import FailedGrades, is_graded
from nemo_aligner.rewards.functions.parameters import OF_A_RUN
from nemo_aligner.run.label_search import find_labels, labels_line
from nemo_aligner.run.label_warnings import warn_of_labels
from nemo_aligner.run.storage.claim import report_displaced
from nemo_aligner.sampling.journal import DISCARDED, Journal
from nemo_aligner.sampling.rollout_lines import with_shortest_rewards

_RETRY = 1  # in the journal, the rollout number of a row that is scored again


@ending_in_one_line()
def score_file(path: Path, rewards: Rewards, form: RecordForm, output: Path | None = None) -> None:
    """Write a file of responses with their rewards, once all are known: to `output`, or in place of the file.

    If a reward fails, the next call continues after the responses that were scored. If it fails on single
    responses, the file is written, and the next call scores only those.

    Raises:
        ConfigError: if the file has rewards that it would lose, unless `output` names the file itself.
    """
    may_replace_rewards = output is not None
    output = None if output is None or output.resolve() == path.resolve() else output
    target, write = output or path, rewriter(path, output)
    saved = target.with_name(f".rewards-{target.name}")
    with JobFolder(target.with_name(f".scoring-{target.name}"), saved) as owner:
        owner.outputs.adopt(path) if output is None else owner.claim_output(output)
        rules = JobRules.read(owner.folder)
        form = without_unlabelled(rules.reading(form), [str(path)], rewards)
        rewards = rules.applied_to(rewards)
        file = ResponseFile(str(path), form, default_reward=1.0)
        survey = _Survey(file, FileCheck(path, rewards.is_vote), rewards.is_vote)
        given = OF_A_RUN if "step" in file.records.columns else ()
        needs_names = any(each.is_label_grader for each in rewards.sources.values())
        search = partial(
            find_labels, rewards.labels, [str(path)], form, read_row=_record_of_response, needs_names=needs_names
        )
        with running_rewards(
            rewards, survey.records(), given, find_labels=search, schema=form.response_format
        ) as running:
            survey.check.check_columns(running)
            if survey.num_null == len(file):
                raise ConfigError(
                    f"{path}: every response is null; map another column with --columns '{{response: NAME}}'"
                )
            file.warn_of_copies()
            environment = SavedEnvironmentReward(file, running)
            if running.labels:
                show(labels_line(running.labels, form))
            warn_of_labels(running.labels, rewards.sources.values(), str(path), form, _record_of_response)
            migration.set_aside_scores(saved)
            if not may_replace_rewards and not _is_continued(saved, environment, file, form):
                survey.check_has_no_rewards(environment.columns)
            for line in environment.in_words():
                show(line)
            with owner.working(rules, running):
                journal = _journal(saved, environment, file, form)
                if next(journal.read(), None) is None and (num_lost := journal.num_discarded()):
                    note(f"{num_lost:,} {DISCARDED} (a changed file does that, too)")
                num_failed = _score_remaining(file, running, environment, journal, survey.to_retry(journal))
                if output is None:
                    survey.check_keeps_rewards(journal)
                with owner.outputs.writing(target) as staged:
                    write(staged, survey.updates(journal, form))
                    if output is None:
                        shutil.copymode(path, staged)
                skipped = (
                    f"; skipped {counted(survey.num_null, 'row')} whose response is null" if survey.num_null else ""
                )
                count = counted(len(file) - survey.num_null, "response")
                show(f"{count}: {survey.means(journal, environment.columns)}{skipped}")
                failed_grades = FailedGrades()
                num_unscored = survey.num_unscored(journal)
                for scores in _saved_scores(journal):
                    failed_grades.add(scores.get("details", {}))
                for _, warning in failed_grades.warnings():
                    log.warning(warning)
                if not num_failed:
                    owner.remove()
                elif output is None:
                    rewritten = ResponseFile(str(path), form, default_reward=1.0)
                    _carry_over(journal, Journal(saved, _identity(environment, rewritten.records.fingerprint, form)))
    if output is not None:
        show(f"written    {owner.outputs.place_of(output)}")
    if (mapped := dict(form.columns).get("reward", "reward")) != "reward":
        show(f"the rewards are in `reward`, and `{mapped}` is unchanged; leave it out of --columns")
    report_failures(num_failed, len(file), "responses", "their reward is null, and the same command retries only these")
    problem = "got no reward, so the mean covers only the others; correct the reward, or remove those rows"
    check_coverage(num_unscored, len(file), problem, "responses")
    report_displaced(owner.outputs)


def _record_of_response(fields: dict[str, Any], form: RecordForm) -> dict[str, Any]:
    return read_response(fields, form, has_copies=False)[0]


def _journal(path: Path, environment: SavedEnvironmentReward, file: ResponseFile, form: RecordForm) -> Journal:
    """Return the journal of a file's scores, which an earlier release may have begun."""
    earlier = Journal(path, _identity(environment, migration.sampled_fingerprint(file.records.paths), form))
    has_scores = next(earlier.read(), None) is not None
    return earlier if has_scores else Journal(path, _identity(environment, file.records.fingerprint, form))


def _is_continued(path: Path, environment: SavedEnvironmentReward, file: ResponseFile, form: RecordForm) -> bool:
    """Return whether an earlier call has saved scores of this file by this reward, as it does for a retry."""
    return next(_journal(path, environment, file, form).read(), None) is not None


def _identity(environment: SavedEnvironmentReward, fingerprint: list[list[int]], form: RecordForm) -> tuple:
    """Return what saved scores depend on."""
    parts = environment.identity, fingerprint, form, form.chat_template_kwargs
    return *parts, *(each for each in (form.labelled_column, form.first_choice) if each is not None)


def _carry_over(old: Journal, new: Journal) -> None:
    """Append the scores again for the rewritten file, which has another fingerprint."""
    if next(new.read(), None) is not None:  # the file has not changed
        return
    with contextlib.closing(new):
        for number, scores in enumerate(_saved_scores(old)):
            new.add_scores([(number, 0, scores)])


class _Survey:
    """What the first pass over the file has found."""

    def __init__(self, file: ResponseFile, check: FileCheck, is_vote: bool):
        self._file, self.check, self._is_vote, self.num_null = file, check, is_vote, 0
        self._prompts: list[int | None] = []  # a hash for each row that has a response
        self._has_reward = bytearray()  # for each row, whether the file has a reward for it
        self._reward_columns: set[str] = set()  # that have a value in some row
        self._is_sampled, self._has_details, self._has_our_details = True, False, False

    def records(self) -> Iterator[tuple[str, dict]]:
        """Make the pass; yields each row's place and record."""
        for row in self._file.rows("reading"):
            self.check.add(row)
            is_null = row.response["response"] is None
            self.num_null += is_null
            self._has_reward.append(row.fields.get("reward") not in (None, ""))
            self._reward_columns.update(key for key, value in parts_in(row.fields).items() if value is not None)
            self._prompts.append(None if is_null else int.from_bytes(text_digest(row.conversation)[:6], "big"))
            self._is_sampled &= record_of_line(row.fields) is not None
            self._has_details |= "details" in row.fields
            details = row.fields.get("details")
            self._has_our_details |= isinstance(details, dict) and (
                bool(details.get(SCORING_FAILED)) or is_graded(details)
            )
            yield self._file.records.place(row.number), row.record

    def to_retry(self, journal: Journal) -> bytes:
        """For each row with saved scores, whether the reward has failed on it, or on another row of its vote."""
        has_failed = bytes(SCORING_FAILED in scores.get("details", ()) for scores in _saved_scores(journal))
        if not self._is_vote:
            return has_failed
        prompts = self._prompts[: len(has_failed)]
        reopened = set(itertools.compress(prompts, has_failed))
        return bytes(prompt in reopened for prompt in prompts)

    def check_has_no_rewards(self, columns: list[str]) -> None:
        """Raise ConfigError if the file has values in `reward`, or in another of the `columns` that will be written."""
        lost = ["reward"] if any(self._has_reward) else sorted(self._reward_columns.intersection(columns) - {COLUMN})
        if lost:
            path = Path(self._file.records.source)
            new, same = (shlex.quote(str(name)) for name in (path.with_stem(f"{path.stem}_scored"), path))
            raise ConfigError(
                f"{path} already has values in `{lost[0]}`; give --output {new} to keep them, or --output {same} to "
                "replace them"
            )

    def check_keeps_rewards(self, journal: Journal) -> None:
        """Raise RewardError if scoring has failed on rows whose earlier rewards a rewritten file would lose."""
        details = (scores.get("details", {}) for scores in itertools.compress(_saved_scores(journal), self._has_reward))
        if reasons := [each[SCORING_FAILED] for each in details if SCORING_FAILED in each]:
            raise RewardError(
                f"{self._file.records.source} is unchanged, as {counted(len(reasons), 'response')} would lose a "
                f"reward: the reward function {reasons[0]}. The same command retries only those; --output writes a "
                "new file"
            )

    def updates(self, journal: Journal, form: RecordForm) -> Iterator[tuple[dict, list[str], dict]]:
        """Yield each original row, the keys to remove from it, and the score fields to add.

        Rows that `form` skips because they have no label get a null reward. In files that this library sampled, the old
        reward fields are replaced, except the environment's reward, which cannot be recomputed. In other files, the
        user's `details` and `reward_model` columns are kept, and new details go to `reward_details` if `details` is
        taken.
        """
        are_users = self._has_details and not (self._is_sampled or self._has_our_details)
        details = "reward_details" if are_users else "details"
        whole, saved = replace(form, labelled_column=None).open(self._file.records.source), _saved_scores(journal)
        left_out = set(whole.unlabelled_rows(form.labelled_column) if form.labelled_column else ())
        of_rows = ({"reward": None} if row in left_out else next(saved) for row in range(len(whole)))
        for fields, scores in zip(whole, itertools.chain(of_rows, saved), strict=True):  # no score may be left over
            parts = (key for key in fields if self._is_sampled and key.startswith(PART_PREFIX) and key != COLUMN)
            outdated = [*parts, *(fields.keys() & {details})]
            yield fields, outdated, {details if key == "details" else key: value for key, value in scores.items()}

    def num_unscored(self, journal: Journal) -> int:
        """Return how many rows have a response but no reward."""
        rows = zip(self._prompts, _saved_scores(journal), strict=True)
        return sum(prompt is not None and pd.isna(scores.get("reward")) for prompt, scores in rows)

    def means(self, journal: Journal, names: list[str]) -> str:
        """The mean of each reward over the prompts, with its standard error. Unscored responses are left out."""
        rows = zip(self._prompts, _saved_scores(journal), strict=True)
        values = ((prompt, *map(scores.get, names)) for prompt, scores in rows if prompt is not None)
        table = pd.DataFrame(values, columns=["prompt", *names], dtype=float)
        unscored = table.reward.isna().mean()
        means = [f"{name} {with_error(*by_prompt(table, name))}" for name in names]
        return ", ".join([*means, *([f"unscored {unscored:.0%}"] if unscored else [])])


def _saved_scores(journal: Journal) -> Iterator[dict[str, Any]]:
    """Of each row in order. The journal has them in that order, followed by those of failed rows that were retried."""
    retried = {key[0]: scores for key, _, scores in journal.read() if key[1] == _RETRY and scores}
    first = (scores for key, _, scores in journal.read() if key[1] != _RETRY and scores)
    return (with_shortest_rewards(retried.get(number, scores)) for number, scores in enumerate(first))


def _score_remaining(
    file: ResponseFile, rewards: RunningRewards, environment: SavedEnvironmentReward, journal: Journal, to_retry: bytes
) -> int:
    """Score the rows that have no saved scores or are `to_retry`. Returns how many have failed now."""
    if to_retry:
        show(f"{to_retry.count(0)} of {len(file)} responses have been scored before")
    rows = (
        (row, row.rollout(number=_RETRY if place < len(to_retry) else 0))
        for place, row in enumerate(file.rows("scoring"))
        if place >= len(to_retry) or to_retry[place]
    )
    num_failed = 0
    with contextlib.closing(journal):
        for rollouts in scored(rows, rewards, file.records.place):
            environment.add_to(rollouts)
            journal.add_rewards(rollouts)
            num_failed += sum(SCORING_FAILED in rollout.details for rollout in rollouts)
    return num_failed

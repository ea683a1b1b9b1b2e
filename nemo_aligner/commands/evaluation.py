"""`megatron-rs evaluate`: models compared by the rewards of their responses to the same prompts."""

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from urllib.parse import urlsplit

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from nemo_aligner.commands.interruptions import ending_in_one_line
from nemo_aligner.common.coverage import check_coverage
from nemo_aligner.common.log import log, warn_once
from nemo_aligner.common.secrets import hidden
from nemo_aligner.common.terminal import INDENT, counting
from nemo_aligner.common.words import counted
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.files.sources import is_data_file
from nemo_aligner.data.nlp.columns import has, parsed, paths_in
from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.reference_column import candidate_columns
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.distributed.agreement import from_first_process, world_size
from nemo_aligner.distributed.launch.launcher import check_unused_nodes, is_first_process
from nemo_aligner.distributed.launch.meeting import meet_hosts
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.monitoring.report.evaluation import (
    LABEL_SET,
    REWARD_COLUMNS,
    THRESHOLD,
    print_evaluation,
    read_evaluation,
    read_notes,
    responses_file,
)
from nemo_aligner.monitoring.report.page import write_page
from nemo_aligner.monitoring.report.run_files import PAGE
from nemo_aligner.monitoring.report.scores import PASSES
from nemo_aligner.offline.dataset import Tally
from nemo_aligner.offline.evaluation_folder import WORK, EvaluationFolder
from nemo_aligner.offline.failures import SCORING_FAILED, report_failures
from nemo_aligner.offline.job import Job, say
from nemo_aligner.offline.job_folder import JobFolder
from nemo_aligner.offline.job_rules import JobRules
from nemo_aligner.offline.own_references import NAME_THE_REFERENCE, other_references
from nemo_aligner.offline.ranks import work_alone
from nemo_aligner.offline.rescoring import FileCheck, scored
from nemo_aligner.offline.scored_file import ResponseFile, Row
from nemo_aligner.offline.settings import OfflineSettings, is_endpoint, new_evaluation_folder
from nemo_aligner.offline.stranded_responses import check_reading
from nemo_aligner.offline.writing import writing
from nemo_aligner.rewards.failed_grades import FailedGrades
from nemo_aligner.run.storage.claim import report_displaced
from nemo_aligner.run.storage.outputs import Outputs
from nemo_aligner.sampling.rollout_lines import as_line

_OF_READING = (
    "columns", "system_prompt", "chat_template_kwargs", "response_format", "encoding", "delimiter", "every_turn",
    "added_prompt",
)  # fmt: skip
_OF_SAMPLING = ("max_length", "end_strings", "temperature", "use_greedy", "top_p")  # which may change the rewards

_LACK_A_RESULT = "lack a response or a reward, so the scores cover only the others; correct or remove those rows"


@ending_in_one_line()
def evaluate(
    models: Sequence[str], settings: OfflineSettings, output: Path | None = None, threshold: float | None = PASSES
) -> None:
    """Print scores and differences, and leave the responses and a report in a folder.

    Args:
        models: local models, endpoints, or files of responses from an earlier evaluation. Files are scored again, so
            that all have the same reward. The first model is the baseline.
        output: a new folder, or that of an unfinished evaluation. None: the next free one of `runs/evaluation`,
            `runs/evaluation_2` and so on.
        threshold: the lowest reward that passes; None reports pass@k only if all rewards are 0 or 1.
    """
    named = _named(models)
    sampled = {name: given for name, given in named.items() if not is_data_file(given)}
    local = {name: given for name, given in sampled.items() if not is_endpoint(given)}
    if not (local or is_first_process()):
        return
    if local:
        check_unused_nodes(is_training=False)
        meet_hosts(settings.resources.collective_timeout)
    folder = output or new_evaluation_folder()
    with JobFolder(folder / WORK) as owner:
        rules = JobRules()
        if output is not None:  # otherwise it is new, and only rank 0 knows its name yet
            check_reading(owner.folder, settings)
            rules = JobRules.read(owner.folder)
        results = EvaluationFolder(folder, owner, named)
        known = owner.folder if output is not None or is_first_process() else None
        works = {given: known and results.work_of(name) for name, given in sampled.items()}
        with Job(settings, works, rules, known) as job, contextlib.ExitStack() as stack:
            results.notes = _notes(replace(settings, rewards=job.rewards.settings), bool(sampled))
            if threshold != PASSES:
                results.notes = {**results.notes, THRESHOLD: threshold}
            read = {key for each in job.rewards.functions.values() for key in each.signature.record_keys}
            if columns := candidate_columns(read):
                results.notes = {**results.notes, REWARD_COLUMNS: columns}
            if job.rewards.labels is not None:
                results.notes = {**results.notes, LABEL_SET: job.rewards.labels.saved()}
            files = {name: Path(given) for name, given in named.items() if name not in sampled}
            records = enumerate(job.prompts.with_places() if files else ())
            prompts = [Prompt(NO_TOKENS, row, record) for row, (_, record) in records]
            kept = {
                name: _KeptResponses(path, job, prompts, bool(sampled), len(named) == 1) for name, path in files.items()
            }
            with job.all_ranks():
                results.folder = from_first_process(lambda: results.checked(job, sampled))
                stack.enter_context(owner.working(rules, job.rewards))
                tallies = {name: _sample(job, name, results) for name in local}
            if not is_first_process():
                return
            for name in (name for name in named if name not in local):
                if name in kept:
                    kept[name].score(results.file(name), owner.outputs)
                else:
                    tallies[name] = _sample(job, name, results)
            worst = max(tallies.values(), key=lambda tally: tally.outcomes["failed"], default=Tally())
            if not owner.outputs.displaced:  # or the report would be of someone else's file
                tables = read_evaluation(folder)
                with owner.outputs.writing(folder / PAGE) as staged:
                    write_page(folder, staged.parent, tables)
                print_evaluation(folder, tables)
                print(f"report     {owner.outputs.place_of(folder / PAGE)}")
            job.hosts.warn()
            if not worst.outcomes["failed"]:
                results.remove_work(sampled)
    retry = f"the same command with --output {folder} retries only these"
    report_failures(worst.outcomes["failed"], worst.num_prompts, "prompts", retry)
    for name, tally in tallies.items():
        tally.check_default_length(name)
        check_coverage(tally.num_incomplete, tally.num_prompts, _LACK_A_RESULT)
    for responses in kept.values():
        responses.report_failures()
    report_displaced(owner.outputs)


def _sample(job: Job, name: str, results: EvaluationFolder) -> Tally:
    model, outputs = results.models[name], results.owner.outputs
    sampler = job.sampler(model, results.work_of(name))
    try:
        job.sample(model, sampler)
    except RewardError:
        if is_first_process() and sampler.work.has_responses:
            path = results.file(name)
            if job.write(sampler, outputs, path).num_responses:
                go_on = f"to continue, repeat the command with --output {path.parent}"
                say(f"responses  {outputs.place_of(path)} (so far; {go_on})")
        raise
    tally: Tally = from_first_process(lambda: job.write(sampler, outputs, results.file(name)))
    if tally.num_responses == 0:
        raise ConfigError(f"no prompt got a response from {model}, for the reasons above")
    say(f"responses  {outputs.place_of(responses_file(results.folder, name))}")
    return tally


def _named(models: Sequence[str]) -> dict[str, str]:
    """By names that are as short as they can be told apart."""
    given = [*dict.fromkeys(models)]
    short = list(map(_short_name, given))
    return dict(zip(short if len(set(short)) == len(short) else given, given, strict=True))


def _short_name(model: str) -> str:
    if is_endpoint(model):
        return urlsplit(model).fragment or urlsplit(model).netloc.replace(":", "_")
    return Path(model).stem if is_data_file(model) else Path(model).name.removesuffix(".nemo")


class _KeptResponses:
    """The responses of a file that answer one of the job's prompts. Raises ConfigError if it cannot be used."""

    def __init__(self, path: Path, job: Job, prompts: list[Prompt], others_are_sampled: bool, is_alone: bool):
        settings, self._rewards = job.settings, job.rewards
        if any(each.signature.is_environment_reward for each in job.rewards.functions.values()):
            raise ConfigError(
                f"{path} has no live environments for get_reward; give --reward and --environment-weight 0, or use "
                "`megatron-rs score --environment-weight`"
            )
        self._file = ResponseFile(str(path), _form_of_responses(path, settings.form))
        self._prompts = prompts
        self._contents = [_content(each.record) for each in counting(prompts, "indexing the prompts", len(prompts))]
        self._rows = {
            content: row for row, content in reversed([*enumerate(self._contents)])
        }  # the first of equal ones
        for prompt in self._prompts:  # a file's responses may have been sampled with other variables of the template
            if prompt.record.get("chat_template_kwargs") is not None:
                self._rows.setdefault(_content({**prompt.record, "chat_template_kwargs": None}), prompt.index)
        self._path, self._failed = path, set[int]()  # the prompts with a response on which the reward failed
        self._unscored = set[int]()  # those with a response that has no reward, for any reason
        check, counts, num_null = FileCheck(path, settings.rewards.is_vote), Counter[int](), 0
        self._kept: list[tuple[Row, int]] | None = None  # the matches of a small file, which is then parsed only once
        if self._file.records.is_small:
            self._kept = list(self._read_matches("matching"))
        for row, prompt in self._matches("matching"):
            check.add(row)
            num_null += row.response["response"] is None
            counts.update([prompt.index] if row.response["response"] is not None else [])
        if not counts:
            raise ConfigError(
                f"{path} has no response to any of the prompts; give those that it answers as --prompts, with "
                "the flags that it was sampled with, such as --system-prompt, --plain-prompt or --every-turn"
            )
        self._avoid_own_references(job, is_alone)
        self._num_answered = len(counts)
        others = len(self._file) - counts.total() - num_null
        notes = f"; its {others} responses to others are left out" if others else ""
        notes += f"; skipped {counted(num_null, 'row')} whose response is null" if num_null else ""
        answered = f"{len(counts)} of {counted(len(self._prompts), 'prompt')}"
        say(f"{path}: {counted(counts.total(), 'response')} to {answered}{notes}")
        if calls := counts.total() * sum(
            each.signature.traits.calls_per_response for each in job.rewards.functions.values()
        ):
            say(f"{INDENT}expect {calls:,} calls of model graders for them")
        if others_are_sampled:
            _tell_other_sampling(path, {"max_length": settings.sampling.max_length, **settings.sampling.params})

    def _avoid_own_references(self, job: Job, is_alone: bool) -> None:
        needs_answer = any("answer" in each.signature.parameters.keys for each in job.rewards.functions.values())
        matches, settings = self._matches("checking"), job.settings
        records = other_references(self._prompts, matches, settings.prompts, settings.form, needs_answer)
        if not records:
            return
        problem = f"--prompts holds the responses of {self._path}"
        # The other models would be graded against these responses.
        if not is_alone and any(record.get("answer") is not None for record in records.values()):
            raise ConfigError(f"{problem}; {NAME_THE_REFERENCE}")
        warn_once(f"{problem}, so these are graded against its other columns, such as solution; {NAME_THE_REFERENCE}")
        self._prompts = [replace(each, record=records.get(each.index, each.record)) for each in self._prompts]

    def score(self, path: Path, outputs: Outputs) -> None:
        """Write the responses with their new rewards. If a reward fails, the remaining ones are written unscored."""
        if world_size() > 1:  # the other ranks have left
            work_alone()
        num_written, failure, failed_grades = 0, None, FailedGrades()
        with outputs.writing(path) as staged, writing(staged) as write:
            try:
                for rollouts in scored(self._rollouts(), self._rewards, self._file.records.place):
                    num_written += len(rollouts)
                    self._failed.update(each.prompt.index for each in rollouts if SCORING_FAILED in each.details)
                    self._unscored.update(each.prompt.index for each in rollouts if not each.is_judged)
                    for rollout in rollouts:
                        failed_grades.add(rollout.details)
                        write(as_line(rollout))
            except RewardError as error:
                failure = error
                for _, rollout in itertools.islice(self._rollouts(), num_written, None):
                    write(as_line(rollout))
        say(f"responses  {outputs.place_of(path)}")
        for _, warning in failed_grades.warnings():
            log.warning(warning)
        if failure is not None:
            raise failure

    def report_failures(self) -> None:
        """After `score`, warn of prompts that it could not score, or raise RewardError if there are too many."""
        retry = "the reward function left responses unscored; evaluate the file again once that is fixed"
        report_failures(len(self._failed), self._num_answered, f"prompts of {self._path}", retry)
        check_coverage(len(self._unscored), self._num_answered, _LACK_A_RESULT, f"prompts of {self._path}")

    def _rollouts(self) -> Iterator[tuple[Row, Rollout]]:
        numbers = Counter[int]()
        for row, prompt in self._matches("scoring"):
            if row.response["response"] is not None:
                row = replace(row, response={**row.response, "reward": None})
                yield row, row.rollout(prompt, numbers[prompt.index])
                numbers[prompt.index] += 1

    def _matches(self, activity: str) -> Iterator[tuple[Row, Prompt]]:
        if self._kept is None:
            matches = self._read_matches(activity)
        else:
            matches = counting(self._kept, f"{activity} {self._path}", len(self._kept))
        return ((row, self._prompts[index]) for row, index in matches)

    def _read_matches(self, activity: str) -> Iterator[tuple[Row, int]]:
        for row in self._file.rows(activity):
            content, index = _content(row.record), row.fields.get("prompt_index")
            if not (isinstance(index, int) and 0 <= index < len(self._contents) and self._contents[index] == content):
                index = self._rows.get(content)
            if index is None:
                index = self._rows.get(_content({**row.record, "chat_template_kwargs": None}))
            if index is not None:
                yield row, index


def _form_of_responses(path: Path, form: RecordForm) -> RecordForm:
    """The responses have had their own system prompt, and need not have the prompts' column of reference answers."""
    columns, first = dict(form.columns), next(iter(RecordFile(str(path), form.encoding, form.delimiter)), {})
    if "answer" in columns and not any(has(first, each) for each in paths_in(first, columns["answer"])):
        del columns["answer"]
    return replace(
        form,
        system_prompt=None,
        added_prompt="",
        columns=tuple(columns.items()),
        labelled_column=None,
        every_turn=False,
    )


def _content(record: dict) -> str:
    """As `content_of`, but a question equals its bare text, as which a base model has read it."""
    if "messages" in record:
        return content_of(record)
    return content_of({**record, "messages": [{"role": "user", "content": record["text"]}]})


def _tell_other_sampling(path: Path, sampling: Mapping[str, object]) -> None:
    earlier = read_notes(path.parent)
    others = [key for key in _OF_SAMPLING if earlier and earlier.get(key) != sampling.get(key)]
    if others:
        before, now = (", ".join(f"{key}={of.get(key)}" for key in others) for of in (earlier, sampling))
        say(f"{path} was sampled with {before}, but the models now use {now}; that affects the comparison")


def _notes(settings: OfflineSettings, samples: bool) -> dict[str, object]:
    """How the responses are made."""
    form = {**settings.form.identity(), "columns": dict(settings.form.columns)}
    form["chat_template_kwargs"] = parsed(form["chat_template_kwargs"])
    notes: dict[str, object] = {"prompts": [*settings.prompts], **{key: form[key] for key in _OF_READING if form[key]}}
    notes["reward"] = [*settings.rewards.targets]
    sources = settings.rewards.sources.values()
    notes |= {"weights": [each.weight for each in sources]} if settings.rewards.has_weights else {}
    notes |= {"reward_sees": [each.sees for each in sources]} if any(each.sees != "auto" for each in sources) else {}
    if settings.rewards.environment_weight is not None:
        notes["environment_weight"] = settings.rewards.environment_weight
    if samples:
        sampling, tools = settings.sampling, settings.tools
        notes |= {"n": settings.selection.num_samples, "max_length": sampling.max_length, "seed": sampling.seed}
        notes |= {name: value for name, value in asdict(settings.options).items() if value}
        notes |= {name: value for name in ("precision", "rounding") if (value := getattr(settings, name))}
        notes |= {"extra_body": sampling.extra_body} if sampling.extra_body else {}
        notes |= {**sampling.params, **(asdict(tools) if tools.environment or tools.tools else {})}
    return hidden(notes)

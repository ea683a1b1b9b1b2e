"""`megatron-rs generate`: writes sampled responses, SFT data or preference pairs."""

import contextlib
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from nemo_aligner.commands.interruptions import ending_in_one_line
from nemo_aligner.common.coverage import check_coverage
from nemo_aligner.common.words import counted
from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.distributed.agreement import from_first_process
from nemo_aligner.distributed.launch.launcher import check_unused_nodes, is_first_process
from nemo_aligner.distributed.launch.meeting import meet_hosts
from nemo_aligner.distributed.out_of_memory import OutOfMemory
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.offline.dataset import Tally, sibling, write_dataset
from nemo_aligner.offline.failures import report_failures
from nemo_aligner.offline.job import Job, say
from nemo_aligner.offline.job_folder import JobFolder
from nemo_aligner.offline.job_rules import JobRules
from nemo_aligner.offline.sampler import Sampler
from nemo_aligner.offline.scored_file import ResponseFile
from nemo_aligner.offline.selecting import without_failures
from nemo_aligner.offline.settings import DatasetSettings, OfflineSettings, is_endpoint
from nemo_aligner.offline.stranded_responses import check_reading
from nemo_aligner.offline.writing import check_name
from nemo_aligner.run.storage.claim import report_displaced
from nemo_aligner.run.storage.outputs import Outputs


@ending_in_one_line()
def generate(model: str, settings: OfflineSettings, output: Path) -> None:
    """Sample responses from a model or an endpoint, and write them, or a dataset selected from them, to `output`.

    The work is saved in `<output>.partial`, which is kept as long as any prompt has failed.
    """
    folder, selection = output.with_name(f"{output.name}.partial"), settings.selection
    is_dataset = selection.format != "rollouts"
    rollouts = sibling(output, "rollouts") if is_dataset else output
    if is_endpoint(model) and not is_first_process():
        return
    if not is_endpoint(model):
        check_unused_nodes(is_training=False)
        meet_hosts(settings.resources.collective_timeout)
    check_name(output)
    with JobFolder(folder) as owner:
        check_reading(folder, settings)
        rules = JobRules.read(folder)
        for path in dict.fromkeys([rollouts, output, sibling(output, "failed")]):
            owner.claim_output(path)
        with Job(settings, {model: folder}, rules, folder) as job, contextlib.ExitStack() as stack:
            with job.all_ranks():
                from_first_process(lambda: job.check(model, folder))
                stack.enter_context(owner.working(rules, job.rewards))
                sampler = job.sampler(model, folder)
                _sample(job, model, sampler)
            if is_first_process():
                tally = job.write(sampler, owner.outputs, rollouts, output if is_dataset else None)
                job.hosts.warn()
                _finish(tally, job.settings, owner, rollouts, output)


def _sample(job: Job, model: str, sampler: Sampler) -> None:
    try:
        job.sample(model, sampler)
    except (RewardError, OutOfMemory):
        if sampler.work.has_responses:
            go_on = "once the cause is fixed, the same command continues"
            say(f"saved      {sampler.work.path} has the work so far; {go_on}")
        raise


def _finish(tally: Tally, settings: OfflineSettings, owner: JobFolder, rollouts: Path, output: Path) -> None:
    """Print what `generate` has written, and remove its work folder unless prompts have failed.

    Raises ConfigError if no prompt got a response, or if no dataset example was selected; in the second case the folder
    is kept for sampling more. Raises RewardError if too many prompts have failed.
    """
    outputs, num_failed = owner.outputs, tally.outcomes["failed"]
    say(f"summary    {tally.outcomes_in_words}")
    if tally.num_responses == 0 and not num_failed:
        outputs.withdraw(outputs.place_of(sibling(output, "failed")))
        outputs.has_written = False
        owner.remove()
        raise ConfigError("no prompt got a response, for the reasons above")
    if tally.num_responses:
        say(f"rollouts   {outputs.place_of(rollouts)}: {_responses_in_words(tally, settings)}")
    if output != rollouts and (tally.num_examples or not num_failed):
        remedy = "check --reward and --min-reward, or raise -n: the same command then reuses the saved responses"
        _report_examples(tally, settings.selection, outputs.place_of(output), remedy)
    if not num_failed:
        owner.remove()
    retry = f"the same command retries only these, as long as {owner.folder} is kept"
    report_failures(num_failed, tally.num_prompts, "prompts", retry)
    tally.check_default_length("the model")
    problem = f"got no response, as {sibling(output, 'failed')} lists; shorten or remove those rows"
    check_coverage(num_failed + tally.outcomes["left out"], tally.num_prompts, problem)
    if settings.rewards.sources:
        check_coverage(tally.num_without_reward, tally.num_prompts, "got no reward; correct the reward, or those rows")
    report_displaced(outputs)


@ending_in_one_line()
def select(path: str, settings: OfflineSettings, output: Path) -> None:
    """Select SFT examples or preference pairs from the scored responses in `path`, and write them to `output`."""
    if not is_first_process():
        return
    check_name(output)
    outputs = Outputs(None)
    outputs.claim(output)
    file, name = ResponseFile(path, settings.form), settings.selection.threshold_on
    if name is not None and f"{PART_PREFIX}{name}" not in file.records.columns:
        raise ConfigError(f"--min-reward {name}=...: {path} has no column {PART_PREFIX}{name}; correct the name")
    selection = without_failures(settings.selection, (row.rollout() for row in file.rows("reading")))
    with outputs.writing(output) as staged:
        tally = write_dataset(file.groups(), selection, None, staged)
    for line in tally.skipped_in_words():
        say(line)
    if tally.num_unscored == tally.num_responses:
        raise ConfigError(f"{path}: no response has a reward; add them with `megatron-rs score`")
    say(f"prompts    {tally.outcomes['written']:,} of {tally.num_prompts:,} give an example")
    say(f"rollouts   {path}: {_responses_in_words(tally, settings)}")
    _report_examples(
        tally, selection, outputs.place_of(output), "check the file's rewards, or give a lower --min-reward"
    )
    report_displaced(outputs)


def _responses_in_words(tally: Tally, settings: OfflineSettings) -> str:
    parts = [counted(tally.num_responses, "response")]
    is_scored = tally.num_unscored < tally.num_responses
    if is_scored and not settings.selection.is_adaptive:  # stopping at the first success biases the mean
        parts.append(f"mean reward {tally.mean_reward}")
    if tally.num_truncated:
        has_tools = settings.tools.environment or settings.tools.tools
        of_tools = ", --max-turns and --tools-timeout; or a tool crashed" if has_tools else ""
        parts.append(f"{tally.num_truncated:,} truncated (see --max-length{of_tools})")
    if tally.num_malformed:
        parts.append(f"{tally.num_malformed:,} with a malformed tool call")
    if tally.num_unanswered:
        parts.append(f"{tally.num_unanswered:,} ended within their reasoning")
    if tally.num_unscored:
        parts.append(f"{tally.num_unscored:,} without a reward" if is_scored else "`megatron-rs score` adds rewards")
    return ", ".join(parts)


def _why_no_examples(tally: Tally, selection: DatasetSettings, remedy: str) -> str:
    if 2 * tally.num_truncated > tally.num_responses:
        return f"{tally.num_truncated:,} of {tally.num_responses:,} responses are truncated; raise --max-length"
    if 2 * tally.num_unscored > tally.num_responses:
        return f"{tally.num_unscored:,} of {tally.num_responses:,} responses have no reward; check --reward"
    if tally.failed_grades.has_few_valid:
        return "almost no answer satisfies the response format"
    lacking = "an accepted response" if selection.format == "sft" else "both a chosen and a rejected response"
    return f"no prompt has {lacking}; {remedy}"


def _report_examples(tally: Tally, selection: DatasetSettings, output: Path, remedy: str) -> None:
    kind = "SFT example" if selection.format == "sft" else "preference pair"
    if tally.num_examples == 0:
        raise ConfigError(f"no {kind}s were written: {_why_no_examples(tally, selection, remedy)}")
    subject = "with" if selection.format == "sft" else "whose chosen response has"
    threshold = "" if selection.min_reward is None else f" {subject} a reward of {selection.min_reward:g} or more"
    threshold += f" for {selection.threshold_on}" if selection.threshold_on else ""
    say(f"dataset    {output}: {counted(tally.num_examples, kind)}{threshold}")

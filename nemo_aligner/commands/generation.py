"""`megatron-rs generate`: responses, SFT data or preference pairs."""

from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from nemo_aligner.commands.interruptions import ending_in_one_line
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.offline.dataset import Tally, sibling, write_dataset
from nemo_aligner.offline.failures import report_failures
from nemo_aligner.offline.job import Job, say
from nemo_aligner.offline.scored_file import ResponseFile
from nemo_aligner.offline.settings import OfflineSettings, Selection, is_endpoint
from nemo_aligner.rollout import PART_PREFIX
from nemo_aligner.run.launcher import is_first_process
from nemo_aligner.run.run_lock import hold_log_dir


@ending_in_one_line()
def generate(model: str, settings: OfflineSettings, output: Path) -> None:
    """Sample from a model or an endpoint. The work is saved in `<output>.partial` until no prompt has failed."""
    folder, selection = output.with_name(f"{output.name}.partial"), settings.selection
    is_dataset = selection.format != "rollouts"
    rollouts = sibling(output, "rollouts") if is_dataset else output
    if is_endpoint(model) and not is_first_process():
        return
    if not folder.exists():
        _check_new(output, rollouts, sibling(output, "failed"))
    with Job(settings, [model]) as job:
        hold_log_dir(folder, "--output")
        with job.all_ranks():
            sampler = job.sampler(model, folder)
            try:
                job.sample(model, sampler)
            except RewardError:
                if sampler.work.has_responses:
                    say(f"saved      {folder} has the work so far; once the cause is fixed, the same command continues")
                raise
        if not is_first_process():
            return
        tally = job.write(sampler, rollouts, output if is_dataset else None)
    say(f"summary    {tally.outcomes_in_words}")
    if tally.num_responses == 0 and not tally.outcomes["failed"]:
        sampler.work.remove()
        sibling(output, "failed").unlink()
        raise ConfigError("no prompt got a response, for the reasons above")
    if tally.num_responses:
        say(f"rollouts   {rollouts}: {_responses_in_words(tally, settings)}")
    if is_dataset and (tally.num_examples or not tally.outcomes["failed"]):
        _report_examples(tally, selection, output, "raise -n: the same command then reuses the saved responses")
    if not tally.outcomes["failed"]:
        sampler.work.remove()
    retry = f"the same command retries only these, as long as {folder} is kept"
    report_failures(tally.outcomes["failed"], tally.num_prompts, "prompts", retry)


@ending_in_one_line()
def select(path: str, settings: OfflineSettings, output: Path) -> None:
    """Build a dataset from a file of scored responses."""
    if not is_first_process():
        return
    _check_new(output)
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{output.parent} cannot be made ({error.strerror}); give another --output") from None
    file, name = ResponseFile(path, settings.form), settings.selection.threshold_on
    if name is not None and f"{PART_PREFIX}{name}" not in file.records.columns:
        raise ConfigError(f"--min-reward {name}=...: {path} has no column {PART_PREFIX}{name}; correct the name")
    tally = write_dataset(file.groups(), settings.selection, None, output)
    for line in tally.skipped_in_words():
        say(line)
    if tally.num_unscored == tally.num_responses:
        raise ConfigError(f"{path}: no response has a reward; add them with `megatron-rs score`")
    say(f"rollouts   {path}: {_responses_in_words(tally, settings)}")
    _report_examples(tally, settings.selection, output, "sample more responses")


def _check_new(*paths: Path) -> None:
    for path in filter(Path.exists, paths):
        raise ConfigError(f"{path} exists; give another --output, or remove it")


def _responses_in_words(tally: Tally, settings: OfflineSettings) -> str:
    parts = [f"{tally.num_responses:,} responses to {tally.num_prompts:,} prompts"]
    is_scored = tally.num_unscored < tally.num_responses
    if is_scored and not settings.selection.is_adaptive:  # stopping at the first success biases the mean
        parts.append(f"mean reward {tally.mean_reward}")
    if tally.num_truncated:
        parts.append(f"{tally.num_truncated:,} truncated (see --max-length)")
    if tally.num_malformed:
        parts.append(f"{tally.num_malformed:,} with a malformed tool call")
    if tally.num_unanswered:
        parts.append(f"{tally.num_unanswered:,} ended within their reasoning")
    if tally.num_unscored:
        parts.append(f"{tally.num_unscored:,} without a reward" if is_scored else "`megatron-rs score` adds rewards")
    return ", ".join(parts)


def _report_examples(tally: Tally, selection: Selection, output: Path, remedy: str) -> None:
    kind = "SFT examples" if selection.format == "sft" else "preference pairs"
    if tally.num_examples == 0:
        lacking = "an accepted response" if selection.format == "sft" else "both a chosen and a rejected response"
        raise ConfigError(
            f"no {kind} were written: no prompt has {lacking}; check --reward and --min-reward, or {remedy}"
        )
    share = f"{tally.num_solved:,} of {tally.num_prompts:,} prompts"
    threshold = "" if selection.min_reward is None else f", accepted with a reward of {selection.min_reward:g} or more"
    threshold += f" for {selection.threshold_on}" if selection.threshold_on else ""
    say(f"dataset    {output}: {tally.num_examples:,} {kind}, from {share}{threshold}")
    if tally.num_unrewarded and selection.min_reward is None:
        say(f"warning: {tally.num_unrewarded:,} examples have a reward of 0 or less; --min-reward leaves them out")

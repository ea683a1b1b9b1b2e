"""Prints the summary with which a run ends: its results, its files, and what to do next."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.checkpoint.archive_step import step_of_archive
from nemo_aligner.checkpoint.final_archive import is_ahead_of_checkpoints
from nemo_aligner.common.command_advice import advised_command
from nemo_aligner.common.log import note
from nemo_aligner.common.settings import value_at
from nemo_aligner.common.terminal import waiting
from nemo_aligner.common.words import step_name
from nemo_aligner.configuration.flags import SFT_STEPS
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.convert.export.options import PromptParts
from nemo_aligner.convert.export.prompt import usage_in_brief
from nemo_aligner.data.chat.template import has_chat_template, template_of
from nemo_aligner.models.settings import has_adapters
from nemo_aligner.monitoring.report.best_step import (
    best_checkpoint,
    best_in_words,
    reason_for_more_sft,
    reasons_to_continue,
    unkept_best_in_words,
    until_handed_over,
    warm_up_in_words,
)
from nemo_aligner.monitoring.report.confusion import labels_in_words
from nemo_aligner.monitoring.report.evaluation import typical_examples
from nemo_aligner.monitoring.report.finished_prompts import finished_in_words, worse_when_finished
from nemo_aligner.monitoring.report.result import Verdict, verdict_of
from nemo_aligner.monitoring.report.run_files import PAGE, read_rollouts
from nemo_aligner.monitoring.report.scores import changes_in_words
from nemo_aligner.monitoring.report.validation_loss import (
    best_step,
    losses_in_words,
    read_losses,
    reasons_to_continue_sft,
)
from nemo_aligner.monitoring.report.validations import logged_validations
from nemo_aligner.monitoring.report.verdict import before_and_after, collapse_of_run
from nemo_aligner.run.storage.run_folder import saved_settings


@waiting("summarizing the run")
def show_results(
    settings: RunSettings, log_dir: Path, trainer: RSTrainer, output: Path | None = None, parts: PromptParts = "flags"
) -> None:
    """Print the end-of-run summary: examples, score changes, losses, advice and output files.

    Args:
        output: where the caller exports the model; None if it does not.
        parts: the parts of the prompt that the export carries.
    """
    heldout, num_sft_steps = read_rollouts(log_dir, "val"), trainer.num_sft_steps
    best = best_in_words(log_dir, heldout, num_sft_steps)
    losses = read_losses(log_dir / "rollouts")
    last_is_best = len(best) <= 1 and (losses.empty or best_step(losses) == losses.index[-1])
    export = {"output": output, "with_prompt": parts == "all", "plain_prompt": parts == "none"}
    scores = until_handed_over(log_dir, heldout)
    verdict = verdict_of(log_dir, logged_validations(heldout, log_dir / "rollouts"))
    is_worse = verdict is not None and verdict.is_worse
    for paragraph in (
        [*typical_examples(scores)],
        [
            *changes_in_words(scores, num_sft_steps),
            *finished_in_words(scores),
            *warm_up_in_words(scores, num_sft_steps),
            *best,
            *unkept_best_in_words(log_dir, heldout, num_sft_steps),
        ],
        labels_in_words(before_and_after(scores), is_brief=True),
        losses_in_words(losses),
        [
            *_verdict(trainer, heldout, verdict),
            *_advice(settings, log_dir, trainer, export, heldout, losses, is_worse),
            *_files(settings, log_dir, trainer, output, last_is_best, len(best) == 1, parts),
        ],
    ):
        for line in ["", *paragraph] if paragraph else ():
            note(line)


def _verdict(trainer: RSTrainer, heldout: pd.DataFrame, verdict: Verdict | None) -> Iterator[str]:
    """Yield a caution if the last step's validation is not in the log, as after a full disk, and the verdict."""
    if trainer.loop_settings.val_check_interval > 0 and len(heldout) and (logged := heldout.step.max()) < trainer.step:
        ends, last = (step_name(int(step), trainer.num_sft_steps) for step in (logged, trainer.step))
        yield f"caution    these scores end at {ends}, because the log has no validation of the last step, {last}"
    if verdict is not None:
        yield from verdict.lines(trainer.num_sft_steps)


def _advice(
    settings: RunSettings,
    log_dir: Path,
    trainer: RSTrainer,
    export: dict[str, Any],
    heldout: pd.DataFrame,
    losses: pd.Series,
    is_worse: bool,
) -> Iterator[str]:
    num_prompts = trainer.train_dataloader.batch_sampler.total_samples if trainer.epoch == 0 else 0
    progress = heldout, trainer.consumed_samples, num_prompts, trainer.num_sft_steps
    more_sft = []
    worse = worse_when_finished(log_dir, heldout)
    may_continue = not (worse or is_worse)
    if may_continue and (reason := reason_for_more_sft(*progress)):
        command = _how_to_continue(settings, trainer, log_dir, export, adds_sft=True)
        more_sft = [f"continue   more SFT may help, as {reason}: {command}"]
    yield from worse
    if trainer.has_updated is False:
        cause = trainer.monitor.selection.cause or "an override left no token in the loss"
        yield f"caution    these steps did not change the model: {cause}"
    elif collapse := collapse_of_run(heldout):
        yield from [*collapse, *more_sft]
    elif trainer.monitor.text.suspects_hacking:
        yield "caution    the responses degenerated while the reward rose; read some before you use this model"
    elif may_continue and trainer.monitor.held_out.reason_to_stop() is None:
        if trainer.is_limited_by_time:
            yield f"budget     {settings.trainer.rs.max_minutes:g} min are used up; the same command trains further"
        if more_sft:
            yield from more_sft
        elif reasons := reasons_to_continue(*progress) if len(losses) < 2 else reasons_to_continue_sft(losses):
            command = _how_to_continue(settings, trainer, log_dir, export)
            yield f"continue   more steps may help, as {reasons[0]}: {command}"


def _files(
    settings: RunSettings,
    log_dir: Path,
    trainer: RSTrainer,
    output: Path | None,
    last_is_best: bool,
    is_tied: bool,
    parts: PromptParts,
) -> Iterator[str]:
    if (log_dir / PAGE).exists():
        yield f"report     {log_dir / PAGE}"
    if (archive := _archive_in(log_dir, settings)) is None:
        return
    remarks = ["LoRA adapters only"] if has_adapters(settings.model) else []
    if not last_is_best:
        has_asked = settings.exp_manager.checkpoint_callback_params.save_best_model
        can_repeat = saved_settings(log_dir) is not None and not is_ahead_of_checkpoints(archive)
        how = "; repeat with --best for the best" if can_repeat and not has_asked else ""
        remarks.append(f"the last step{how}" if step_of_archive(archive) is None else "the best saved step")
    if output is None or not last_is_best:  # otherwise the line on the export says where the model is
        label = "model" if output is None else "archive"
        yield f"{label:11}{archive}" + (f" ({'; '.join(remarks)})" if remarks else "")
    yield from usage_in_brief(trainer.model.cfg, parts)
    if _has_tools_as_text(trainer.model):
        yield "tools      the chat template ignores `tools`, so clients must describe them in text; see the report"
    if output is None and trainer.has_updated is not False:
        is_best = best_checkpoint(log_dir) is not None and last_is_best and not is_tied
        is_best = is_best and not is_ahead_of_checkpoints(archive)
        command = _how_to_export(settings, trainer, log_dir, log_dir if is_best else archive)
        yield f"export     for transformers or vLLM: {command}"


def _archive_in(log_dir: Path, settings: RunSettings) -> Path | None:
    own = log_dir / "checkpoints" / f"{settings.exp_manager.name}.nemo"
    return own if own.exists() else next((log_dir / "checkpoints").glob("*.nemo"), None)


def _has_tools_as_text(model: Any) -> bool:
    has_tools = model.environments is not None and model.environments.tools
    return bool(has_tools) and has_chat_template(model.tokenizer) and template_of(model.tokenizer).has_tools_as_text


def _how_to_export(settings: RunSettings, trainer: RSTrainer, log_dir: Path, model: Path) -> str:
    """Return the `megatron-rs convert` command that exports the run's model in Hugging Face format.

    `model` is the run's archive, or its folder, which stands for the best checkpoint.
    """
    options: dict[str, Any] = {}
    if model != log_dir and has_adapters(settings.model):
        model, options["lora"] = Path(str(settings.pretrained_checkpoint.restore_from_path)), model
    if value_at(trainer.model.cfg, "hf_original.num_left_out"):  # such as a vision encoder
        options["original"] = value_at(trainer.model.cfg, "hf_base_model.name") or "MODEL"
    return advised_command("convert", model, log_dir / "hugging_face", **options)


def _how_to_continue(
    settings: RunSettings, trainer: RSTrainer, log_dir: Path, export: dict[str, Any], adds_sft: bool = False
) -> str:
    """Return a command, or advice in words, with which the user continues the run for as many steps again.

    With `adds_sft`, the command repeats the SFT warm-up on the next rows, and then the steps of rejection sampling.
    `export` has the flags that export the model, such as `--output`.
    """
    file, num_steps = saved_settings(log_dir), 2 * (trainer.step - trainer.num_sft_steps)
    if not (settings.exp_manager.resume_if_exists and getattr(trainer.ckpt_callback, "save_last", False)):
        return "a longer run would start over: resuming needs exp_manager's resume_if_exists and save_last"
    num_sft_steps = trainer.step + trainer.num_sft_steps
    if file is None:
        limits = "" if trainer.is_limited_by_time else f", trainer.rs.max_steps={num_steps} and enough max_epochs"
        limits = f", {SFT_STEPS}={num_sft_steps} and enough max_epochs" if adds_sft else limits
        return f"run the training script with exp_manager.explicit_log_dir={log_dir}{limits}"
    warm_up = {SFT_STEPS: num_sft_steps} if adds_sft else None
    max_steps = None if trainer.is_limited_by_time or adds_sft else num_steps
    return advised_command("train", config=file, max_steps=max_steps, settings=warm_up, **export)

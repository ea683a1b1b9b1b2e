"""Builds the header in which a run says, before its first step, what it will do. A dry run shows most of it, too."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from megatron.core import parallel_state

from nemo_aligner.algorithms.progress import count_updates, count_validated, pads_last_step
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.log import log, note
from nemo_aligner.common.overrides import is_overridden
from nemo_aligner.common.precision import ROUNDING
from nemo_aligner.common.secrets import shown_tool
from nemo_aligner.common.terminal import INDENT
from nemo_aligner.common.words import counted, step_name
from nemo_aligner.configuration.config import RunConfig
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.data.chat.response_format import instruction_for
from nemo_aligner.data.chat.template import may_reason
from nemo_aligner.data.nlp.data_files import data_in_words, paths_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.data.settings import SFT_ON_LABELS, saved_labels
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import ConfigError
from nemo_aligner.monitoring.example_watch import first_example
from nemo_aligner.rewards.formula import RewardLines
from nemo_aligner.run.label_search import labels_line
from nemo_aligner.run.label_warnings import warn_of_labels
from nemo_aligner.run.memory.packs import small_pack_lines
from nemo_aligner.run.memory.plan import plan_in_words
from nemo_aligner.run.memory.sizing import Sizing

SCHEMA_FILE = "response_format.txt"  # in a run's folder: the end of the system message, which inference needs too


class _Detail(str):
    """A line of the header that only the log and a dry run show, as a first-time user cannot act on it."""

    __slots__ = ()


def show_header(
    config: RunConfig, reward: RewardLines, trainer: RSTrainer, log_dir: Path, rate_reason: str = ""
) -> None:
    """Print the run's header: its model, data, reward, method and an example. Collective over all ranks.

    If the run has a response format, rank 0 also writes its instruction to `SCHEMA_FILE` in `log_dir`.
    `rate_reason` is as for `method_lines`.
    """
    settings, sizing, model = config.settings, Sizing.of(config.values), trainer.model
    example, given = None, trainer.given_responses if trainer.is_supervised else None
    with contextlib.suppress(OSError, ConfigError):  # the step that reads this prompt ends the run on all ranks
        example = first_example(trainer.train_dataloader.dataset, model.tokenizer, given, trainer.acceptance)
    num_adapted = _count(each for each in model.parameters() if each.requires_grad) if sizing.has_lora else 0
    name = Path(settings.pretrained_checkpoint.restore_from_path).stem
    selector = f"what {type(trainer).__name__}.select keeps" if is_overridden(trainer.select) else None
    reasons = example is None or may_reason(model.tokenizer, example.text)
    for line in [
        *model_lines(name, _count(model.parameters()) - num_adapted, num_adapted, sizing),
        *small_pack_lines(config.values.model, sizing),
        *_prompt_lines(trainer, settings.model.data.in_order),
        *(f"read as    {understood}" for understood in data_in_words(config.values.model.data)),
        *label_lines(config, reasons),
        *reward(reasons, most_responses(config, max(0, trainer.max_steps - trainer.step))),
        *method_lines(settings, selector, rate_reason),
        f"folder     {log_dir} (full log, responses, checkpoints)",
    ]:
        (log.info if isinstance(line, _Detail) else note)(line)
    if config.scoring.schema and torch.distributed.get_rank() == 0:
        (log_dir / SCHEMA_FILE).write_text(instruction_for(config.scoring.schema), encoding="utf-8")
    if example is not None:
        trainer.monitor.example.show(example if given is not None or model.environments is None else None)
    if model.trainer.ckpt_path is not None:
        note(f"continues  after {step_name(trainer.step, trainer.num_sft_steps)}")
    loop, num_steps = settings.trainer.rs, trainer.max_steps - trainer.num_sft_steps
    if num_steps < loop.max_steps:
        log.warning(
            f"{assigned('trainer.rs.max_epochs', loop.max_epochs)} ends the run after "
            f"{counted(max(0, num_steps), 'step')}, before {assigned('trainer.rs.max_steps', loop.max_steps)}; raise "
            "the number of epochs to take all of them"
        )
    note("")


def model_lines(name: str, num_parameters: int, num_adapted: int, run: Sizing, is_exact: bool = True) -> Iterator[str]:
    """Yield the lines of the run's printed header on the model: size, precision, devices, LoRA and memory savings.

    `num_adapted` is the number of LoRA parameters, which `num_parameters` excludes.
    """
    place = counted(run.num_ranks, "GPU") if run.on_gpu else "the CPU"
    place += f" ({run.num_ranks} processes)" if run.num_ranks > 1 and not run.on_gpu else ""
    dtype = "bf16" if run.in_bf16 else "fp16" if "16" in str(run.precision) else "float32"
    yield f"model      {name}, {'' if is_exact else 'about '}{_size(num_parameters)} parameters, {dtype} on {place}"
    if run.in_bf16 and run.rounding == "stochastic":
        yield "rounding   stochastic, so that bf16 keeps small updates"
    elif run.in_bf16:
        yield f"rounding   to nearest, so bf16 loses small updates; {assigned(ROUNDING, 'stochastic')} keeps them"
    if run.has_lora:
        targets = ", ".join("all linear layers" if each == "all" else each for each in run.lora_targets or ())
        yield f"LoRA       rank {run.lora_rank} on {targets}; {_size(num_adapted)} trainable parameters"
    if plan := plan_in_words(run):
        yield f"memory     {plan}"


def label_lines(config: RunConfig, may_reason: bool) -> Iterator[str]:
    """Yield the lines of the run's printed header on the class labels and on what SFT learns from them.

    This also warns of likely label mistakes, such as SFT learning the labels' numbers although they have names.
    """
    section, model = config.values.model.data, config.settings.model
    labels, path, form = saved_labels(section), paths_of(section, "train")[0], RecordForm.of(section)
    has_responses = model.data.data_impl == "rollouts"
    has_sft = has_responses or model.rs.sft_steps > 0
    warn_of_labels(labels, config.scoring.sources.values(), path, form, has_sft=has_sft)
    if not labels:
        return
    yield labels_line(labels, form)
    if not has_sft or not (labels.values or model.data.sft_on_labels):
        return
    if has_responses:
        target = RolloutFile(path, form)[0]["rollouts"][0]["response"]
    else:
        target = PromptFile(path, form).answer(0)["content"]
    if target in labels.values and not model.data.sft_on_labels:
        log.warning(
            f"SFT trains on the labels' numbers, such as {target}, and not on their names, such as "
            f"{labels.label_for(target)!r}; {SFT_ON_LABELS}=true trains on the names"
        )
    elif target in labels.names:
        what = "their names" if labels.has_words else "these values"
        ends_reasoning = "; that teaches a reasoning model to answer without reasoning" * may_reason
        yield f"{INDENT}SFT trains on {what}{ends_reasoning}"


def most_responses(config: RunConfig, num_steps: int) -> int:
    """Return the most responses that `num_steps` steps and their validations can score, including retries."""
    rs, interval = config.settings.model.rs, config.settings.trainer.rs.val_check_interval
    per_prompt = 0 if config.settings.model.data.data_impl == "rollouts" else rs.num_rollouts_per_prompt
    per_step = rs.num_rollout_samples * (rs.max_rollouts_per_prompt or per_prompt) * (1 + rs.retry.rounds)
    num_validations = 2 + num_steps // interval if interval > 0 else 0
    num_greedy = 2 if num_validations and config.settings.trainer.rs.val_greedy else 0
    return num_steps * per_step + (num_validations * rs.num_val_rollouts_per_prompt + num_greedy) * rs.num_val_samples


def method_lines(settings: RunSettings, selector: str | None = None, rate_reason: str = "") -> Iterator[str]:
    """Yield the lines of the run's printed header on what each step samples and trains on, and on the optimizer.

    `selector` describes a custom selection of responses, which replaces the selection in the settings.
    `rate_reason` says how the learning rate was chosen.
    """
    rs, has_responses = settings.model.rs, settings.model.data.data_impl == "rollouts"
    sizes = rs.num_rollout_samples, rs.top_n_rollouts, settings.model.global_batch_size
    if rs.sft_steps:
        steps, each = counted(rs.sft_steps, "step"), count_updates(*sizes, rs.sft_batch_size)
        steps += f" ({rs.sft_steps * each:,} optimizer updates)" if each > 1 else ""
        yield f"warm-up    {steps} of SFT on the reference answers, before step 1; --sft-epochs changes that"
    if tools := [*filter(None, [rs.environment.target]), *map(shown_tool, rs.environment.tools or ())]:
        yield f"tools      {', '.join(tools)}; up to {counted(rs.environment.max_turns, 'turn')}"
    number = counted(rs.max_rollouts_per_prompt or rs.num_rollouts_per_prompt, "response")
    responses = f"x {'up to ' if rs.max_rollouts_per_prompt else ''}{number} of up to "
    responses += counted(rs.length_params.max_length, "token") + (" per turn" if tools else "")
    updates = count_updates(*sizes)
    yield (
        f"each step  {counted(rs.num_rollout_samples, 'prompt')} "
        f"{'with the responses from the data (SFT)' if has_responses else responses}"
        + (f"; {updates} optimizer updates" if updates > 1 else "")
    )
    if rs.retry.rounds and not has_responses:
        most = (rs.max_rollouts_per_prompt or rs.num_rollouts_per_prompt) * (1 + rs.retry.rounds)
        yield f"retries    up to {most} responses to an unsolved prompt, if its responses are short"
    yield f"trains on  {selector or _selection_in_words(settings, has_responses)}"
    optim, of_warm_up = settings.model.optim, ""
    if rs.sft_steps:
        of_warm_up = ", also in the warm-up" if rs.sft_lr in (None, optim.lr) else f", but {rs.sft_lr:g} in the warm-up"
    yield f"optimizer  {optim.name}, learning rate {optim.lr:g}{of_warm_up}"
    if rate_reason:
        yield _Detail(f"{INDENT}{optim.lr:g} is {rate_reason}")


def _selection_in_words(settings: RunSettings, has_responses: bool) -> str:
    rs = settings.model.rs
    num_kept, most, selection = rs.top_n_rollouts, rs.num_rollouts_per_prompt, rs.selection
    which = "first" if rs.max_rollouts_per_prompt else "best"
    kept = f"the {which} {'response' if num_kept == 1 else f'{num_kept} responses'} to each prompt"
    if num_kept >= (rs.max_rollouts_per_prompt or most):
        kept = "every response"
    if rs.accept.at_least is not None:
        kept += f" with a reward of {rs.accept.at_least:g} or more"
        kept += f" for {rs.accept.reward}" if isinstance(rs.accept.reward, str) else ""
    if selection.kl_penalty:
        kept += f", ranked by reward - {selection.kl_penalty:g} x KL"
    if selection.at_random:
        kept = "randomly chosen responses, as a control experiment"
    elif selection.method != "raft":
        kept = f"up to {num_kept} correct and wrong responses per prompt, weighted by {selection.method}"
    if has_responses and most > num_kept:
        kept += f"; prompts have up to {most} responses, and --keep {most} trains on all of them"
    kept += ", even if truncated" if selection.train_on_truncated else ""
    may_skip = selection.skip_unsolved and rs.accept.at_least is None and not has_responses
    return kept + ("; unsolved prompts may be skipped" if may_skip else "")


def _prompt_lines(trainer: RSTrainer, is_in_order: bool | None) -> Iterator[str]:
    """Yield the lines of the run's printed header on how many training and validation prompts exist and are used."""
    there, held_out = (of.batch_sampler.total_samples for of in (trainer.train_dataloader, trainer.val_dataloader))
    per_step = trainer.num_prompts_per_step
    consumed_at_end = trainer.consumed_samples + max(0, trainer.max_steps - trainer.step) * per_step
    parts = [rows_in_words(consumed_at_end, there, "training")]
    if trainer.cfg.val_check_interval != 0:
        parts.append(rows_in_words(count_validated(trainer.val_dataloader), held_out, "validation"))
    yield f"prompts    {', '.join(parts)}"
    drops_last = not pads_last_step(trainer.train_dataloader.batch_sampler)
    if drops_last and consumed_at_end > there - per_step and (left_out := there % per_step):
        which = f"the last {left_out}" if is_in_order else f"{left_out} of them at random"
        yield f"{INDENT}a step needs {per_step} prompts, so each epoch leaves out {which}"
    if trainer.cfg.val_check_interval != 0 and trainer.loop_settings.val_greedy:
        yield _Detail(f"{INDENT}greedy scores take two more responses per validation prompt (trainer.rs.val_greedy)")


def rows_in_words(num_used: int, whole: int, purpose: str) -> str:
    """Return a dataset's size and how much of it is used, such as "900 for training (this run uses 320)"."""
    return f"{whole:,} for {purpose}" + (f" (this run uses {num_used:,})" if num_used < whole else "")


def _count(parameters: Iterable[torch.Tensor]) -> int:
    """Return the number of elements in these parameters, summed over the model-parallel ranks of a replica."""
    own = sum(each.numel() for each in parameters)
    return int(over_ranks("SUM", own, parallel_state.get_model_parallel_group()))


def _size(count: int) -> str:
    """Return a parameter count in short form, such as 135M or 1.7B."""
    unit, letter = (1e9, "B") if count >= 1e9 else (1e6, "M") if count >= 1e6 else (1e3, "K")
    return f"{count / unit:.{0 if count >= 10 * unit else 1}f}{letter}"

"""What a run says of itself on the terminal: a few lines before its first step, and its result at the end."""

import contextlib
import os
import shlex
import shutil
import sys
import textwrap
from collections.abc import Iterable
from pathlib import Path

import torch
from megatron.core import parallel_state

from nemo_aligner.algorithms.progress import count_validated
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.checkpoint.to_archive import step_of_archive
from nemo_aligner.configuration.config import RunConfig
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.data.nlp.data_files import data_in_words
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.device import current_device
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import ConfigError
from nemo_aligner.flag_names import assigned
from nemo_aligner.log import log, note
from nemo_aligner.memory.plan import plan_in_words
from nemo_aligner.memory.sizing import Sizing
from nemo_aligner.models.settings import has_adapters
from nemo_aligner.monitoring.example_watch import first_example
from nemo_aligner.overrides import is_overridden
from nemo_aligner.report.best_step import best_checkpoint, best_in_words, reasons_to_continue
from nemo_aligner.report.evaluation import first_examples
from nemo_aligner.report.run_files import PAGE, read_rollouts
from nemo_aligner.report.scores import changes_in_words
from nemo_aligner.settings import value_at
from nemo_aligner.storage.run_folder import saved_settings


def tell_beginning(
    config: RunConfig,
    reward: Iterable[str],
    model,
    trainer: RSTrainer,
    log_dir: Path,
) -> None:
    """Print the banner, with these lines on the `reward`. Collective over all ranks."""
    settings, sizing = config.settings, Sizing.of(config.values)
    rs, max_rollouts = settings.model.rs, trainer.max_rollouts_per_prompt
    size = _millions(model.parameters())
    name = Path(settings.pretrained_checkpoint.restore_from_path).stem
    each_step = f"{rs.num_rollout_samples} prompts"
    if trainer.has_responses:
        each_step += " with their responses"
    else:
        number = rs.num_rollouts_per_prompt if max_rollouts is None else f"up to {max_rollouts}"
        each_step += f" x {number} responses of up to {rs.length_params.max_length} tokens"
    if (updates := rs.num_rollout_samples * rs.top_n_rollouts // settings.model.global_batch_size) > 1:
        each_step += f", {updates} updates"
    which = "best" if max_rollouts is None else "first"
    kept = f"the {which} {'response' if rs.top_n_rollouts == 1 else f'{rs.top_n_rollouts} responses'} to each prompt"
    if rs.accept.at_least is not None:
        kept += f" with a reward of {rs.accept.at_least:g} or more"
        kept += f" for {rs.accept.reward}" if isinstance(rs.accept.reward, str) else ""
    if rs.selection.kl_penalty:
        kept += f", ranked by reward - {rs.selection.kl_penalty:g} x KL"
    if rs.selection.at_random:
        kept = "randomly chosen responses, as a control experiment"
    elif rs.selection.method != "raft":
        kept = f"up to {rs.top_n_rollouts} correct and wrong responses per prompt, weighted by {rs.selection.method}"
    if trainer.has_responses and (most := rs.num_rollouts_per_prompt) > rs.top_n_rollouts:
        kept += f"; prompts have up to {most} responses, and --keep {most} trains on all of them"
    if is_overridden(trainer.select):
        kept = f"what {type(trainer).__name__}.select keeps"
    elif rs.selection.train_on_truncated:
        kept += ", even if truncated"
    machine = f"{current_device().type}, precision {settings.trainer.precision}"
    if (num_ranks := torch.distributed.get_world_size()) > 1:
        machine += f", {num_ranks} processes"
    note(f"model      {name}, {size:,.{0 if size >= 10 else 1}f} million parameters; {machine}")
    if has_adapters(settings.model):
        trainable = _millions(x for x in model.parameters() if x.requires_grad)
        targets = ", ".join(sizing.lora_targets or ())
        note(f"LoRA       rank {sizing.lora_rank}, targets {targets}; {trainable:,.1f} million trainable parameters")
    if plan := plan_in_words(sizing):
        note(f"memory     {plan}")
    note(f"prompts    {_prompts_in_words(trainer)}")
    if (left_out := _num_left_out(trainer)) > 0:
        which = "the last" if settings.model.data.in_order else "a random"
        note(f"           each epoch skips {which} {left_out} of them, which do not fill a step")
    for line in (*(f"read as    {understood}" for understood in data_in_words(config.values.model.data)), *reward):
        note(textwrap.fill(line, width=80, subsequent_indent=" " * 11, break_on_hyphens=False))
    if trainer.num_sft_steps:
        note(f"SFT        the first {trainer.num_sft_steps} steps train on the reference answers")
    if tools := [*filter(None, [rs.environment.target]), *(rs.environment.tools or ())]:
        note(f"tools      {', '.join(tools)}; up to {rs.environment.max_turns} turns; the token limit is per turn")
    note(f"each step  {each_step}")
    note(textwrap.fill(f"trains on  {kept}", width=80, subsequent_indent=" " * 11))
    note(f"optimizer  {settings.model.optim.name}, learning rate {settings.model.optim.lr:g}")
    note(f"folder     {log_dir} (full log, rollouts, checkpoints)")
    given = trainer.given_responses if trainer.is_supervised else None
    with contextlib.suppress(OSError, ConfigError):  # the step that reads this prompt ends the run on all ranks
        dataset = trainer.train_dataloader.dataset
        trainer.monitor.example.show(first_example(dataset, model.tokenizer, given, trainer.acceptance))
    if model.trainer.ckpt_path is not None:
        note(f"continues  {model.trainer.ckpt_path}")
    loop, num_steps = settings.trainer.rs, trainer.max_steps - trainer.num_sft_steps
    if num_steps < loop.max_steps:
        log.warning(
            f"{assigned('trainer.rs.max_epochs', loop.max_epochs)} ends the run after {max(0, num_steps)} steps, "
            f"before {assigned('trainer.rs.max_steps', loop.max_steps)}; raise the number of epochs to take all of them"
        )


def _millions(parameters: Iterable[torch.Tensor]) -> float:
    """Summed over the shards of a replica."""
    own = sum(parameter.numel() for parameter in parameters)
    return over_ranks("SUM", own, parallel_state.get_model_parallel_group()) / 1e6


def _prompts_in_words(trainer: RSTrainer) -> str:
    """How many are used, of those that there are."""
    there, held_out = (of.batch_sampler.total_samples for of in (trainer.train_dataloader, trainer.val_dataloader))
    words = f"{_part(_consumed_at_end(trainer), there)} for training"
    if trainer.cfg.val_check_interval == 0:
        return words
    return f"{words}, {_part(count_validated(trainer.val_dataloader), held_out)} for validation"


def _num_left_out(trainer: RSTrainer) -> int:
    """Training prompts that an epoch drops, if the run reaches the end of one."""
    total, per_step = trainer.train_dataloader.batch_sampler.total_samples, trainer.num_prompts_per_step
    return total % per_step if _consumed_at_end(trainer) > total - per_step else 0


def _consumed_at_end(trainer: RSTrainer) -> int:
    return trainer.consumed_samples + max(0, trainer.max_steps - trainer.step) * trainer.num_prompts_per_step


def _part(number: int, whole: int) -> str:
    return f"{number} of {whole}" if number < whole else str(whole)


def tell_end(settings: RunSettings, log_dir: Path, trainer: RSTrainer, output: Path | None = None) -> None:
    """Print the results and what to do next. `output` is where the caller exports the model, if it does."""
    heldout = read_rollouts(log_dir, "val")
    compared = best_in_words(log_dir, heldout)
    for line in [*first_examples(heldout), *changes_in_words(heldout), *compared]:
        note(line)
    if trainer.has_updated is False:
        cause = trainer.monitor.selection.cause or "an override left no token in the loss"
        note(f"caution    these steps did not change the model: {cause}")
    elif trainer.monitor.text.suspects_hacking:
        note("caution    the responses degenerated while the reward rose; read some before you use this model")
    elif trainer.monitor.held_out.reason_to_stop() is None:
        if trainer.is_limited_by_time:
            note(f"budget     {settings.trainer.rs.max_minutes:g} minutes are used up; the same command trains further")
        num_prompts = trainer.train_dataloader.batch_sampler.total_samples if trainer.epoch == 0 else 0
        if reasons := reasons_to_continue(heldout, trainer.consumed_samples, num_prompts, trainer.num_sft_steps):
            note(f"continue   {'; '.join(reasons)}")
            note(f"           {_how_to_continue(settings, trainer, log_dir, output)}")
    if (log_dir / PAGE).exists():
        note(f"report     {log_dir / PAGE}")
    own = log_dir / "checkpoints" / f"{settings.exp_manager.name}.nemo"
    archive = own if own.exists() else next((log_dir / "checkpoints").glob("*.nemo"), None)
    if archive is None:
        return
    remarks = ["LoRA adapters only"] if has_adapters(settings.model) else []
    if len(compared) > 1:  # the best is not the last
        remarks.append("the last" if step_of_archive(archive) is None else "the best")
    note(f"model      {archive}" + (f" ({'; '.join(remarks)})" if remarks else ""))
    if output is None:
        is_best = best_checkpoint(log_dir) is not None and len(compared) <= 1
        note(f"next       {_how_to_export(settings, trainer, log_dir, log_dir if is_best else archive)}")
    if settings.model.data.system_prompt:
        note("           The model was trained with a system prompt; use the same one for inference")
    if kwargs := RecordForm.of(trainer.model.cfg.data).chat_template_kwargs:
        note(f"           For inference, give the chat template the same variables: {kwargs}")


def _how_to_export(settings: RunSettings, trainer: RSTrainer, log_dir: Path, model: Path) -> str:
    """`model` is the run's archive, or its folder, which stands for the best checkpoint."""
    arguments: list[object] = [model]
    if model != log_dir and has_adapters(settings.model):
        arguments = [settings.pretrained_checkpoint.restore_from_path, "--lora", model]
    arguments.append(log_dir / "hugging_face")
    if value_at(trainer.model.cfg, "hf_original.num_left_out"):  # such as a vision encoder
        arguments += ["--original", value_at(trainer.model.cfg, "hf_base_model.name") or "MODEL"]
    return shlex.join([_command(), "convert", *map(str, arguments)])


def _how_to_continue(settings: RunSettings, trainer: RSTrainer, log_dir: Path, output: Path | None) -> str:
    """For as long again. A run of `megatron-rs train` has its settings in a file."""
    file, num_steps = saved_settings(log_dir), 2 * (trainer.step - trainer.num_sft_steps)
    if not (settings.exp_manager.resume_if_exists and getattr(trainer.ckpt_callback, "save_last", False)):
        return "a longer run would start over: resuming needs exp_manager's resume_if_exists and save_last"
    if file is None:
        limits = "" if trainer.is_limited_by_time else f", trainer.rs.max_steps={num_steps} and enough max_epochs"
        return f"run the training script with exp_manager.explicit_log_dir={log_dir}{limits}"
    limit = [] if trainer.is_limited_by_time else ["--max-steps", str(num_steps)]
    export = [] if output is None else ["--output", str(output)]
    return shlex.join([_command(), "train", "--config", str(file), *limit, *export])


def _command() -> str:
    """As it can be typed here."""
    name = "megatron-rs"
    return name if shutil.which(name) else os.path.relpath(Path(sys.executable).with_name(name))

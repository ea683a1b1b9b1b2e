"""Trains with settings that suit the machine, the model and the prompts, unless they are given."""

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.run_settings import PRETRAINED
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.checkpoint.saving import is_current
from nemo_aligner.commands.config_file import as_yaml, earlier_settings
from nemo_aligner.commands.output import hand_over, trained_model
from nemo_aligner.commands.train_request import TrainRequest
from nemo_aligner.commands.train_settings import (
    choices,
    fit_learning_rate,
    for_epochs,
    for_hardware,
    for_spare_memory,
    is_given,
    refitted_batches,
    take,
)
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.distributed.termination import exiting_at_once
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.report.run_files import PAGE
from nemo_aligner.run.command_line import exit_on_config_error, settings_file
from nemo_aligner.run.continuing import continue_settings
from nemo_aligner.run.launcher import is_first_process
from nemo_aligner.run.memory_plan import SCHEME, TARGETS, training_problem
from nemo_aligner.run.pretrained import archive_for_run, is_same_model
from nemo_aligner.run.pretrained_config import stored_config
from nemo_aligner.run.quiet_terminal import show_only_notes
from nemo_aligner.run.training import run
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.settings import leaves
from nemo_aligner.terminal import console

_KIND_OF_RUN = (
    "model.data.data_impl", "model.data.data_prefix", "model.rs.reward.target", "model.rs.rewards",
)  # fmt: skip
# Chosen from flags that have no key of their own, so a saved file needs them.
_FROM_FLAGS = ("model.data.data_prefix", "model.data.validation_impl", "model.rs.sft_steps")
_LIMITS = ("timeout_s", "first_timeout_s", "total_timeout_s", "num_workers")


@exit_on_config_error()
def train(request: TrainRequest, user_code: UserCode, output: Path | None = None) -> None:
    """Complete the settings, write them to `<folder>.yaml`, and train.

    Args:
        output: where the trained model is written, too: a `.nemo` archive or a Hugging Face folder.
    """
    show_only_notes()
    folder, is_first = request.folder, is_first_process()
    archive = archive_for_run(request.model, folder)
    cfg, state, automatic = complete_settings(request, load_checkpoint_model_config(str(archive)))
    if is_first:
        check_responses(request, cfg, archive)
        if (earlier := earlier_settings(folder)) is not None:
            _check_earlier_run(folder, earlier, cfg)
        file = settings_file(folder)
        file.write_text(as_yaml(cfg, automatic), encoding="utf-8")
        console.print(f"settings   {file} (reuse it with --config)", soft_wrap=True)
    cfg.pretrained_checkpoint.restore_from_path = str(archive)
    if _has_ended(cfg, state, folder):
        if is_first and output is not None:
            hand_over(folder, output, cfg)
        return
    torch.multiprocessing.set_start_method("spawn", force=True)
    with exiting_at_once():
        is_complete = run(cfg, user_code)
        if is_first and output is not None:
            if not is_complete:
                raise ConfigError(f"the run has ended early: {output} is not written; the same command continues it")
            hand_over(folder, output, cfg)


def complete_settings(request: TrainRequest, stored: DictConfig) -> tuple[DictConfig, Mapping, list[str]]:
    """The request's settings, then those of the run that it resumes, then those that suit the machine and the data.

    Changes neither the request nor any file.

    Args:
        stored: the config of the model to start from.

    Returns:
        The configuration, the state of the checkpoint to resume from (empty for a new run), and the keys whose values
        were chosen automatically.
    """
    cfg, given, data, folder = copy.deepcopy(request.cfg), request.given, request.data, request.folder
    cfg.pretrained_checkpoint.restore_from_path = request.model
    cfg.exp_manager.explicit_log_dir, cfg.exp_manager.name = str(folder), folder.name
    earlier = earlier_settings(folder)
    is_split = data.validation or cfg.model.data.held_out is not None or cfg.model.data.splits_string is not None
    if earlier is not None and not is_split:
        for key in ("held_out", "splits_string"):  # the validation set stays the same
            cfg.model.data[key] = earlier.model.data.get(key)
    kept = [] if earlier is None else _keep_adapters(cfg, earlier, given)
    chosen = take(choices(stored, data, cfg, [*given, *kept]), cfg, [*given, *kept])
    if cfg.exp_manager.create_wandb_logger:
        chosen |= take([("exp_manager.wandb_logger_kwargs.name", folder.name)], cfg, given)
    if continue_settings(cfg, [*given, *_KIND_OF_RUN]):
        chosen |= take(refitted_batches(cfg), cfg, given)
    if earlier is None or not earlier.model.rs.offload_adam_states:  # a run that offloaded keeps doing so
        chosen |= take(for_spare_memory(stored, cfg), cfg, given)
    checkpoint = newest_complete_checkpoint(folder / "checkpoints", settles=False)
    state = {} if checkpoint is None else read_run_state(checkpoint)
    if not is_given("model.optim.lr", given):
        fit_learning_rate(cfg, state.get("settings"))
        chosen |= {} if state else {"model.optim.lr": cfg.model.optim.lr}
    if data.sft_epochs and cfg.model.rs.sft_steps == 0:
        raise ConfigError(f"{folder} holds a run that started without --sft-epochs; give another --run")
    chosen |= take(for_epochs(cfg, state), cfg, given)
    automatic = [key for key, value in chosen.items() if key not in _FROM_FLAGS and OmegaConf.select(cfg, key) == value]
    return cfg, state, automatic


def _keep_adapters(cfg: DictConfig, earlier: DictConfig, given: Sequence[str]) -> list[str]:
    """The memory plan of a resumed run is for the adapters that it has. Returns the keys that it must not change."""
    if OmegaConf.select(earlier, SCHEME) != "lora":
        return []
    keys = (SCHEME, TARGETS, "model.peft.lora_tuning.adapter_dim")
    take(((key, OmegaConf.select(earlier, key)) for key in keys), cfg, given)
    return [TARGETS]


def check_fits(request: TrainRequest, model: Path) -> None:
    """Raise ConfigError if no plan fits the machine. `model` need not have its weights yet."""
    cfg, stored = copy.deepcopy(request.cfg), stored_config(model)
    take(for_hardware(stored, cfg, request.given), cfg, request.given)
    if (problem := training_problem(stored, cfg)) is not None:
        raise ConfigError(problem)


def check_responses(request: TrainRequest, cfg: DictConfig, model: Path) -> None:
    """With --rollouts, raise ConfigError for a transcript that the model's chat template cannot reproduce."""
    for path in request.data.trained if cfg.model.data.data_impl == "rollouts" else ():
        file = RolloutFile(path, RecordForm.of(cfg.model.data))
        records = (file[row] for row in range(len(file)))
        transcripts = [each for each in records if any("place" in given for given in each["rollouts"])]
        if transcripts:
            GivenRollouts(load_tokenizer(model), cfg.model.data.seq_length).check(transcripts)


def _check_earlier_run(folder: Path, earlier: DictConfig, cfg: DictConfig) -> None:
    """A run continues what is in its folder, so that has to be a run of the same kind."""
    models = (each.pretrained_checkpoint.restore_from_path for each in (earlier, cfg))
    changed = [] if is_same_model(*models, folder) else [PRETRAINED]
    changed += [key for key in _KIND_OF_RUN if _without_limits(earlier, key) != _without_limits(cfg, key)]
    if changed:
        raise ConfigError(
            f"{folder} holds a run with another {changed[0]}, {OmegaConf.select(earlier, changed[0])}, which this one "
            "would continue; give another --run"
        )


def _without_limits(cfg: DictConfig, key: str) -> object:
    """The value at `key`, without the rewards' timeouts and numbers of workers, which a resumed run may change."""
    value = OmegaConf.select(cfg, key)
    if key != "model.rs.rewards" or not isinstance(value, DictConfig):
        return value
    return {name: x for name, x in leaves(OmegaConf.to_container(value)) if name.split(".")[-1] not in _LIMITS}


def _has_ended(cfg: DictConfig, state: Mapping, folder: Path) -> bool:
    """Whether all steps are done and the trained model is there, which is then said, before anything is loaded.

    Args:
        state: of the last checkpoint, empty if there is none.
    """
    archive, loop = trained_model(folder), cfg.trainer.rs
    if not state or not is_current(archive, cfg.exp_manager.checkpoint_callback_params.save_best_model):
        return False
    if 0 < loop.max_steps <= (num_steps := state["step"] - cfg.model.rs.sft_steps):
        more = f"--max-steps {2 * num_steps}"  # from which the number of epochs follows
    elif state["epoch"] >= loop.max_epochs:
        more = f"--epochs {2 * state['epoch']}"
    else:
        return False
    console.print(f"finished   all {state['step']} steps; the report is {folder / PAGE}", soft_wrap=True)
    console.print(f"model      {archive}", soft_wrap=True)
    console.print(f"next       {more} continues training; another --run starts over", soft_wrap=True)
    return True

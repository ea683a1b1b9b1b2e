"""Trains with settings that suit the machine, the model and the prompts, unless they are given."""

import contextlib
import copy
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.settings import LoopSettings
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.checkpoint.saving import is_current
from nemo_aligner.commands.config_file import as_yaml
from nemo_aligner.commands.stored_run import KIND_OF_RUN, StoredRun, check_same_model, inputs_of
from nemo_aligner.commands.train_request import TrainRequest
from nemo_aligner.commands.train_settings import (
    choices,
    fit_learning_rate,
    for_epochs,
    for_hardware,
    is_given,
    refitted_batches,
    take,
)
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.continuing import continue_settings
from nemo_aligner.configuration.run_settings import ADD_REWARD, LEGACY_READING
from nemo_aligner.convert import nemo_to_hf
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.distributed.termination import exiting_at_once
from nemo_aligner.errors import CommandFailed, ConfigError
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.launch.launcher import is_first_process
from nemo_aligner.launch.quiet_terminal import show_only_notes
from nemo_aligner.loading.pretrained import archive_for_run
from nemo_aligner.loading.pretrained_config import stored_config
from nemo_aligner.log import log
from nemo_aligner.memory.plan import SCHEME, TARGETS, plan_spare_memory, training_problem
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.rewards.reasoning_view import UNDECIDED
from nemo_aligner.rewards.sources import function_sections
from nemo_aligner.run.training import Supervisor, run
from nemo_aligner.run.user_code import UserCode
from nemo_aligner.storage.claim import failing, report_displaced
from nemo_aligner.storage.run_folder import RunFolder, earlier_settings
from nemo_aligner.terminal import console

PAUSED = 75  # the exit code of a run that has steps left: EX_TEMPFAIL of sysexits.h
# Chosen from flags that have no key of their own, so a saved file needs them.
_FROM_FLAGS = ("model.data.data_prefix", "model.data.validation_impl", "model.rs.sft_steps")
_FROM_UPDATES = ("model.rs.num_rollout_samples", "model.global_batch_size")
_LENGTH = ("trainer.rs.max_steps", "trainer.rs.max_epochs", "trainer.rs.max_minutes")


@exit_on_config_error()
def train(request: TrainRequest, user_code: UserCode, folder: RunFolder) -> None:
    """Complete the settings, compare them with the run in the claimed `folder`, train what is left, and export.

    Exits with `PAUSED` if steps remain, unless the run has legacy exit codes.
    """
    show_only_notes()
    if is_first_process():
        check_same_model(request.model, folder.folder)  # before another one is converted
    archive = archive_for_run(request.model, folder.folder)
    cfg, state, automatic = complete_settings(request, load_checkpoint_model_config(str(archive)))
    for_run = OmegaConf.merge(cfg, {"pretrained_checkpoint": {"restore_from_path": str(archive)}})
    stored = StoredRun(folder.folder, state, for_run)
    is_legacy = LoopSettings.view(cfg.trainer.rs).legacy_exit_codes
    is_legacy = folder.began_before_0_6 if is_legacy is None else is_legacy
    start = _Start(
        folder, stored, cfg, automatic, is_legacy, inputs_of(request, for_run, user_code) if is_first_process() else {}
    )
    if is_first_process():
        check_responses(request, cfg, archive)
        stored.check(request.given, writes_output=lambda: not folder.is_exported(), only_warns=is_legacy)
        for name in folder.changed_inputs(start.inputs):
            log.warning(f"warning: {name} has changed; the first {stored.step} steps were trained with its old content")
    if not stored.has_work_left and is_current(folder.archive, _wants_best(cfg)):
        folder.accept()
        folder.weights_saved(stored.step)
        stored.tell_finished(folder.archive)
        _export(folder, for_run)
        return
    torch.multiprocessing.set_start_method("spawn", force=True)
    with exiting_at_once(), exit_on_config_error():
        if run(for_run, user_code, start):
            _export(folder, for_run)
        elif is_first_process():
            unwritten = "" if folder.output is None else f"; {folder.output} is written when the run has finished"
            console.print(f"paused     steps remain{unwritten}", soft_wrap=True)
            if not is_legacy or folder.output is not None:
                sys.exit(ConfigError.exit_code if is_legacy else PAUSED)


@dataclass
class _Start(Supervisor):
    """Keeps the folder's settings true to its weights. `cfg` names the model as the user did."""

    folder: RunFolder
    stored: StoredRun
    cfg: DictConfig
    automatic: list[str]
    legacy_exit_codes: bool
    inputs: dict[str, object]

    @property
    def output(self) -> Path | None:
        return self.folder.output

    def lock(self, log_dir: Path) -> None:
        """The folder is claimed already."""

    @contextlib.contextmanager
    def started(self, rules: dict[str, object]) -> Iterator[None]:
        cfg, earlier = copy.deepcopy(self.cfg), earlier_settings(self.folder.folder)
        automatic = [*self.automatic, *(key for key in rules if OmegaConf.select(cfg, key) in UNDECIDED)]
        take(rules.items(), cfg)
        if earlier is not None and not self.stored.has_work_left:  # only the archive is written again
            take(((key, OmegaConf.select(earlier, key)) for key in _LENGTH), cfg)
        with failing("repeat the command", self.legacy_exit_codes):
            self.folder.begin(as_yaml(cfg, set(automatic)), self.inputs, self.stored.step)
            console.print(f"settings   {self.folder.settings_file} (reuse it with --config)", soft_wrap=True)
            yield

    def saved(self, step: int | None) -> None:
        try:
            self.folder.weights_saved(step)
        except OSError as error:  # the next checkpoint or start tries again
            log.warning(f"{self.folder.settings_file} could not be updated ({error.strerror})")

    def finished(self) -> None:
        self.saved(None)


def _wants_best(cfg: DictConfig) -> bool:
    return cfg.exp_manager.checkpoint_callback_params.save_best_model


def _export(folder: RunFolder, cfg: DictConfig) -> None:
    """Write `--output`, on global rank 0. Raises ConfigError, with its own exit code, if that fails or is taken."""
    if not is_first_process():
        return
    safe = f"the trained model is in {folder.archive}"
    try:
        with failing("the same command or `megatron-rs convert` exports it"):
            place = folder.export(partial(_write_folder, folder.archive, cfg, folder.all_stop_strings))
    except CommandFailed as error:
        raise CommandFailed(f"{folder.output} is not written, but {safe}: {error}") from None
    if place is not None:
        console.print(f"written    {place}", soft_wrap=True)
    report_displaced(folder.outputs)


def _write_folder(trained: Path, cfg: DictConfig, all_stop_strings: bool, folder: Path) -> None:
    has_adapters = cfg.model.peft.peft_scheme not in (None, "none")
    whole, lora = (cfg.pretrained_checkpoint.restore_from_path, str(trained)) if has_adapters else (trained, None)
    precision = "bf16" if "bf16" in str(cfg.trainer.precision) else "32"
    nemo_to_hf.export(str(whole), str(folder), precision, lora, all_stop_strings=all_stop_strings)
    nemo_to_hf.mention_omitted(load_checkpoint_model_config(str(whole)))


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
    undecided = [key for key in _rule_keys(cfg) if OmegaConf.select(cfg, key) in UNDECIDED]
    if continue_settings(cfg, [*given, *KIND_OF_RUN]):
        chosen |= take(refitted_batches(cfg, data.updates), cfg, given)
    chosen |= take(plan_spare_memory(stored, cfg, earlier).items(), cfg, given)
    checkpoint = newest_complete_checkpoint(folder / "checkpoints", settles=False)
    state = {} if checkpoint is None else read_run_state(checkpoint)
    if not is_given("model.optim.lr", given):
        fit_learning_rate(cfg, state.get("settings"))
        chosen |= {} if state else {"model.optim.lr": cfg.model.optim.lr}
    if data.sft_epochs and cfg.model.rs.sft_steps == 0:
        raise ConfigError(f"{folder} holds a run that started without --sft-epochs; give another --run")
    chosen |= take(for_epochs(cfg, state), cfg, given)
    from_flags = (*_FROM_FLAGS, *(_FROM_UPDATES if data.updates else ()))
    automatic = [key for key, value in chosen.items() if key not in from_flags and OmegaConf.select(cfg, key) == value]
    return cfg, state, [*automatic, *(key for key in undecided if OmegaConf.select(cfg, key) not in UNDECIDED)]


def _rule_keys(cfg: DictConfig) -> list[str]:
    return [ADD_REWARD, LEGACY_READING, *(f"{key}.sees" for key in function_sections(cfg.model.rs))]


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
    cfg.pretrained_checkpoint.restore_from_path = str(model)
    take(for_hardware(stored, cfg, request.given, request.data), cfg, request.given)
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

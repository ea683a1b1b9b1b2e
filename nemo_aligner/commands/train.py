"""`megatron-rs train`, once its first checks have passed: resolves the settings, trains and exports."""

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from nemo_aligner.checkpoint.archive_step import step_of_archive
from nemo_aligner.checkpoint.final_archive import is_ahead_of_checkpoints, is_current, steps_in_archive
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint
from nemo_aligner.commands.interruptions import ending_command
from nemo_aligner.commands.resolver.learning_rate import rate_in_words
from nemo_aligner.commands.resolver.model_class import model_class_of
from nemo_aligner.commands.resolver.resolve import Resolution, resolve
from nemo_aligner.commands.resolver.stored_run import Comparison, StoredRun
from nemo_aligner.commands.resolver.train_request import TrainRequest
from nemo_aligner.commands.subclasses import Subclasses
from nemo_aligner.common.command_advice import advised_command
from nemo_aligner.common.log import log
from nemo_aligner.common.precision import PRECISION, is_bf16
from nemo_aligner.common.settings import value_at
from nemo_aligner.common.terminal import show, waiting
from nemo_aligner.common.words import step_name
from nemo_aligner.configuration.command_line import exit_on_config_error
from nemo_aligner.configuration.draft import Draft
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.convert.carried import stop_strings_of
from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.convert.export.model_card import mention_card
from nemo_aligner.convert.export.modelfile import mention_modelfile
from nemo_aligner.convert.export.options import PromptParts, is_folder_output
from nemo_aligner.convert.export.precision import has_same_weights, mention_precision
from nemo_aligner.convert.export.prompt import check_prompt, fitted_to, mention_usage, prompt_to_add, warn_of_removal
from nemo_aligner.convert.export.shared_archive import write_archive
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.errors import PAUSED, CommandFailed, ConfigError
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.models.settings import has_adapters
from nemo_aligner.monitoring.report.result import prefers_best, verdict_of
from nemo_aligner.run.loading.model_cache import remember_export
from nemo_aligner.run.loading.model_scale import rms_of_model
from nemo_aligner.run.loading.pretrained import archive_for_run
from nemo_aligner.run.loading.trained import is_base_of
from nemo_aligner.run.storage.claim import failing, report_displaced
from nemo_aligner.run.storage.run_folder import RunFolder, kept_for
from nemo_aligner.run.template_check import check_targets
from nemo_aligner.run.training import Supervisor, run
from nemo_aligner.run.user_code import UserCode


@exit_on_config_error()
def train(request: TrainRequest, user_code: UserCode, folder: RunFolder, subclasses: Subclasses) -> None:
    """Resolve the settings, compare them with the run in the claimed `folder`, train what is left, and export.

    Exits with `PAUSED` if steps remain.
    """
    show_only_notes()
    archive = archive_for_run(request.model, folder.folder, request.options)
    with waiting("choosing the settings"):
        model_config = load_checkpoint_model_config(str(archive))
        resolution = resolve(request, model_config, rms_of_model(archive))
    draft, config, settings = resolution.draft, resolution.config_for(archive), resolution.draft.settings
    if has_adapters(settings.model):
        _check_base(folder, archive, request.model)
    stored = StoredRun(folder.folder, resolution.state, draft, model_config)
    model_class = model_class_of(subclasses.model)
    comparison = Comparison()
    if is_first_process():
        check_responses(request, draft, archive)
        comparison = stored.compare(request, user_code, model_class, writes_output=lambda: not folder.is_exported())
        for line in comparison.lines():
            show(line)
        if folder.output is not None and (parts := folder.export_options.prompt_parts) != "all":
            warn_of_removal(folder.output, prompt_to_add(config.model, parts))
    wants_best = settings.exp_manager.checkpoint_callback_params.save_best_model
    if not stored.has_work_left and is_current(folder.archive, wants_best or prefers_best(stored.validations())):
        trained = load_checkpoint_model_config(str(folder.archive))
        if (prompt := prompt_to_add(trained, folder.export_options.prompt_parts)) is not None and is_folder_output(
            folder.output
        ):
            tokenizer = load_tokenizer(archive)
            check_prompt(fitted_to(prompt, tokenizer), tokenizer)
        folder.accept()
        folder.weights_saved(stored.step)
        stored.tell_finished(folder.archive, is_exported=folder.output is not None)
        mention_usage(trained, folder.export_options.prompt_parts)
        _hand_over(folder, draft, archive)
        return
    check_can_export(config, folder.output)
    if is_first_process() and is_ahead_of_checkpoints(folder.archive):
        _check_replacement(folder.archive, stored, settings)
    start = _Start(folder, stored, resolution, comparison.inputs)
    # Prompts that the run holds out itself are too long as often as those that it trains on, and skips.
    start.may_skip_long_prompts = not request.data.validation
    start.has_other_scores = comparison.has_other_scores
    start.trainer_class, start.model_class = subclasses.trainer, model_class.value
    torch.multiprocessing.set_start_method("spawn", force=True)
    with ending_command(), exit_on_config_error():
        if run(config, user_code, start):
            _hand_over(folder, draft, archive)
        elif is_first_process():
            unwritten = "" if folder.output is None else f"; {folder.output} is written when the run has finished"
            show(f"paused     steps remain{unwritten}")
            sys.exit(PAUSED)


@dataclass
class _Start(Supervisor):
    """Keeps the folder's settings true to its weights."""

    folder: RunFolder
    stored: StoredRun
    resolution: Resolution
    inputs: dict[str, object]
    prefers_best = True
    has_same_files = True

    @property
    def output(self) -> Path | None:
        return self.folder.output

    @property
    def prompt_parts(self) -> PromptParts:
        return self.folder.export_options.prompt_parts

    @property
    def rate_reason(self) -> str:
        return rate_in_words(self.resolution.draft)

    def lock(self, log_dir: Path) -> None:
        """The folder is claimed already."""

    @contextlib.contextmanager
    def started(self, rules: dict[str, object]) -> Iterator[None]:
        text = self.resolution.saved_file(rules, keeps_length=not self.stored.has_work_left)
        with failing("repeat the command"):
            # With another reward, the step that is resumed gets a new checkpoint, which belongs to this launch.
            self.folder.begin(text, self.inputs, self.stored.step, saves_again=self.has_other_scores)
            show(f"settings   {self.folder.settings_file} (reuse it with --config)")
            yield

    def saved(self, step: int | None) -> None:
        try:
            self.folder.weights_saved(step)
        except OSError as error:  # the next checkpoint or start tries again
            log.warning(f"{self.folder.settings_file} could not be updated ({error.strerror})")

    def finished(self) -> None:
        self.saved(None)


def _check_replacement(archive: Path, stored: StoredRun, settings: RunSettings) -> None:
    """Warn that an archive which is ahead of its checkpoints is trained again; refuse to replace it with less."""
    num_steps, num_sft_steps = steps_in_archive(archive), settings.model.rs.sft_steps
    ahead = f"{archive} has the model of {step_name(num_steps, num_sft_steps)}, but no checkpoint does"
    if step_of_archive(archive) is not None:
        ahead = f"{archive} has the best model up to {step_name(num_steps, num_sft_steps)}, which has no checkpoint"
    ends_earlier = stored.step > 0 and 0 < settings.trainer.rs.max_steps < num_steps - num_sft_steps
    if ends_earlier or not stored.has_work_left:
        raise ConfigError(
            f"{ahead}, and this command would replace it with that of an earlier step; export it with "
            "`megatron-rs convert`, move it away first, or raise --max-steps"
        )
    effect = "starts over, and moves that archive into a run_N subfolder, where it still takes disk space"
    if stored.step > 0:
        effect = f"continues after {step_name(stored.step, num_sft_steps)} and then replaces it"
    log.warning(f"{ahead}, so this run {effect}; to build on it, stop now and give it as the model of another --run")


def _check_base(folder: RunFolder, base: Path, model: str) -> None:
    """Raise ConfigError if the run's LoRA adapters were trained on other weights than those of `base`."""
    last = newest_complete_checkpoint(folder.archive.parent, settles=False)
    if last is not None and not is_base_of(last, base):
        raise ConfigError(
            f"the LoRA adapters of {folder.folder} were trained on other weights than {model} has now; put the run's "
            f"_pretrained folder at {kept_for(folder.folder)}, or give another --run"
        )


def _hand_over(folder: RunFolder, draft: Draft, base: Path) -> None:
    """Write `--output`, on global rank 0.

    Raises:
        ConfigError: with its own exit code, if training has made the model worse, or if the export fails or is taken.
    """
    if not is_first_process():
        return
    settings = draft.settings
    verdict = verdict_of(folder.folder)
    if verdict is not None and verdict.is_worse:
        target = folder.output if is_folder_output(folder.output) else f"{folder.folder}_model"
        command = advised_command("convert", folder.archive, target)
        raise CommandFailed(
            f"{verdict.in_words(settings.model.rs.sft_steps)}, so nothing is exported. Check the data and the reward, "
            f"or lower the learning rate, in another --run. To export this model anyway: {command}"
        )
    given = ("bf16" if is_bf16(settings.trainer.precision) else "32") if draft.is_given(PRECISION) else None
    safe = f"the trained model is in {folder.archive}"
    advice = "the same command or `megatron-rs convert` exports it"
    if is_ahead_of_checkpoints(folder.archive):
        advice = "export that file with `megatron-rs convert`; `train` would repeat the steps that no checkpoint has"
    try:
        with failing(advice), waiting("exporting the model"):
            place = folder.export(partial(_write_output, folder, settings, base, given))
    except CommandFailed as error:
        raise CommandFailed(f"{folder.output} is not written, but {safe}: {error}") from None
    if place is not None:
        is_folder = is_folder_output(place)
        if is_folder:
            trained = load_checkpoint_model_config(str(folder.archive))
            mention_precision(place, trained, settings.model.rs.rounding)
            if has_same_weights(place, trained) and not stop_strings_of(trained):  # those become EOS tokens
                remember_export(place, folder.archive)
            mention_card(place)
            mention_modelfile(place)
            for file in sorted(place.glob("*.gguf")):
                show(f"outdated   {file} was not written with this export; convert the folder to GGUF again")
        show(f"written    {place} (the trained model{', as a Hugging Face folder' if is_folder else ''})")
    elif folder.output is not None and folder.output.resolve() != folder.archive.resolve():
        show(f"output     {folder.output} is up to date")
    for path in folder.outdated_exports():
        show(f"outdated   {path} has an earlier model of this run; if it is unedited, --output {path} replaces it")
    report_displaced(folder.outputs)


def _write_output(run: RunFolder, settings: RunSettings, base: Path, precision: str | None, folder: Path) -> None:
    if not is_folder_output(run.output):
        write_archive(run.archive, folder, run.export_options.prompt_parts)
        return
    whole, lora = (base, str(run.archive)) if has_adapters(settings.model) else (run.archive, None)
    options = replace(run.export_options, rounding=settings.model.rs.rounding)
    nemo_to_hf.export(str(whole), str(folder), precision, lora, **asdict(options))
    nemo_to_hf.mention_omitted(load_checkpoint_model_config(str(whole)))


def check_can_export(config: Any, output: Path | None) -> None:
    """Raise ConfigError if a setting turns off or moves the run's final archive, from which `output` is exported."""
    kept = "exp_manager.checkpoint_callback_params"
    switches, manager = ("exp_manager.create_checkpoint_callback", f"{kept}.save_nemo_on_train_end"), config.exp_manager
    off = [f"{key}=False" for key in switches if not value_at(config, key, True)]
    usual = {"dirpath": Path(manager.explicit_log_dir, "checkpoints"), "prefix": manager.name, "postfix": ".nemo"}
    for name, value in usual.items():
        if (given := value_at(config, f"{kept}.{name}")) and Path(given).resolve() != Path(value).resolve():
            off.append(f"{kept}.{name}={given}")
    if output is not None and off:
        raise ConfigError(
            f"--output is exported from the archive in the run's folder, which is not written with {off[0]}; leave out "
            f"that setting. To write no checkpoints, set {kept}.save_top_k=0 ++{kept}.save_last=False"
        )


def check_responses(request: TrainRequest, draft: Draft, model: Path) -> None:
    """Raise ConfigError for an SFT target that the model's chat template cannot express."""
    if draft.settings.model.rs.sft_steps or draft.settings.model.data.data_impl == "rollouts":
        validation = request.data.validation if draft.settings.model.data.validation_impl == "rollouts" else ()
        check_targets(model, [*request.data.trained, *validation], draft.values.model.data)

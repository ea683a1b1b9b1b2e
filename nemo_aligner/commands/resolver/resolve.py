"""Completes what the user has given to `megatron-rs train`, from the run that it resumes and from automatic choices."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.commands.resolver import automatic
from nemo_aligner.commands.resolver.config_file import as_yaml
from nemo_aligner.commands.resolver.learning_rate import learning_rates
from nemo_aligner.commands.resolver.stored_run import KIND_OF_RUN
from nemo_aligner.commands.resolver.train_request import TrainRequest
from nemo_aligner.common.settings import value_at
from nemo_aligner.configuration.continuing import AS_BEFORE, resume
from nemo_aligner.configuration.draft import Choice, Draft, Origin
from nemo_aligner.configuration.flags import MAX_EPOCHS, MAX_STEPS, SPLIT
from nemo_aligner.configuration.run_settings import PRETRAINED
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.functions.reasoning_view import UNDECIDED
from nemo_aligner.run.loading.options import NO_OPTIONS
from nemo_aligner.run.loading.pretrained_config import stored_config
from nemo_aligner.run.memory.plan import training_problem
from nemo_aligner.run.memory.sizing import RANK, SCHEME, TARGETS, Sizing

_CONTEXT_COLUMNS = "model.data.context_columns"


@dataclass(frozen=True)
class Resolution:
    """The resolved settings of a `megatron-rs train` command, with the state of the run that it resumes.

    Attributes:
        draft: every setting with its origin. It names the model as the user did.
        state: the run state in the checkpoint to resume from; empty for a new run.
        earlier: the saved settings of the run that is resumed.
    """

    draft: Draft
    state: Mapping[str, Any]
    earlier: DictConfig | None

    def config_for(self, archive: Path) -> Any:
        """Return the run's config with the converted .nemo `archive` as the model to start from.

        The model's options, such as the chat template, are cleared, because the conversion has applied them.
        """
        section = {"restore_from_path": str(archive), **asdict(NO_OPTIONS)}
        return OmegaConf.merge(self.draft.values, {"pretrained_checkpoint": section})

    def saved_file(self, rules: Mapping[str, object], keeps_length: bool) -> str:
        """Return the text of the YAML file that a run saves for `--config`.

        Args:
            rules: reward settings to write into the file, by dotted key: whether each reward function sees the
                reasoning, and whether the environment's reward is added. See `UserCode.reward_rules`.
            keeps_length: keep the resumed run's step, epoch and time limits, because this command takes no step.
        """
        draft = self.draft.copy()
        for key, value in rules.items():
            if draft[key] in UNDECIDED:
                draft.overwrite(key, value, Origin.AUTOMATIC, "as declared, or the default")
            elif draft[key] != value:
                draft.overwrite(key, value, *draft.origins.get(key, (draft.origin(key), "")))
        for key in (MAX_STEPS, MAX_EPOCHS, "trainer.rs.max_minutes") if keeps_length and self.earlier else ():
            OmegaConf.update(draft.values, key, value_at(self.earlier, key), force_add=True)
        return as_yaml(draft)


def resolve(request: TrainRequest, stored: DictConfig, rms: float | None = None) -> Resolution:
    """Return all settings of a training run: the user's, completed from the resumed run and by automatic choices.

    Neither the request nor any file is changed. `stored` is the config of the model to start from, and `rms` its
    `weight_rms`, if that is known.

    The checkpoint's values outrank automatic ones. The batch sizes, the learning rate and the number of epochs depend
    on the checkpoint, so they are chosen afterwards.

    Raises:
        ConfigError: one line with the flag, key or file and the fix.
    """
    draft, data, folder, earlier = request.draft.copy(), request.data, request.folder, request.earlier
    if draft[PRETRAINED] != request.model:  # otherwise it is the config file's
        draft.overwrite(PRETRAINED, request.model, Origin.COMMAND_LINE, "the model")
    draft.overwrite("exp_manager.name", folder.name, Origin.IMPLIED, "the run's folder")
    if earlier is not None:
        _keep_validation_set(draft, earlier, bool(data.validation))
        draft.choose(_same_adapters(earlier))
        # The automatic choices read the rows, before the checkpoint's settings apply.
        draft.choose([Choice(_CONTEXT_COLUMNS, earlier.model.data.context_columns, AS_BEFORE, Origin.RESUMED)])
    draft.choose(automatic.choices(stored, data, draft, earlier))
    if draft.settings.exp_manager.create_wandb_logger:
        draft.set("exp_manager.wandb_logger_kwargs.name", folder.name, Origin.AUTOMATIC, "the run's name")
    if resume(draft, own_keys=KIND_OF_RUN):
        draft.refit(automatic.refitted_batches(draft, data.updates))
    draft.refit(automatic.for_spare_memory(stored, draft, earlier))
    checkpoint = newest_complete_checkpoint(folder / "checkpoints", settles=False)
    state = {} if checkpoint is None else read_run_state(checkpoint)
    draft.refit(learning_rates(draft, rms, state.get("settings")))
    if data.sft_epochs and draft.settings.model.rs.sft_steps == 0:
        raise ConfigError(f"{folder} holds a run that started without --sft-epochs; give another --run")
    draft.refit(automatic.for_epochs(draft, state))
    return Resolution(draft, state, earlier)


def _keep_validation_set(draft: Draft, earlier: DictConfig, has_files: bool) -> None:
    if not has_files and all(draft[key] is None for key in SPLIT):
        for key in SPLIT:
            if (value := OmegaConf.select(earlier, key)) is not None:
                draft.overwrite(key, value, Origin.RESUMED, AS_BEFORE)


def _same_adapters(earlier: DictConfig) -> Iterator[Choice]:
    """Yield the LoRA settings of the resumed run, so that the memory estimate counts that run's adapters."""
    for key in (SCHEME, TARGETS, RANK) if OmegaConf.select(earlier, SCHEME) == "lora" else ():
        yield Choice(key, OmegaConf.select(earlier, key), AS_BEFORE, Origin.RESUMED)


def check_fits(request: TrainRequest, model: Path) -> None:
    """Raise ConfigError if the run does not fit in this machine's memory, even with the automatic memory savings.

    Only the config of `model` is read, so its weights need not be downloaded yet.
    """
    draft, stored = request.draft.copy(), stored_config(model)
    draft.overwrite(PRETRAINED, request.model, Origin.COMMAND_LINE)
    draft.choose(automatic.for_hardware(stored, draft, request.data, request.earlier))
    if (problem := training_problem(stored, Sizing.of(draft.values))) is not None:
        raise ConfigError(problem)

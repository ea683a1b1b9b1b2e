"""Compares a `megatron-rs train` command with the run in its folder, by the same rule whatever the run's state.

Another model, dataset or reward makes it another run. Other changes apply to the remaining steps, so they are rejected
if no steps remain.
"""

import copy
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.progress import NUM_PROMPTS
from nemo_aligner.commands.resolver.automatic import USUAL_HELD_OUT, default_held_out
from nemo_aligner.commands.resolver.model_class import ModelClass
from nemo_aligner.commands.resolver.precision import check_resumed_precision
from nemo_aligner.commands.resolver.run_inputs import (
    FILES,
    another_run,
    data_and_models,
    data_files,
    earlier_files,
    earlier_inputs,
    earlier_paths,
)
from nemo_aligner.commands.resolver.train_request import TrainRequest
from nemo_aligner.common.settings import leaves
from nemo_aligner.common.terminal import show
from nemo_aligner.common.words import counted
from nemo_aligner.configuration.draft import Draft, Origin
from nemo_aligner.configuration.interpolations import resolve_interpolations
from nemo_aligner.configuration.run_settings import (
    PRETRAINED,
    TRACKED_TRAINER_KEYS,
    changed_settings,
    changes_in_words,
    tracked_settings,
)
from nemo_aligner.configuration.scoring import Scoring
from nemo_aligner.data.nlp.data_files import count_split_prompts
from nemo_aligner.data.nlp.held_out import count_kept
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.restore import override_model_config
from nemo_aligner.models.settings import DISTRIBUTED_OPTIMIZER_KEYS
from nemo_aligner.monitoring.held_out_watch import HeldOutWatch
from nemo_aligner.monitoring.report.run_files import PAGE, VALIDATIONS, read_rollouts
from nemo_aligner.monitoring.report.validations import Validation, logged_validations
from nemo_aligner.optim.learning_rate import lower_rate_to_hold
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.find_function import Revision
from nemo_aligner.rewards.names import short_name
from nemo_aligner.run.user_code import UserCode

_TOOLS = "tools"  # this and the next two are keys of a run's inputs; see `run_inputs`
_MODEL_CLASS = "model_class"
_REVISIONS = "revisions"
_HELD_OUT = "model.data.held_out"
_WEIGHT, _EVERY_TURN = "model.rs.reward.weight", "model.data.every_turn"
KIND_OF_RUN = ("model.data.data_impl", FILES, _EVERY_TURN, "model.rs.reward.target", _WEIGHT, "model.rs.rewards")
_LIMITS = ("timeout_s", "first_timeout_s", "total_timeout_s", "num_workers", "num_at_once")  # they change no result
# These follow from files, or a run adapts them when it builds its optimizer.
_NOT_COMPARED = {
    PRETRAINED, NUM_PROMPTS, "model.optim.sched.max_steps", "model.optim.sched.constant_steps",
    *(f"model.optim.{key}" for key in DISTRIBUTED_OPTIMIZER_KEYS),
}  # fmt: skip


@dataclass(frozen=True)
class Comparison:
    """How a command's inputs compare with those of the run in its folder.

    Attributes:
        inputs: the command's record of them; see `run_inputs`.
        changed: the inputs that differ, by key, each with its name for messages.
    """

    inputs: dict[str, Any] = field(default_factory=dict)
    changed: dict[str, str] = field(default_factory=dict)

    @property
    def has_other_scores(self) -> bool:
        """Whether an input has changed that decides the run's validation scores."""
        return any(not key.startswith(("train.", _MODEL_CLASS)) for key in self.changed)

    def lines(self) -> Iterator[str]:
        for name in self.changed.values():
            yield f"changed    {name} has changed, by an edit or an upgrade; the steps so far used its old version"


def _code_of(draft: Draft, user_code: UserCode, model_class: ModelClass) -> dict[str, Any]:
    """Return the entries of a command's rewards, tools and model class for the record of its inputs."""
    scoring = Scoring.of(draft.values)
    sources = [source for source in user_code.reward_sources(scoring).values() if source.target]
    functions = {_key_of_reward(str(source.target)): user_code.function(source).signature for source in sources}
    inputs: dict[str, Any] = {key: function.code_digest for key, function in functions.items()}
    revisions = {key: [function.revision] for key, function in functions.items() if function.revision}
    if (tools := user_code.tools(scoring)) is not None:
        inputs[_TOOLS] = tools.description
        revisions |= {_TOOLS: tools.revisions} if tools.revisions else {}
    inputs[_MODEL_CLASS] = model_class.value.__name__
    revisions |= {_MODEL_CLASS: [model_class.revision]} if model_class.revision else {}
    return inputs | ({_REVISIONS: revisions} if revisions else {})


def _key_of_reward(target: str) -> str:
    return "reward.environment" if target == ENVIRONMENT_REWARD else f"reward.{short_name(target)}"


def _input_in_words(key: str, request: TrainRequest) -> str:
    if (path := data_files(request).get(key)) is not None:
        return f"the file {path}"
    names = {_TOOLS: "the tools", "reward.environment": short_name(ENVIRONMENT_REWARD)}
    return "the model class" if key == _MODEL_CLASS else f"the code of {names.get(key, key.removeprefix('reward.'))}"


def _is_revised(before: Sequence[Sequence[str]], now: Sequence[Revision]) -> bool:
    """Return whether any of the functions differs from its stored revision."""
    pairs = zip((Revision(*each) for each in before), now, strict=False)
    return any(new.differs_from(old) for old, new in pairs)


class StoredRun:
    """The progress of the run in a folder, and whether a command with the settings of `draft` has work left in it.

    Args:
        state: the run state in its newest checkpoint; empty if there is none.
        model_config: that of the model which the run starts from.

    Attributes:
        step: the steps that are done, including those of SFT.
        has_validation_left: the validation after `step` was interrupted.
        has_work_left: the command has steps or that validation to do.
    """

    def __init__(self, folder: Path, state: Mapping[str, Any], draft: Draft, model_config: DictConfig):
        cfg = draft.values
        self._folder = folder
        self._state = state
        self._draft = draft
        self._cfg = cfg
        self._model_config = model_config
        self.step: int = state.get("step", 0)
        self._num_rs_steps, loop = self.step - cfg.model.rs.sft_steps, cfg.trainer.rs
        self._has_all_steps = 0 < loop.max_steps <= self._num_rs_steps
        self.has_validation_left = any(
            any(folder.glob(f"rollouts/unscored_{split}_step{self.step}_*")) for split in VALIDATIONS
        )
        has_ended = bool(state) and (self._has_all_steps or state["epoch"] >= loop.max_epochs)
        self._has_stopped_early = not has_ended and self._num_rs_steps > 0 and self._meets_stop_condition()
        has_ended |= self._has_stopped_early
        self.has_work_left = self.has_validation_left or not has_ended

    def compare(
        self, request: TrainRequest, user_code: UserCode, model_class: ModelClass, writes_output: Callable[[], bool]
    ) -> Comparison:
        """Compare a command with the run in the folder, for the run itself and for its dry run. Changes no file.

        An input that was not recorded counts as unchanged.

        Args:
            writes_output: whether the command would export the model; that takes time to find out.

        Raises:
            ConfigError: if the dataset, the reward or the model class is another one, if the precision does not allow
                resuming, or if the data has outgrown the validation set. If the run is finished, also if a setting or
                an input has changed, or if the model would be exported under fewer steps than it has taken.
        """
        earlier = earlier_inputs(request)
        inputs = data_and_models(request, earlier) | _code_of(self._draft, user_code, model_class)
        cfg = _with_paths(self._cfg, earlier_paths(request, earlier, inputs))
        if request.earlier is not None:
            _check_same_validation(request)
            for key in KIND_OF_RUN:
                if _identity(request.earlier, key) != _identity(cfg, key):
                    raise _another_run(self._folder, key, request.earlier)
            if self.has_work_left and self._state:
                check_resumed_precision(request.earlier, cfg, self._folder)
        if not self.has_work_left:
            self._check_unchanged(cfg)
            self._check_length(request.draft, writes_output)
        changed = self._changed_inputs(earlier, inputs, request)
        if changed.keys() & data_files(request).keys():
            self._check_validation_size(request)
        return Comparison(inputs, changed)

    def _changed_inputs(
        self, earlier: Mapping[str, Any], inputs: Mapping[str, Any], request: TrainRequest
    ) -> dict[str, str]:
        if (trained_with := earlier.get(_MODEL_CLASS, inputs[_MODEL_CLASS])) != inputs[_MODEL_CLASS]:
            raise ConfigError(
                f"{self._folder} holds a run with the model class {trained_with}, not {inputs[_MODEL_CLASS]}; give "
                "that class as model_class, or give another --run"
            )
        before = earlier.get(_REVISIONS, {})
        now = inputs.get(_REVISIONS, {})
        changed = {}
        for key, value in json.loads(json.dumps(inputs)).items():
            has_revisions = key in before and key in now
            is_changed = _is_revised(before[key], now[key]) if has_revisions else earlier.get(key, value) != value
            if key == _REVISIONS or not is_changed:
                continue
            changed[key] = _input_in_words(key, request)
            if not self.has_work_left:
                or_value = ", or a value that it uses" if has_revisions else ""
                raise ConfigError(
                    f"{changed[key]} has changed{or_value}, but {self._folder} holds a finished run, which was trained "
                    f"with its old version; give another --run to train with the new one; {self._more} continues this "
                    "run with it, and `megatron-rs convert` exports the old model"
                )
        return changed

    def _check_validation_size(self, request: TrainRequest) -> None:
        """Raise ConfigError if the run keeps under 128 validation prompts, and a new run would have twice as many."""
        num_kept = count_kept(self._folder)
        is_chosen = request.draft.origin(_HELD_OUT) is Origin.COMMAND_LINE
        if is_chosen or not 0 < num_kept < USUAL_HELD_OUT:
            return
        if self._draft[_HELD_OUT] is None:
            _, num_new = count_split_prompts(self._draft.values.model.data)
            keeps = ""
        else:
            num_new = default_held_out(request.data.trained, self._draft)
            keeps = f", or {_HELD_OUT}={self._draft[_HELD_OUT]} to go on with these"
        if num_new >= 2 * num_kept:
            raise ConfigError(
                f"the data has grown, but {self._folder} would go on judging by its "
                f"{counted(num_kept, 'validation prompt')}, where a new run has {num_new:,}; give another "
                f"--run{keeps}"
            )

    def _check_length(self, given: Draft, writes_output: Callable[[], bool]) -> None:
        loop = self._cfg.trainer.rs
        has_more = given.is_given("trainer.rs.max_steps") and 0 < loop.max_steps < self._num_rs_steps
        has_more |= given.is_given("trainer.rs.max_epochs") and loop.max_epochs < self._state["epoch"]
        if has_more and writes_output():
            raise ConfigError(
                f"{self._folder} has a model of {self._num_rs_steps} steps, more than this command asks for; export it "
                f"with --max-steps {self._num_rs_steps}, or give another --run"
            )

    def _meets_stop_condition(self) -> bool:
        loop = self._cfg.trainer.rs
        if loop.stop_at_reward is None and loop.patience is None:
            return False
        watch = HeldOutWatch(loop.stop_at_reward, loop.patience)
        watch.replay(self.validations())
        return watch.reason_to_stop() is not None

    def validations(self) -> list[Validation]:
        """Read the run's logged validations up to the step of its checkpoint."""
        logged = logged_validations(read_rollouts(self._folder, "val"), self._folder / "rollouts")
        return [validation for validation in logged if validation.step <= self.step]

    def _check_unchanged(self, cfg: DictConfig) -> None:
        """Raise ConfigError if the command has other settings than the finished run was trained with."""
        stored = self._state.get("settings")
        if stored is None:
            return
        own = self._own_settings(cfg)
        changed = [key for key in changed_settings(stored, own) if key not in _NOT_COMPARED and not _is_limit(key)]
        if changed:
            raise ConfigError(
                f"{self._folder} holds a finished run, on which these settings would have no effect: "
                f"{changes_in_words(changed, stored, own)}; give another --run; {self._more} continues this one"
            )

    def tell_finished(self, archive: Path, is_exported: bool) -> None:
        steps = counted(self._num_rs_steps, "step")
        show(f"finished   {'early, after' if self._has_stopped_early else 'after'} {steps}; nothing is left to train")
        show(f"report     {self._folder / PAGE}")
        show(f"{'archive' if is_exported else 'model':11}{archive}")
        show(f"next       {self._more} continues training; another --run starts over")

    @property
    def _more(self) -> str:
        """The flag or setting that lets a finished run take more steps, as a text for messages."""
        if self._has_all_steps:
            return f"--max-steps {2 * self._num_rs_steps}"  # from which the number of epochs follows
        if self._state["epoch"] >= self._cfg.trainer.rs.max_epochs:
            return f"--epochs {2 * self._state['epoch']}"
        return "a higher trainer.rs.patience or stop_at_reward"

    def _own_settings(self, given: DictConfig) -> dict[str, Any]:
        """Return this command's settings as a checkpoint would store them.

        Unlike `resolve_config`, this needs no reward server.
        """
        cfg: Any = OmegaConf.merge(given)
        cfg.model = override_model_config(self._model_config, cfg.model)
        lower_rate_to_hold(cfg.model.optim)
        resolve_interpolations(cfg)
        of_trainer = {f"trainer.{key}": OmegaConf.select(cfg.trainer, key) for key in TRACKED_TRAINER_KEYS}
        return of_trainer | tracked_settings(cfg.model, None, 0)


def _check_same_validation(request: TrainRequest) -> None:
    """Raise ConfigError if the command has validation files and the resumed run had none, or the other way round."""
    had_files = any(key.startswith("validation.") for key in earlier_files(request.earlier))
    if had_files != bool(request.data.validation):
        began, fix = ("with", "give") if had_files else ("without", "leave out")
        raise ConfigError(f"{request.folder} holds a run {began} --validation; {fix} that flag, or give another --run")


def _another_run(folder: Path, key: str, earlier: DictConfig) -> ConfigError:
    value = OmegaConf.select(earlier, key, default=_identity(earlier, key))
    if key == _EVERY_TURN:
        began, fix = ("with", "give") if value else ("without", "leave out")
        return ConfigError(f"{folder} holds a run {began} --every-turn; {fix} that flag, or give another --run")
    return another_run(folder, key, value)


def _with_paths(cfg: DictConfig, paths: Mapping[str, str]) -> DictConfig:
    """Return a copy of a config in which each data file is named as `paths` says."""
    cfg = copy.deepcopy(cfg)
    data_prefix = cfg.model.data.data_prefix
    for files in data_prefix.values() if isinstance(data_prefix, Mapping) else [data_prefix]:
        if OmegaConf.is_list(files):
            files[:] = [paths.get(entry, entry) for entry in files]
    return cfg


def _identity(cfg: DictConfig, key: str) -> object:
    """Return the config's value at `key`, for deciding whether two commands describe the same run.

    For `model.rs.rewards`, the result leaves out what a resumed run may change: time limits, concurrency, and whether a
    reward sees the reasoning.
    """
    value = OmegaConf.select(cfg, key, default={_WEIGHT: 1.0, _EVERY_TURN: False}.get(key))
    if key != "model.rs.rewards" or not isinstance(value, DictConfig):
        return value
    found = leaves(OmegaConf.to_container(value))
    return {name: x for name, x in found if not _is_limit(name) and name.partition(".")[2] != "sees"}


def _is_limit(key: str) -> bool:
    return key.rpartition(".")[2] in _LIMITS

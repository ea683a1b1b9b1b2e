"""Set-up of the training script: trainer, process groups, adapters, optimizer, checkpoints, loggers."""

import contextlib
import copy
import functools
import types
from typing import Any

from megatron.core import parallel_state
from nemo.collections.nlp.parts.megatron_trainer_builder import MegatronTrainerBuilder
from nemo.utils.callbacks import NeMoModelCheckpoint
from omegaconf import DictConfig, OmegaConf, open_dict
from pytorch_lightning.callbacks import ModelSummary, RichModelSummary
from pytorch_lightning.trainer import call
from pytorch_lightning.trainer.states import TrainerFn
from pytorch_lightning.trainer.trainer import Trainer

from nemo_aligner.algorithms.progress import count_epoch_steps, count_updates, data_position
from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.checkpoint.in_flight import COUNTERS
from nemo_aligner.checkpoint.resuming import read_run_state, restoring
from nemo_aligner.checkpoint.saving import RunCheckpoints, custom_save_ckpt_func
from nemo_aligner.common.log import log
from nemo_aligner.common.secrets import hidden_in
from nemo_aligner.common.settings import plain
from nemo_aligner.compat.megatron import adam_step
from nemo_aligner.configuration.config import resolve_in_place
from nemo_aligner.configuration.flags import COLLECTIVE_TIMEOUT
from nemo_aligner.configuration.interpolations import resolve_interpolations
from nemo_aligner.configuration.run_settings import TRACKED_TRAINER_KEYS, check_resumed, is_dithered, tracked_settings
from nemo_aligner.distributed.launch.lightning import connect, trainer_for_launch
from nemo_aligner.models.nlp.gpt.lora_setup import add_adapters_
from nemo_aligner.models.nlp.gpt.optimizer_setup import drop_distributed_optimizer_keys, set_training_data
from nemo_aligner.models.settings import PeftSettings
from nemo_aligner.optim.learning_rate import fit_schedule_to_run, go_on_from_beginning, log_learning_rates

# Keys of a parameter group that do not come from the config.
OPTIMIZER_STATE = ("params", "step")


def resolve_and_create_trainer(cfg: DictConfig, pop_trainer_key: str) -> Trainer:
    """Resolve `cfg` in place and build the Lightning trainer from `cfg.trainer` without its key `pop_trainer_key`.

    If that is "rs", the whole configuration is checked first, before anything expensive happens.

    Raises:
        ConfigError: for a mistake in the configuration or in a file it names.
    """
    if pop_trainer_key == "rs":
        resolve_in_place(cfg)
    else:
        resolve_interpolations(cfg)
    return create_trainer(cfg, pop_trainer_key)


def create_trainer(cfg: DictConfig, pop_trainer_key: str) -> Trainer:
    """The Lightning trainer from a resolved `cfg.trainer` without its key `pop_trainer_key`."""
    with open_dict(cfg):
        cfg.model.setdefault("gradient_as_bucket_view", True)
    tracked = {f"trainer.{key}": OmegaConf.select(cfg.trainer, key) for key in TRACKED_TRAINER_KEYS}
    timeout, devices = OmegaConf.select(cfg, COLLECTIVE_TIMEOUT), cfg.trainer.get("devices")

    def build(plugins: list, visible: int) -> Trainer:
        class Builder(MegatronTrainerBuilder):
            def _plugins(self) -> list:
                return [*super()._plugins(), *plugins]

        with temp_pop_from_config(cfg.trainer, pop_trainer_key):
            if visible == devices:
                return Builder(cfg).create_trainer()
            return Builder(OmegaConf.merge(cfg, {"trainer": {"devices": visible}})).create_trainer()

    trainer = trainer_for_launch(build, devices, cfg.trainer.get("accelerator") != "cpu", timeout)
    # Lightning's Rich summary prints to the terminal; the plain one goes to the log.
    trainer.callbacks = [ModelSummary() if isinstance(each, RichModelSummary) else each for each in trainer.callbacks]
    trainer.tracked_settings = tracked  # which checkpoints store with those of the model
    return trainer


@contextlib.contextmanager
def temp_pop_from_config(cfg: DictConfig, name_to_temporarily_remove: str):
    """Remove the key from `cfg` within the context."""
    with open_dict(cfg):
        removed = cfg.pop(name_to_temporarily_remove)
    try:
        yield
    finally:
        with open_dict(cfg):
            cfg[name_to_temporarily_remove] = removed


def join_started_processes(ptl_trainer: Trainer) -> None:
    """Initialize the process group now if an external launcher started all processes, so that an error on one ends all.

    Lightning as the launcher starts the others only once rank 0 restores the model.
    """
    if ptl_trainer.strategy.cluster_environment.creates_processes_externally:
        connect(ptl_trainer)


def init_distributed(ptl_trainer: Trainer, ptl_model, use_te: bool = False) -> None:
    """Initialize the process group and Megatron's parallel groups, unless restoring the model already did."""
    ptl_trainer.state.fn = TrainerFn.FITTING
    ptl_trainer.strategy.connect(ptl_model)
    if not parallel_state.is_initialized():
        if ptl_trainer.strategy.launcher is not None:
            ptl_trainer.strategy.launcher.launch(lambda: None, trainer=ptl_trainer)
        ptl_trainer.strategy.setup_environment()
    if use_te:
        ptl_model.setup_transformer_engine_tp_groups()


def init_peft(ptl_model, updated_cfg: DictConfig) -> None:
    """Add adapters as `updated_cfg.peft` says, fresh or from `peft.restore_from_path`; "none" trains all weights.

    Raises:
        AssertionError: for a scheme other than lora, sdlora and none.
        ConfigError: for sdlora, adapters to restore without a scheme, or an archive that does not hold these adapters.
    """
    scheme = (updated_cfg.get("peft") or {}).get("peft_scheme")
    assert scheme in ("lora", "sdlora", "none", None), f"model.peft.peft_scheme={scheme!r} must be lora, sdlora or none"
    peft = PeftSettings.of(updated_cfg.get("peft"), "model.peft")
    if peft.peft_scheme == "lora":
        log.info("adding lora adapters" + (f" from {peft.restore_from_path}" if peft.restore_from_path else ""))
        add_adapters_(ptl_model, updated_cfg.peft, follows_model_seed=True)
    ptl_model.setup_complete = True


def init_using_ptl(ptl_trainer: Trainer, ptl_model, train_dataloader, train_ds) -> None:
    """Run Lightning's set-up as `Trainer.fit` would, up to the start of its loop.

    Builds the optimizer and its schedule and, if `ptl_trainer.ckpt_path` is set, restores weights, optimizer state,
    position in the schedule and callbacks from it. The optimizer's settings and the schedule itself are taken from the
    config, even where it has changed since.

    Raises:
        ConfigError: if the checkpoint is damaged, or cannot be continued with a setting that has changed.
    """
    set_training_data(ptl_model, train_dataloader, train_ds)
    disable_data_callbacks(ptl_model)
    resumed_state = retrieve_custom_trainer_state_dict(ptl_trainer)
    num_steps = _fit_schedule(ptl_trainer, ptl_model.cfg, train_ds, resumed_state)
    if not ptl_model.with_distributed_adam:
        drop_distributed_optimizer_keys(ptl_model.cfg.optim)
    settings = tracked_settings(ptl_model.cfg, ptl_model.restored_from, len(train_ds))
    ptl_model.rs_settings = {**settings, **getattr(ptl_trainer, "tracked_settings", {})}
    if resumed_state is not None:
        check_resumed(resumed_state, ptl_model.rs_settings, ptl_trainer.ckpt_path)
    ptl_trainer.state.fn = TrainerFn.FITTING
    ptl_trainer.strategy.connect(ptl_model)
    ptl_trainer._callback_connector._attach_model_callbacks()
    ptl_trainer._callback_connector._attach_model_logging_functions()
    call._call_setup_hook(ptl_trainer)
    call._call_configure_model(ptl_trainer)
    ptl_trainer.strategy.setup(ptl_trainer)
    for optimizer in ptl_trainer.strategy.optimizers:
        adam_step.restore_on_load(optimizer)
    call._call_callback_hooks(ptl_trainer, "on_fit_start")
    call._call_lightning_module_hook(ptl_trainer, "on_fit_start")
    named = contextlib.nullcontext() if ptl_trainer.ckpt_path is None else restoring(ptl_trainer.ckpt_path)
    with _keeping_optimizer_settings(ptl_trainer), named:
        ptl_trainer._checkpoint_connector._restore_modules_and_callbacks(ptl_trainer.ckpt_path)
        ptl_trainer._checkpoint_connector.restore_training_state()
        ptl_trainer._checkpoint_connector.resume_end()
    stored = None if resumed_state is None else resumed_state.get("settings") or {}
    if stored is not None and is_dithered(ptl_model.rs_settings) and not is_dithered(stored):
        ptl_model.learner.dither()  # the checkpoint has replaced the dithered ones
    for config in ptl_trainer.lr_scheduler_configs:
        log_learning_rates(config.scheduler, num_steps)


def disable_data_callbacks(ptl_model) -> None:
    """Keep the model's set-up from building datasets: the script builds its own."""
    for name in ("build_train_valid_test_datasets", "setup_training_data", "setup_validation_data", "setup_test_data"):
        setattr(ptl_model, name, types.MethodType(lambda self, *args, **kwargs: None, ptl_model))


def _fit_schedule(ptl_trainer: Trainer, model_cfg: DictConfig, train_ds, resumed_state: dict | None) -> int:
    """Fit the learning-rate schedule, if there is one, to the run; returns the number of optimizer steps to come."""
    sched = OmegaConf.select(model_cfg, "optim.sched")
    if sched is None:
        return 0
    sizes = [OmegaConf.select(model_cfg, f"rs.{key}") for key in ("num_rollout_samples", "top_n_rollouts")]
    if sched.get("max_steps") is not None and None in (*sizes, ptl_trainer.max_epochs):  # a script of the user's own
        ptl_trainer.fit_loop.epoch_loop.max_steps = sched.max_steps
        return 0
    num_prompts, num_per_step = len(train_ds), model_cfg.rs.num_rollout_samples
    done = resumed_state or dict.fromkeys(COUNTERS, 0)
    drops_last = OmegaConf.select(model_cfg, "data.drop_last", default=True)
    position, _ = data_position(done, num_prompts, num_per_step, drops_last)
    steps_per_epoch = count_epoch_steps(num_prompts, num_per_step, drops_last)
    rs_steps = steps_per_epoch * ptl_trainer.max_epochs - position // num_per_step
    rs = RSSettings.view(model_cfg.rs)
    if ptl_trainer.max_steps >= 0:
        rs_steps = min(rs_steps, rs.sft_steps + ptl_trainer.max_steps - done["step"])
    num_steps = max(0, rs_steps) * num_per_step * rs.top_n_rollouts // model_cfg.global_batch_size
    updates = functools.partial(count_updates, num_per_step, rs.top_n_rollouts, model_cfg.global_batch_size)
    num_steps += max(0, min(rs_steps, rs.sft_steps - done["step"])) * (updates(rs.sft_batch_size) - updates())
    fit_schedule_to_run(sched, max(1, done["rs_optimization_step"] + num_steps), done.get("settings", {}))
    # NeMo prefers the limit of Lightning's loop, which does not run here and whose limit counts RS steps.
    ptl_trainer.fit_loop.epoch_loop.max_steps = sched.max_steps
    return num_steps


@contextlib.contextmanager
def _keeping_optimizer_settings(ptl_trainer: Trainer):
    """Context manager: restoring sets the optimizers' state and schedules' step counts, but no settings of either."""
    groups = [group for optimizer in ptl_trainer.strategy.optimizers for group in optimizer.param_groups]
    settings = [{key: value for key, value in group.items() if key not in OPTIMIZER_STATE} for group in groups]
    schedules = [config.scheduler for config in ptl_trainer.lr_scheduler_configs]
    beginnings = [copy.deepcopy(schedule.state_dict()) for schedule in schedules]
    yield
    groups = [group for optimizer in ptl_trainer.strategy.optimizers for group in optimizer.param_groups]
    for group, own in zip(groups, settings, strict=True):
        group.update(own)
    for schedule, beginning in zip(schedules, beginnings, strict=True):
        go_on_from_beginning(schedule, beginning)


def retrieve_custom_trainer_state_dict(ptl_trainer: Trainer) -> dict | None:
    """The RS counters of the checkpoint that the trainer resumes from, or None if it starts fresh.

    `settings` holds the settings of the run that wrote it, in the form of `tracked_settings`, if they are known.

    Raises:
        ValueError: if the counters are neither in the checkpoint nor in its name.
    """
    return None if ptl_trainer.ckpt_path is None else read_run_state(ptl_trainer.ckpt_path)


class FakeScheduler:
    """For an optimizer without a learning-rate schedule."""

    last_epoch = 0

    def step(self) -> None:
        """Nothing to do."""


class FakeCheckpointCallback:
    """For a run without checkpoints."""

    save_last = False

    def custom_save(self, *args, **kwargs) -> None:
        """Nothing to do."""


def extract_optimizer_scheduler_from_ptl_model(ptl_model):
    """The raw optimizer and the scheduler (a `FakeScheduler` if there is none) that Lightning's set-up made."""
    optimizer = ptl_model.optimizers(use_pl_optimizer=False)
    scheduler = ptl_model.lr_schedulers()
    assert not isinstance(scheduler, list), "a model with several learning-rate schedulers is not supported"
    return optimizer, FakeScheduler() if scheduler is None else scheduler


def add_custom_checkpoint_callback(ptl_trainer: Trainer, ptl_model, best_can_resume: bool = True):
    """NeMo's checkpoint callback with a method `custom_save(monitor_candidates, is_train_end, save_top_only)`.

    `best_can_resume`: see `LoopSettings`.
    """
    for callback in ptl_trainer.callbacks:
        if isinstance(callback, NeMoModelCheckpoint):
            callback.run_checkpoints = RunCheckpoints(callback, ptl_trainer, ptl_model, best_can_resume)
            callback.custom_save = functools.partial(custom_save_ckpt_func, callback, ptl_trainer, ptl_model)
            return callback
    return FakeCheckpointCallback()


class CustomLoggerWrapper:
    """Several Lightning loggers as one; a method call skips the loggers that lack it.

    A write failure, such as a full disk, is only a warning, because training does not depend on logs.
    """

    def __init__(self, loggers):
        self.loggers, self._warnings = loggers, set()

    def apply_fn(self, name_of_fn: str, *args, **kwargs) -> None:
        for logger in self.loggers:
            if not hasattr(logger, name_of_fn):
                continue
            try:
                getattr(logger, name_of_fn)(*args, **kwargs)
            except (OSError, ValueError) as error:
                cause = error if isinstance(error, OSError) else error.__cause__  # Lightning blames the logged value
                if not isinstance(cause, OSError):
                    raise
                if (message := f"{type(logger).__name__}.{name_of_fn}: {cause}") not in self._warnings:
                    self._warnings.add(message)
                    log.warning(message)

    def log_metrics(self, metrics: dict, step: int | None = None, prefix: str = "") -> None:
        self.apply_fn("log_metrics", {f"{prefix}{key}": value for key, value in metrics.items()}, step=step)
        self.apply_fn("save")  # so that a killed run does not lose its metrics

    def log_hyperparams(self, params: Any) -> None:
        """Log a run's settings, without their secrets."""
        self.apply_fn("log_hyperparams", hidden_in(plain(params) if OmegaConf.is_config(params) else params))

    log_table = functools.partialmethod(apply_fn, "log_table")
    log_image = functools.partialmethod(apply_fn, "log_image")
    finalize = functools.partialmethod(apply_fn, "finalize", "success")

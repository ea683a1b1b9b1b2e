"""Checks of a whole configuration, and of the files and packages that it names, before any model is loaded."""

import inspect
import os
import re
from collections.abc import Mapping

import torch
from nemo.core.optim.lr_scheduler import AVAILABLE_SCHEDULERS
from nemo.core.optim.optimizers import AVAILABLE_OPTIMIZERS
from nemo.utils.dtype import str_to_dtype
from nemo.utils.exp_manager import ExpManagerConfig
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from pytorch_lightning import Trainer
from pytorch_lightning.plugins import environments

from nemo_aligner.algorithms.progress import check_num_prompts
from nemo_aligner.algorithms.settings import LoopSettings, RSSettings
from nemo_aligner.checkpoint.archive import check_archive
from nemo_aligner.checkpoint.resuming import read_run_state
from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.log import log
from nemo_aligner.common.settings import misspelt, sections
from nemo_aligner.common.words import counted
from nemo_aligner.configuration.combinations import check_combinations
from nemo_aligner.configuration.settings import MachineSettings, RunSettings, check_settings
from nemo_aligner.data.nlp.data_files import check_prompt_files, count_split_prompts
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.distributed.launch.launcher import is_slurm_task, started_layout
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.lora_settings import check_peft
from nemo_aligner.models.settings import DISTRIBUTED_OPTIMIZER_KEYS, ScheduleSettings
from nemo_aligner.optim.settings import OF_MEGATRON, kind_of
from nemo_aligner.rewards.build import check_reward_servers

CLUSTERS = (environments.TorchElasticEnvironment, environments.LSFEnvironment, environments.MPIEnvironment)


def check_rs_config(cfg: DictConfig, has_archive: bool = True) -> RunSettings:
    """Validate a resolved configuration, warn of keys without effect, and return it as immutable, typed settings.

    Starts no process and changes no state. Reward functions and tools are tried later, by `UserCode`.

    Args:
        has_archive: False if the model has not been converted to a `.nemo` archive yet.

    Raises:
        ConfigError: one line with the key or file, its value and the fix.
    """
    _check_spelling(cfg)
    run = check_settings(cfg)
    check_machine(run.trainer)
    _check_exp_manager(cfg.exp_manager, validates=run.trainer.rs.val_check_interval > 0)
    if has_archive:
        check_archive(cfg.pretrained_checkpoint.restore_from_path)
    _check_optimizer(cfg)
    check_peft(cfg)
    check_combinations(cfg, run)
    _check_data(cfg.model)
    _check_backslashes(cfg.model.data)
    for warning in check_reward_servers(cfg):
        log.warning(warning)
    _warn_of_settings_without_effect(cfg, run)
    return run


def _check_spelling(cfg: DictConfig) -> None:
    """Refuse unknown keys that resemble a known one, and warn of others, which scripts and subclasses may read."""
    for path, known, cutoff in (
        ("trainer", {*inspect.signature(Trainer).parameters, "rs"}, 0.0),
        ("trainer.rs", LoopSettings.__pydantic_fields__, 0.8),
        ("model.rs", RSSettings.__pydantic_fields__, 0.8),
    ):
        for key, meant in misspelt(OmegaConf.select(cfg, path) or (), known, cutoff):
            if meant is not None:
                raise ConfigError(f"{path}.{key} is not a known key; did you mean {path}.{meant}?")
            log.warning(f"{path}.{key} is not a key of this library and is ignored, unless your code reads it")
    for key, meant in misspelt(cfg, {*RunSettings.__pydantic_fields__, "name"}):
        if meant is not None and meant not in cfg:
            raise ConfigError(f"{key} is not a known section; did you mean {meant}?")


def _warn_of_settings_without_effect(cfg: DictConfig, run: RunSettings) -> None:
    for path, kind in sections(RunSettings):
        for name, field in kind.__pydantic_fields__.items():
            value = OmegaConf.select(cfg, f"{path}.{name}", default=field.default)
            if field.deprecated and value != field.default:
                log.warning(f"{path}.{name}={value} {field.deprecated}")
    for key in ("max_epochs", "max_steps"):
        value, limit = getattr(run.trainer, key), getattr(run.trainer.rs, key)
        if value != limit:
            log.warning(
                f"trainer.{key}={value} sets the length of the learning-rate schedule alone; the run ends by "
                f"{assigned(f'trainer.rs.{key}', limit)}"
            )
    if run.model.rs.offload_adam_states and not kind_of(run.model.optim.name).is_distributed:
        log.info(f"model.rs.offload_adam_states=True does nothing with model.optim.name={run.model.optim.name}")


def _check_backslashes(data: DictConfig) -> None:
    r"""Raise ConfigError if YAML has made a control character of a prompt's \alpha, \boxed, \frac or \vec."""
    form = RecordForm.of(data)
    for key, text in (("system_prompt", form.system_prompt), *((f"columns.{k}", x) for k, x in form.columns)):
        if found := re.search(r"[\a\b\f\v]", str(text)):
            raise ConfigError(
                f"model.data.{key} has the control character {found[0]!r}; for a backslash, write two of them within "
                "YAML's double quotes"
            )


def _check_exp_manager(manager: DictConfig, validates: bool) -> None:
    try:
        with_defaults = OmegaConf.merge(OmegaConf.structured(ExpManagerConfig), manager)
    except OmegaConfBaseException as error:
        raise ConfigError(f"exp_manager.{error.full_key}: {str(error).splitlines()[0]}") from error
    kept = with_defaults.checkpoint_callback_params
    keeps_best = kept.save_top_k != 0 and (validates or not str(kept.monitor).startswith("val_"))
    if kept.save_best_model and not keeps_best:
        log.warning(
            "exp_manager.checkpoint_callback_params.save_best_model=True (--best), but without validations, or with "
            "save_top_k=0, no model is kept as the best: the final .nemo will hold the last"
        )
    keeps_any = keeps_best or kept.save_last or kept.save_nemo_on_train_end
    if not (with_defaults.create_checkpoint_callback and keeps_any):
        log.warning("exp_manager keeps no checkpoint and no final .nemo: this run will leave no trained model")
    checkpoint = manager.get("resume_from_checkpoint")
    if checkpoint is not None:
        try:
            read_run_state(checkpoint)
        except ValueError as error:
            raise ConfigError(
                f"exp_manager.resume_from_checkpoint={checkpoint} is not a checkpoint: {error}"
            ) from error


def check_machine(trainer: MachineSettings) -> None:
    """Refuse a section `trainer` that asks for GPUs, nodes or processes that do not exist.

    Raises:
        ConfigError: one line with the key, its value and the fix.
    """
    if trainer.accelerator == "gpu" and torch.cuda.device_count() == 0:
        raise ConfigError("trainer.accelerator=gpu, but this machine has no GPU; set trainer.accelerator=cpu to use it")
    # A batch script often sets MASTER_ADDR for the srun that it lacks.
    is_by_hand = "MASTER_ADDR" in os.environ and ("NODE_RANK" in os.environ or "SLURM_NTASKS" not in os.environ)
    if trainer.num_nodes > 1 and not (is_by_hand or is_slurm_task() or any(c.detect() for c in CLUSTERS)):
        raise ConfigError(
            f"trainer.num_nodes={trainer.num_nodes}, but nothing has started processes on other nodes: start the "
            "script with srun or torchrun, or set trainer.num_nodes=1"
        )
    if environments.TorchElasticEnvironment.detect() and int(os.environ["LOCAL_WORLD_SIZE"]) != trainer.devices:
        raise ConfigError(
            f"{assigned('trainer.devices', trainer.devices)} must be {os.environ['LOCAL_WORLD_SIZE']}, as many "
            "processes as torchrun has started on this node (--nproc-per-node)"
        )
    layout, num_gpus = started_layout(), torch.cuda.device_count()
    if layout is None and int(os.environ.get("NODE_RANK") or 0) >= trainer.num_nodes:
        raise ConfigError(
            f"NODE_RANK={os.environ['NODE_RANK']}, but trainer.num_nodes={trainer.num_nodes}; set that to the number "
            "of nodes, or start the command with torchrun on each of them"
        )
    if layout is not None and is_slurm_task() and layout != (trainer.num_nodes, trainer.devices):
        raise ConfigError(
            f"{assigned('trainer.devices', trainer.devices)} and trainer.num_nodes={trainer.num_nodes}, but srun has "
            f"started {counted(layout[1], 'task')} on each of {counted(layout[0], 'node')}; ask for "
            f"--nodes={trainer.num_nodes} and --ntasks-per-node={trainer.devices}"
        )
    if is_slurm_task() and trainer.accelerator == "gpu" and 1 < num_gpus < trainer.devices:
        raise ConfigError(
            f"each of a node's {trainer.devices} tasks sees {num_gpus} GPUs, but needs to see one or all; ask for "
            f"--gpus-per-node={trainer.devices}"
        )


def _check_optimizer(cfg: DictConfig) -> None:
    optim, sched = cfg.model.optim, cfg.model.optim.get("sched")
    # NeMo drops some of the keys of Megatron's optimizers
    _check_made("model.optim", optim, AVAILABLE_OPTIMIZERS | dict.fromkeys(OF_MEGATRON))
    if sched is not None:
        by_step = {name: made for name, made in AVAILABLE_SCHEDULERS.items() if name != "ReduceLROnPlateau"}
        _check_made("model.optim.sched", sched, by_step)
        min_lr = ScheduleSettings.view(sched).min_lr
        # With constant steps, NeMo's cosine schedule is Megatron's, which rejects equal rates.
        must_differ = sched.name == "CosineAnnealing" and bool(sched.get("constant_steps"))
        if min_lr > optim.lr or (min_lr == optim.lr and must_differ):
            raise ConfigError(
                f"model.optim.sched.min_lr={min_lr} must be less than {assigned('model.optim.lr', optim.lr)}"
            )
    in_bf16 = cfg.model.megatron_amp_O2 and "bf16" in str(cfg.trainer.precision)
    own, sent_as = torch.bfloat16 if in_bf16 else torch.float32, optim.get("param_sync_dtype")
    if optim.get("contiguous_param_buffer") and sent_as is not None and str_to_dtype(sent_as) != own:
        raise ConfigError(f"model.optim.contiguous_param_buffer=True needs param_sync_dtype={own}, not {sent_as}")


def _check_made(section: str, settings: DictConfig, classes: Mapping[str, type | None]) -> None:
    """Refuse a name that NeMo does not know, and keys that the class of that name does not take."""
    if settings.get("name") not in classes:
        raise ConfigError(f"{section}.name={settings.get('name')} must be one of {', '.join(sorted(classes))}")
    made = classes[settings.name]
    if made is None or {"args", "params", "_target_"} & set(settings):  # the settings are in there
        return
    known = _arguments(made)
    for key in settings:
        if key not in {*known, "name", "sched", "monitor", "reduce_on_plateau", *DISTRIBUTED_OPTIMIZER_KEYS}:
            raise ConfigError(
                f"{section}.{key} is not a setting of {settings.name}, which has {', '.join(sorted(known))}; correct "
                f"it, or remove it (~{section}.{key})"
            )


def _arguments(made: type) -> set[str]:
    """Keyword arguments of a class, including those that it may forward to its base classes."""
    names = {name for above in made.__mro__ for name in inspect.signature(above.__init__).parameters}
    return names - {"self", "params", "optimizer", "args", "kwargs", "last_epoch", "defaults"}


def _check_data(model: DictConfig) -> None:
    data, num_per_step = model.data, model.rs.num_rollout_samples
    if not OmegaConf.is_config(data.data_prefix):
        form = "{train: [file], validation: [file], test: [file]}"
        raise ConfigError(f"model.data.data_prefix={data.data_prefix} must be {form}")
    more_sets = [name for name in data.data_prefix if str(name).startswith("validation_")]
    if isinstance(data.data_prefix, DictConfig) and more_sets:
        raise ConfigError(
            f"model.data.data_prefix.{more_sets[0]} is one validation set too many: name all files under validation"
        )
    try:
        counts = check_prompt_files(data)
        num_prompts, num_val_prompts = count_split_prompts(data)
        if num_val_prompts == 0:
            raise ValueError(
                f"model.data.splits_string={data.splits_string} leaves none of the {sum(counts.values())} prompts "
                "for validation; give it a larger share"
            )
    except (ValueError, AssertionError, NotImplementedError, RuntimeError, OSError) as error:
        raise ConfigError(str(error)) from error
    if data.get("drop_last", True):
        check_num_prompts(num_prompts, num_per_step)

"""Restoring models from `.nemo` archives, checkpoint names, batch sizes; re-exports the tensor helpers."""

import contextlib
import copy
import inspect
import os
import uuid
from pathlib import Path, PurePosixPath

import torch
from megatron.core import parallel_state
from megatron.core.num_microbatches_calculator import destroy_num_microbatches_calculator
from nemo.collections.nlp.models.nlp_model import NLPModel
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy, NLPFSDPStrategy, NLPSaveRestoreConnector
from nemo.utils.model_utils import ArtifactItem, ArtifactPathType
from omegaconf import DictConfig, OmegaConf, open_dict
from pytorch_lightning import Trainer
from torch.distributed.checkpoint.api import CheckpointException

from nemo_aligner.checkpoint.archive import CONFIG_FILE, extract, opened
from nemo_aligner.checkpoint.in_place import opened_in_place
from nemo_aligner.checkpoint.rounded_weights import round_when_loading
from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.checkpoint.weights import check_model, read_weights, reason_of
from nemo_aligner.common.log import log
from nemo_aligner.common.precision import is_only_dequantized
from nemo_aligner.compat.megatron import extra_states
from nemo_aligner.compat.nemo import checkpoint_format
from nemo_aligner.data.chat.shared_prompt import ADDED_PROMPT, TRAINED_PROMPT
from nemo_aligner.distributed.seeds import keeping_generators
from nemo_aligner.errors import ConfigError, naming
from nemo_aligner.models.misspelt_keys import check_placement, warn_of_misspelt_keys
from nemo_aligner.models.rope_of_archives import check_rope_scaling

WAS_FINE_TUNED = "hf_original.was_fine_tuned"  # in a model's config: its run began with the archive of another run


class CustomSaveRestoreConnector(NLPSaveRestoreConnector):
    """NeMo's connector for untrusted archives, which are extracted and checked by `checkpoint.archive`, never by NeMo.

    With `load_base_model_only`, a reward model is restored from an archive that has no head.
    """

    def __init__(self, *args, load_base_model_only: bool = False, **kwargs):
        super().__init__(*args, **kwargs)
        self.load_base_model_only = load_base_model_only
        self._bundled: dict[str, tuple[str, bytes]] = {}

    def restore_from(
        self, calling_cls, restore_path, override_config_path=None, map_location=None, strict=True,
        return_config=False, trainer=None, validate_access_integrity=True,
    ):  # fmt: skip
        """Like NeMo's, but `override_config_path` is a config or None.

        Raises:
            ConfigError: naming the member, key or parameter that is wrong, before any weights are loaded.
        """
        if return_config:
            return load_checkpoint_model_config(restore_path)
        without_head = _without_head() if self.load_base_model_only else contextlib.nullcontext()
        with opened_in_place(restore_path) as checkpoint, without_head:
            stored_cfg = checkpoint.config()
            cfg = stored_cfg if override_config_path is None else override_config_path
            check_rope_scaling(stored_cfg, cfg, checkpoint.where)
            is_dequantized = is_only_dequantized(stored_cfg)
            with naming(checkpoint.where):
                weights = read_weights(checkpoint.folder)
                if any("language_model." in name for name in weights.shapes):
                    raise ConfigError(
                        "its layers are NeMo's own, of before Megatron-Core; convert it with NeMo's script "
                        "convert_gpt_nemo_to_mcore.py"
                    )
                if weights.shapes and all(".adapter_layer." in name for name in weights.shapes):
                    raise ConfigError(
                        "it has only LoRA adapters; restore their base model, and pass this archive to its "
                        "load_adapters"
                    )
            if weights.format is None:
                weights.shapes = self.modify_state_dict(cfg, weights.shapes)
            with open_dict(cfg):  # the config of a saved archive must name the format of its weights
                cfg.dist_ckpt_format = checkpoint_format.FORMAT

            def check(model):
                extra_states.keep_where_missing(model, weights.shapes)
                with naming(checkpoint.where):
                    check_model(weights, model, strict, may_hold_more=self.load_base_model_only)
                in_bf16 = any(each.dtype == torch.bfloat16 for each in model.parameters())
                is_stochastic = OmegaConf.select(cfg, "rs.rounding") == "stochastic"
                if in_bf16 and weights.format and is_stochastic and not is_dequantized:
                    round_when_loading(model, StoredTensors(checkpoint.folder, cfg.num_layers, checkpoint.where))

            is_archive = self.model_extracted_dir is None
            self.model_extracted_dir = str(checkpoint.folder)
            building = _CheckedAfterBuilding(calling_cls, check)
            try:
                model = super().restore_from(
                    building, restore_path, cfg, map_location, strict, False, trainer, validate_access_integrity
                )
            except (CheckpointException, RuntimeError, ValueError) as error:
                if not building.is_done or isinstance(error, ConfigError):
                    raise
                raise ConfigError(f"{checkpoint.where}: the weights cannot be loaded ({reason_of(error)})") from error
            finally:
                if is_archive:
                    self.model_extracted_dir = None
            del model.sharded_state_dict
            artifacts = getattr(model, "artifacts", None) or {}
            self._bundled = {key: _read_artifact(item, checkpoint.folder) for key, item in artifacts.items()}
            if hasattr(model, "on_restore"):
                model.on_restore(checkpoint.folder, stored_cfg)
            return model

    def _handle_artifacts(self, model: NLPModel, nemo_file_folder: str) -> None:
        """Write the files that an archive bundles, such as the tokenizer's. NeMo would open the source again."""
        for key, item in model.artifacts.items():
            name, content = self._bundled.get(key) or _read_artifact(item, Path())
            Path(nemo_file_folder, name).write_bytes(content)
            item.hashed_path = f"nemo:{name}"

    @staticmethod
    def _unpack_nemo_file(path2file: str, out_folder: str, members=None) -> str:
        only = None if members is None else {str(PurePosixPath(member.name)) for member in members}
        extract(Path(path2file), Path(out_folder), f"the archive {path2file}", only)
        return out_folder


def _read_artifact(item: ArtifactItem, archive_folder: Path) -> tuple[str, bytes]:
    """Return the name in an archive and the content of a file that a model has registered."""
    name = Path(item.path).name
    if item.path_type == ArtifactPathType.LOCAL_PATH:
        return f"{uuid.uuid4().hex}_{name}", Path(item.path).read_bytes()
    name = name.removeprefix("nemo:")
    return name, (archive_folder / name).read_bytes()


class _CheckedAfterBuilding:
    """Proxy for a model class in NeMo's restore, which has no hook between building a model and loading weights."""

    def __init__(self, model_class, check):
        self.model_class, self.check, self.is_done = model_class, check, False
        self._set_model_restore_state = model_class._set_model_restore_state

    def from_config_dict(self, config, trainer):
        model = self.model_class.from_config_dict(config=config, trainer=trainer)
        if not parallel_state.is_initialized():  # as NeMo does later
            if trainer.strategy.launcher is not None:
                trainer.strategy.launcher.launch(lambda: None, trainer=trainer)
            trainer.strategy.setup_environment()
        self.check(model)
        self.is_done = True
        return model


@contextlib.contextmanager
def _without_head():
    """Context manager in which reward models do not request their head from a checkpoint."""
    from nemo_aligner.models.nlp.gpt.gpt_reward_model import GPTRewardModel

    before = GPTRewardModel.return_rm_head_in_state_dict
    GPTRewardModel.return_rm_head_in_state_dict = False
    try:
        yield
    finally:
        GPTRewardModel.return_rm_head_in_state_dict = before


def load_from_nemo(
    cls,
    model_cfg: DictConfig | None,
    trainer,
    strict: bool = True,
    modify_config_fn=None,
    restore_path: str | None = None,
    load_base_model_only: bool = False,
    return_updated_cfg: bool = False,
):
    """Restore a model of class `cls` from a `.nemo` archive or the folder it was extracted to.

    The tensors of an uncompressed `torch_dist` archive are read in place. Each process extracts all other files to its
    own temporary folder, which is removed when this returns or raises.

    Args:
        model_cfg: the config to build the model with; None uses the one in the archive.
        strict: whether the archive must hold nothing but the model's parameters. It must always hold all of them.
        modify_config_fn: called as `f(stored_cfg, model_cfg, add_cfg_to_tree=False)`, or without the last argument if
            it takes only two; returns the config to build the model with.
        load_base_model_only: restore a reward model from an archive without a head.
        return_updated_cfg: also return the config that was used.

    Raises:
        AssertionError: if `restore_path` does not exist.
        ConfigError: if it is not a complete checkpoint, does not match this model, or is unsafe to load; or if the
            trainer's strategy is none of NeMo's.
    """
    assert restore_path is not None and os.path.exists(restore_path), f"restore_path: {restore_path} does not exist"
    if not (parallel_state.is_initialized() or isinstance(trainer.strategy, (NLPDDPStrategy, NLPFSDPStrategy))):
        raise ConfigError(
            f"the trainer's strategy is a {type(trainer.strategy).__name__}, which sets up no process groups for "
            "Megatron; give Trainer(strategy=NLPDDPStrategy(), ...)"
        )
    if modify_config_fn is not None:
        takes_tree_flag = "add_cfg_to_tree" in inspect.signature(modify_config_fn).parameters
        extra = {"add_cfg_to_tree": False} if takes_tree_flag else {}
        model_cfg = modify_config_fn(load_checkpoint_model_config(restore_path), model_cfg, **extra)
    if model_cfg is None:
        model_cfg = load_checkpoint_model_config(restore_path)
        _forget_schedule_length(model_cfg)
    model_cfg = model_cfg.copy()
    with open_dict(model_cfg):
        model_cfg.pop("target", None)  # NeMo would build the class that wrote the archive instead of `cls`
    destroy_num_microbatches_calculator()  # NeMo requires all models of a process to share batch sizes
    with keeping_generators(), torch.inference_mode(False):
        model = NLPModel.restore_from.__func__(  # the policy's own method leads here
            cls,
            restore_path=restore_path,
            trainer=trainer,
            override_config_path=model_cfg,
            save_restore_connector=CustomSaveRestoreConnector(load_base_model_only=load_base_model_only),
            strict=strict,
        )
    model.restored_from = os.path.realpath(restore_path)
    return (model, model_cfg) if return_updated_cfg else model


def restore_from[Model](
    cls: type[Model],
    restore_path: str,
    override_config_path: DictConfig | str | None = None,
    map_location: object = None,
    strict: bool = True,
    return_config: bool = False,
    save_restore_connector: object = None,
    trainer: Trainer | None = None,
    validate_access_integrity: bool = True,
) -> Model | DictConfig:
    """Call `load_from_nemo` with the arguments of NeMo's `restore_from`. The trainer chooses the device.

    Raises:
        ConfigError: without a trainer, and as in `load_from_nemo`.
    """
    if return_config:
        return load_checkpoint_model_config(str(restore_path))
    if trainer is None:
        raise ConfigError(
            "restore_from and load_from_nemo need trainer=Trainer(strategy=NLPDDPStrategy(), ...); "
            "nemo_aligner.load_policy(path) builds one for you"
        )
    cfg = override_config_path
    if isinstance(cfg, str | os.PathLike):
        cfg = OmegaConf.load(cfg)
    if cfg is not None and "model" in cfg:
        cfg = cfg.model
    return load_from_nemo(cls, cfg, trainer, strict=strict, restore_path=str(restore_path))


def _forget_schedule_length(stored: DictConfig) -> None:
    """Remove `optim.sched.max_steps` from an archive's config, as it is the length of the run that wrote it."""
    with open_dict(stored):
        (OmegaConf.select(stored, "optim.sched") or {}).pop("max_steps", None)


def load_checkpoint_model_config(restore_path: str) -> DictConfig:
    """The model config stored in a `.nemo` archive or extracted folder.

    Without the expert parallelism of the run that wrote it, which would ask as many replicas of whoever loads it.

    Raises:
        ConfigError: if that is not a complete checkpoint, or no model can be built from its config.
    """
    with opened(restore_path, only={CONFIG_FILE}) as checkpoint:
        cfg = checkpoint.config()
    if cfg.get("expert_model_parallel_size"):
        cfg.expert_model_parallel_size = 1
    if "hf_base_model" in cfg and not str(cfg.get("target")).endswith(".ConvertedGPTModel"):
        with open_dict(cfg):  # another class than the converter's wrote it, so its weights may have been trained
            del cfg.hf_base_model
    return cfg


def load_and_override_model_config(
    restore_path: str, model_cfg_to_overwrite: DictConfig, remove_meta_info: bool = True
) -> DictConfig:
    """Load an archive's config, remove the fields marked in `overwrite_base_config`, and merge in the given config.

    The length of the previous run's learning-rate schedule is discarded first. If the given config has an `rs` section,
    so are that run's `rs` section and its recorded prompt.

    Raises:
        ConfigError: if the given config is no section, or as in `load_checkpoint_model_config` and
            `remove_overwritten_fields`.
    """
    return override_model_config(load_checkpoint_model_config(restore_path), model_cfg_to_overwrite, remove_meta_info)


def override_model_config(
    stored: DictConfig, model_cfg_to_overwrite: DictConfig, remove_meta_info: bool = True
) -> DictConfig:
    """As `load_and_override_model_config`, for a config that has been read. Changes neither argument."""
    if not OmegaConf.is_dict(model_cfg_to_overwrite):
        raise ConfigError(f"model={model_cfg_to_overwrite!r} must be a section with keys")
    check_placement(model_cfg_to_overwrite)
    stored = copy.deepcopy(stored)
    with open_dict(stored):
        if remove_meta_info:
            stored.pop("target", None)
            stored.pop("nemo_version", None)
        if "overwrite_base_config" in model_cfg_to_overwrite:
            fields = model_cfg_to_overwrite.overwrite_base_config
            if not OmegaConf.is_dict(fields):
                raise ConfigError(f"model.overwrite_base_config={fields!r} must be a section of true and false")
            remove_overwritten_fields(stored, fields)
        if "rs" in model_cfg_to_overwrite:
            if "rs" in stored:
                OmegaConf.update(stored, WAS_FINE_TUNED, True, force_add=True)
            for key in ("rs", TRAINED_PROMPT, ADDED_PROMPT):
                stored.pop(key, None)
    _forget_schedule_length(stored)
    warn_of_misspelt_keys(model_cfg_to_overwrite, stored)
    OmegaConf.set_struct(stored, False)
    merged = OmegaConf.merge(stored, model_cfg_to_overwrite)
    with open_dict(merged):
        merged.pop("overwrite_base_config", None)
        _keep_learned_positions(stored, merged)
        _choose_layers(model_cfg_to_overwrite, merged)
    return merged


def _choose_layers(given: DictConfig, merged: DictConfig) -> None:
    """A run gets Transformer Engine's layers if its own config asks for them, not because an archive names them."""
    if "own_layers" in given:
        return
    if "transformer_engine" in given or given.get("name"):
        merged.pop("own_layers", None)
    elif "rs" in given and merged.get("transformer_engine"):
        merged.own_layers = True


def _keep_learned_positions(stored: DictConfig, merged: DictConfig) -> None:
    """A model with a table of positions, such as GPT-2, has no others, whatever a configuration has by default."""
    has_table = stored.get("position_embedding_type", "learned_absolute") == "learned_absolute"
    length, wanted = stored.get("encoder_seq_length"), merged.get("encoder_seq_length")
    if not has_table or wanted == length or None in (wanted, length):
        return
    if wanted < length:
        raise ConfigError(
            f"model.encoder_seq_length={wanted}: the model has a table of {length} positions, so it must be {length}; "
            f"for shorter rows set model.data.seq_length={wanted}"
        )
    log.info(f"model.encoder_seq_length is {length}, as the model has a table of so many positions")
    merged.encoder_seq_length = length


def remove_overwritten_fields(base_config: DictConfig, overwrite_config: DictConfig) -> None:
    """Delete from `base_config`, in place, every field that is True in `overwrite_config` (nested booleans).

    Raises:
        ConfigError: for a value that is neither a boolean nor a section of booleans.
    """
    for key, value in overwrite_config.items():
        if key not in base_config:
            continue
        if isinstance(value, DictConfig):
            remove_overwritten_fields(base_config[key], value)
        elif isinstance(value, bool):
            if value:
                base_config.pop(key)
        else:
            raise ConfigError(f"model.overwrite_base_config.{key} is {value!r}; give true or false")

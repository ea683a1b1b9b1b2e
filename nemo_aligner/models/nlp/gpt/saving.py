"""Saves and restores the policy's state in `.nemo` archives and in a run's checkpoints."""

from pathlib import Path
from typing import Any

import torch
from megatron.core.dist_checkpointing.mapping import ShardedStateDict
from nemo.collections.nlp.parts.mixins.nlp_adapter_mixins import NLPAdapterModelMixin
from nemo.core.classes import ModelPT
from omegaconf import DictConfig

from nemo_aligner.checkpoint.added_weights import ADDED_WEIGHTS_KEY, append_added_weights, read_added_weights
from nemo_aligner.checkpoint.atomic_archive import writing_atomically
from nemo_aligner.checkpoint.finite import check_finite
from nemo_aligner.common.stored_files import FORMAT_KEY, SETTINGS_FORMAT
from nemo_aligner.distributed.agreement import wait_for_all_ranks
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.lora import adapters_of, sharded_adapters
from nemo_aligner.models.nlp.gpt.operations import operation
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.nlp.gpt.state_dicts import added_weights, load_added_weights_, share_added_weights_
from nemo_aligner.models.settings import ModelSettings
from nemo_aligner.package_info import __version__

_ADDED_STATE_KEY = "rs_added_optimizer_state"
_DEFAULT_SEED = 1234  # NeMo's, and that of configs/gpt_rs_actor.yaml


def save_to(policy: Policy, save_path: str | Path) -> None:
    """Atomically write a `.nemo` archive of the model, or of its adapters. Collective, as are its errors.

    Raises:
        ConfigError: if the path is a folder, or the base model of the adapters.
        NotFinite: if a weight is NaN or infinite.
        OSError: if a rank could not write.
    """
    wait_for_all_ranks("save_to")
    path = Path(save_path)
    if path.is_dir():
        raise ConfigError(f"{path} is a folder; give the archive's path, such as {path}/model.nemo")
    if policy.use_peft and str(path.resolve()) in (policy.restored_from, *policy.whole_archives):
        raise ConfigError(f"{path} is the base model, which the adapters alone would replace; give another path")
    policy.sampler.leave()  # inference has changed the config
    with operation(policy, changes_or_saves=True):
        check_finite(policy.named_parameters())
        _write_archive(policy, path)
    if not policy.use_peft:
        policy.whole_archives.add(str(path.resolve()))
        policy.learner.is_base_saved = True


def _write_archive(policy: Policy, path: Path) -> None:
    policy.is_saving_archive = True
    try:
        with writing_atomically(path, policy) as staged:
            ModelPT.save_to(policy, str(staged))
            if torch.distributed.get_rank() == 0:
                append_added_weights(staged, added_weights(policy))
    finally:
        policy.is_saving_archive = False


def save_base_to(policy: Policy, path: Path) -> None:
    """Write an archive of the model to which the policy's LoRA adapters were added. Collective."""
    policy.sampler.leave()
    peft = policy.cfg.peft
    parents = {adapter.parent for adapter in adapters_of(policy)}
    adapters = {parent: parent._modules.pop("adapter_layer") for parent in parents}
    policy.use_peft = False
    policy.cfg.peft = {"peft_scheme": "none"}
    try:
        _write_archive(policy, path)
    finally:
        policy.use_peft = True
        policy.cfg.peft = peft
        for parent, layer in adapters.items():
            parent._modules["adapter_layer"] = layer


def sharded_state_dict(policy: Policy, prefix: str = "") -> ShardedStateDict | None:
    """Return the sharded weights, or only the LoRA adapters. In `save_to`, None selects NeMo's adapter format."""
    if not policy.use_peft:
        return NLPAdapterModelMixin.sharded_state_dict(policy, prefix=prefix)
    return None if policy.is_saving_archive else sharded_adapters(policy)


def on_restore(policy: Policy, folder: Path, stored_cfg: DictConfig) -> None:
    """Finish restoring from the extracted archive in `folder`, whose own config is `stored_cfg`."""
    load_added_weights_(policy, read_added_weights(folder))
    share_added_weights_(policy)
    if ModelSettings.view(policy.cfg).seed not in (stored_cfg.get("seed"), _DEFAULT_SEED):
        policy.randomness.follow_model_seed()


def on_save_checkpoint(policy: Policy, checkpoint: dict[str, Any]) -> None:
    """Add the trainer's state, the settings that determine the run's results, and what a subclass has added."""
    super(NLPAdapterModelMixin, policy).on_save_checkpoint(checkpoint)
    checkpoint["rs_trainer"] = policy.rs_trainer_state
    checkpoint["rs_extra_state"] = policy.rs_extra_state
    checkpoint["rs_settings"] = policy.rs_settings and {FORMAT_KEY: SETTINGS_FORMAT, **policy.rs_settings}
    checkpoint["rs_version"] = __version__
    if weights := added_weights(policy):
        checkpoint[ADDED_WEIGHTS_KEY] = weights
        checkpoint[_ADDED_STATE_KEY] = policy.learner.added.state_dict()


def on_load_checkpoint(policy: Policy, checkpoint: dict[str, Any]) -> None:
    NLPAdapterModelMixin.on_load_checkpoint(policy, checkpoint)
    load_added_weights_(policy, checkpoint.get(ADDED_WEIGHTS_KEY, {}))
    policy.learner.added.load_state_dict(checkpoint.get(_ADDED_STATE_KEY, {}))

"""A configuration that passes the checks, its variations, and what the checks say of those that do not."""

import functools
import pickle
from pathlib import Path

import pytest
from hydra import compose, initialize_config_dir
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import OmegaConf

from nemo_aligner.configuration.config import RunConfig
from nemo_aligner.configuration.config_checks import check_rs_config
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.training import check_user_code
from nemo_aligner.run.user_code import UserCode

CONFIGS = Path(__file__).parents[2] / "configs"
OmegaConf.register_new_resolver("multiply", lambda x, y: x * y, replace=True)
OmegaConf.register_new_resolver("int_div", lambda x, y: x // y, replace=True)


WORKING = (
    "trainer.num_nodes=1", "trainer.devices=2", "trainer.accelerator=cpu", "trainer.precision=32",
    "pretrained_checkpoint.restore_from_path=model.nemo", "model.optim.name=adamw", "model.megatron_amp_O2=False",
    "model.data.data_prefix={train: [train.jsonl], validation: [val.jsonl], test: [val.jsonl]}",
    "model.rs.reward.target=reward.py:reward", "model.rs.num_rollout_samples=8",
    "model.rs.rollout_micro_batch_size=2", "model.global_batch_size=8", "model.micro_batch_size=2",
)  # fmt: skip


@functools.cache
def _composed(name: str) -> bytes:
    """Composing takes Hydra ten times as long as applying overrides to the result."""
    with initialize_config_dir(str(CONFIGS), version_base=None):
        return pickle.dumps(compose(name, overrides=[*WORKING]))


def config(*overrides: str, name: str = "gpt_rs_actor"):
    cfg = pickle.loads(_composed(name))
    ConfigLoaderImpl._apply_overrides_to_config(OverridesParser.create().parse_overrides([*overrides]), cfg)
    OmegaConf.resolve(cfg)
    return cfg


def check_all(cfg) -> None:
    """What a run checks before it loads a model."""
    settings = check_rs_config(cfg)
    with UserCode() as user_code:
        check_user_code(RunConfig(settings, cfg), user_code)


def refusal(*overrides: str) -> str:
    with pytest.raises(ConfigError) as error:
        check_all(config(*overrides))
    message = str(error.value)
    assert "\n" not in message
    return message

"""Chooses the device and precision settings of a policy outside a training run. Imports torch, but not NeMo."""

from collections.abc import Mapping, Sequence
from typing import Any

from nemo_aligner.common.device import current_device, lacks_bf16
from nemo_aligner.common.precision import EXACT, O2, is_bf16
from nemo_aligner.configuration.command_line import with_defaults
from nemo_aligner.distributed.launch.launcher import started_layout

IN_FLOAT32 = {"trainer.precision": 32, "model.megatron_amp_O2": False}
ON_A_CPU = {"trainer.accelerator": "cpu", **IN_FLOAT32}


def machine_settings(overrides: Sequence[str]) -> dict[str, object]:
    """Return the settings for this machine and launcher, by dotted key. Raises ConfigError for a wrong override."""
    num_nodes, devices = started_layout() or (1, 1)
    machine: dict[str, object] = {
        "trainer.num_nodes": num_nodes,
        "trainer.devices": devices,
        "model.optim.name": "adamw",
    }
    if current_device().type == "cpu":
        machine |= ON_A_CPU
    elif lacks_bf16():
        machine |= IN_FLOAT32
    return machine | {O2: is_bf16(policy_config(machine, overrides).trainer.precision)}


def conversion_precision(machine: Mapping[str, object]) -> str | None:
    """Return the precision in which a model is converted for a policy with these `machine_settings`."""
    return None if machine[O2] else EXACT


def policy_config(machine: Mapping[str, object], overrides: Sequence[str]) -> Any:
    """Return the default config with the machine's settings, and then the user's overrides."""
    return with_defaults("gpt_rs_actor", machine, overrides)

"""The files of a PEFT adapter. Imports nothing slow."""

from pathlib import Path

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin")  # PEFT loads the first that there is
NEEDS_PEFT = "is a PEFT adapter, which needs the package peft: pip install 'megatron-rs-aligner[peft]'"


def is_adapter(path: Path) -> bool:
    return (path / ADAPTER_CONFIG).is_file()

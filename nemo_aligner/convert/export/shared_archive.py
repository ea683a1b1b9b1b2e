"""Writes the `.nemo` archive that a run hands over, which keeps no more of the data's prompt than an export does."""

import shutil
from dataclasses import replace
from pathlib import Path

from omegaconf import OmegaConf

from nemo_aligner.checkpoint.archive import CONFIG_FILE, opened
from nemo_aligner.checkpoint.archive_copy import copy_archive
from nemo_aligner.convert.carried import Carried
from nemo_aligner.convert.export.options import PromptParts
from nemo_aligner.data.chat.shared_prompt import TRAINED_PROMPT, SharedPrompt

_LEFT_OUT = "left out of this archive, as it may be private"


def write_archive(source: Path, target: Path, parts: PromptParts) -> None:
    """Copy a run's archive. Unless `parts` is "all", its record of the prompt loses the text that only the data had."""
    with opened(source, only={CONFIG_FILE}) as archive:
        config = archive.config()
    recorded = SharedPrompt.from_saved(config.get(TRAINED_PROMPT))
    shared = recorded and _without_data(recorded, Carried.of_config(config).prompt)
    if parts == "all" or shared is None or shared == recorded:
        shutil.copyfile(source, target)
        return
    config[TRAINED_PROMPT] = shared.saved()
    copy_archive(source, target, {CONFIG_FILE: OmegaConf.to_yaml(config).encode()})


def _without_data(recorded: SharedPrompt, of_flags: SharedPrompt) -> SharedPrompt:
    """Return the record without the data's text. A new obstacle keeps `--with-prompt` from exporting only a part."""
    obstacles = dict(recorded.obstacles)
    shared = replace(recorded, obstacles=obstacles)
    if recorded.system not in (None, of_flags.system):
        shared = replace(shared, system=f"({_LEFT_OUT})")
        obstacles["the data's system message"] = _LEFT_OUT
    if list(recorded.examples) != list(of_flags.examples):
        shared = replace(shared, examples=of_flags.examples)
        obstacles["the data's example turns"] = _LEFT_OUT
    return shared

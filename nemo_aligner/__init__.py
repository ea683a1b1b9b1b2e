"""Rejection-sampling fine-tuning of NeMo / Megatron-Core GPT models."""

import importlib
from typing import TYPE_CHECKING

from wrapt import when_imported

from nemo_aligner.compat import hydra_help, imports, lazy_imports
from nemo_aligner.package_info import (  # noqa: F401
    __contact_emails__,
    __contact_names__,
    __description__,
    __download_url__,
    __homepage__,
    __keywords__,
    __license__,
    __package_name__,
    __repository_url__,
    __shortversion__,
    __version__,
)

if TYPE_CHECKING:  # for editors
    from nemo_aligner.commands.api.jobs import convert_model, evaluate, generate, score, train  # noqa: F401
    from nemo_aligner.commands.api.load_reward import load_reward  # noqa: F401
    from nemo_aligner.distributed.launch.quiet_terminal import log_to_file  # noqa: F401
    from nemo_aligner.run.load_policy import load_policy  # noqa: F401

_MODULES_OF_FUNCTIONS = {
    **dict.fromkeys(("train", "generate", "evaluate", "score", "convert_model"), "commands.api.jobs"),
    "load_policy": "run.load_policy",
    "load_reward": "commands.api.load_reward",
    "log_to_file": "distributed.launch.quiet_terminal",
}

lazy_imports.install_hook()
imports.install_hook()
when_imported("hydra._internal.utils")(hydra_help.apply)


@when_imported("nemo.collections.nlp")
def _adapt_nemo(_) -> None:
    """Adapt NeMo to this machine whenever it is imported, before this package or after it."""
    from nemo_aligner import compat

    compat.apply()  # before the imports below, which need it

    from nemo_aligner.checkpoint.log_folder import starting_in
    from nemo_aligner.common.secrets import hidden_arguments
    from nemo_aligner.compat.nemo import command_log, gpt_settings, no_transformer_engine, resume
    from nemo_aligner.layers.all_heads_norm import AllHeadsNorm
    from nemo_aligner.layers.config import GPTConfig, is_beyond_nemo
    from nemo_aligner.layers.customize import customize_
    from nemo_aligner.layers.norm import Norm
    from nemo_aligner.layers.sharded_module import ShardedModule
    from nemo_aligner.layers.spec import get_block_spec

    gpt_settings.apply(GPTConfig, customize_)
    no_transformer_engine.apply(get_block_spec, is_beyond_nemo, (Norm, AllHeadsNorm, ShardedModule))
    resume.start_runs_in(starting_in)
    command_log.log_only(hidden_arguments)


def __getattr__(name: str):
    """The public functions, imported when they are asked for: with NeMo or pandas, that takes seconds."""
    if name in _MODULES_OF_FUNCTIONS:
        return getattr(importlib.import_module(f"{__name__}.{_MODULES_OF_FUNCTIONS[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*globals(), *_MODULES_OF_FUNCTIONS]

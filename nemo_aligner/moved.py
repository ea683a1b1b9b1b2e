"""Modules that have moved answer from their old places, too: scripts of an earlier version import them there."""

import importlib
import sys
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

# Old place: new place, both within this package.
MOVED = {
    "algorithms.advantages": "sampling.advantages",
    "algorithms.first_estimate": "sampling.first_estimate",
    "algorithms.journal": "sampling.journal",
    "algorithms.legacy_rollouts": "sampling.legacy_rollouts",
    "algorithms.rollout_lines": "sampling.rollout_lines",
    "algorithms.rollout_phase": "sampling.phase",
    "algorithms.rollout_store": "sampling.store",
    "algorithms.saved_rollout": "sampling.saved_rollout",
    "algorithms.selection": "sampling.selection",
    "rewards.chat_client": "endpoints.client",
    "rewards.chat_options": "endpoints.options",
    "rewards.chat_service": "endpoints.service",
    "rewards.refusals": "endpoints.refusals",
    "algorithms.python_reward_server": "rewards.function_server",
    "servers.triton_endpoint": "servers.endpoint",
    "utils.config_checks": "run.config_checks",
    "utils.errors": "errors",
    "utils.interpolations": "run.interpolations",
    "utils.nemo_archive": "checkpoint.archive",
    "utils.rank_failure": "distributed.rank_failure",
    "utils.run_lock": "run.run_lock",
    "utils.termination": "distributed.termination",
    "utils.value_checks": "servers.value_rules",
    "utils.value_rules": "servers.value_rules",
}
_PACKAGE = __name__.rpartition(".")[0]


class _OldPlaces(MetaPathFinder, Loader):
    """Finds a module under its old name: an empty one that takes every name from the module at the new place."""

    def find_spec(self, fullname: str, path: object, target: ModuleType | None = None) -> ModuleSpec | None:
        is_ours = fullname.removeprefix(f"{_PACKAGE}.") in MOVED
        return ModuleSpec(fullname, self) if is_ours else None

    def exec_module(self, module: ModuleType) -> None:
        new_place = MOVED[module.__name__.removeprefix(f"{_PACKAGE}.")]
        module.__getattr__ = partial(getattr, importlib.import_module(f"{_PACKAGE}.{new_place}"))


def keep_old_places() -> None:
    """Let the modules be imported from their old places; those that exist are found first."""
    sys.meta_path.append(_OldPlaces())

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
    "algorithms.distance": "monitoring.distance",
    "algorithms.example_watch": "monitoring.example_watch",
    "algorithms.first_estimate": "sampling.first_estimate",
    "algorithms.health": "monitoring.health",
    "algorithms.held_out_watch": "monitoring.held_out_watch",
    "algorithms.journal": "sampling.journal",
    "algorithms.legacy_rollouts": "sampling.legacy_rollouts",
    "algorithms.memory_peaks": "monitoring.memory_peaks",
    "algorithms.python_reward_server": "rewards.functions.server",
    "algorithms.rollout_lines": "sampling.rollout_lines",
    "algorithms.rollout_log": "monitoring.rollout_log",
    "algorithms.rollout_metrics": "monitoring.rollout_metrics",
    "algorithms.rollout_phase": "sampling.phase",
    "algorithms.rollout_store": "sampling.store",
    "algorithms.run_settings": "configuration.run_settings",
    "algorithms.saved_rollout": "sampling.saved_rollout",
    "algorithms.selection": "sampling.selection",
    "algorithms.selection_watch": "monitoring.selection_watch",
    "algorithms.step_clock": "monitoring.step_clock",
    "algorithms.step_profile": "monitoring.step_profile",
    "algorithms.step_report": "monitoring.step_report",
    "algorithms.summaries": "monitoring.summaries",
    "algorithms.text_watch": "monitoring.text_watch",
    "convert.export_config": "convert.export.config",
    "convert.export_extras": "convert.export.extras",
    "convert.export_precision": "convert.export.precision",
    "convert.export_prompt": "convert.export.prompt",
    "convert.export_sampling": "convert.export.sampling",
    "convert.export_tokenizer": "convert.export.tokenizer",
    "convert.into_original": "convert.export.into_original",
    "convert.merge_lora": "convert.export.merge_lora",
    "convert.model_card": "convert.export.model_card",
    "convert.modelfile": "convert.export.modelfile",
    "convert.mxfp4": "hf_weights.mxfp4",
    "convert.nemo_to_hf": "convert.export.nemo_to_hf",
    "convert.peft_adapters": "convert.export.peft_adapters",
    "convert.safetensors_files": "convert.export.safetensors_files",
    "convert.stop_strings": "convert.export.stop_strings",
    "layers.gated_attention": "layers.attention_layer",
    "legacy.config_file": "resolver.legacy_config_file",
    "legacy.jobs": "offline.legacy_jobs",
    "legacy.logs": "report.legacy_logs",
    "legacy.outputs": "offline.legacy_outputs",
    "legacy.reward_identity": "rewards.legacy_identity",
    "legacy.rollouts": "sampling.legacy_rollouts",
    "legacy.run_folder": "storage.legacy_run_folder",
    "legacy.run_settings": "configuration.legacy_settings",
    "legacy.scores": "offline.legacy_scores",
    "offline.released_outputs": "offline.legacy_outputs",
    "rewards.arguments": "rewards.functions.call",
    "rewards.attribute_use": "rewards.environments.attribute_use",
    "rewards.chat_client": "endpoints.client",
    "rewards.chat_options": "endpoints.options",
    "rewards.chat_service": "endpoints.service",
    "rewards.environment_objects": "rewards.environments.objects",
    "rewards.environment_state": "rewards.environments.state",
    "rewards.function_process": "rewards.functions.process",
    "rewards.function_server": "rewards.functions.server",
    "rewards.function_workers": "rewards.functions.instances",
    "rewards.functions.find": "rewards.find_function",
    "rewards.functions.texts": "rewards.texts",
    "rewards.functions.trl": "rewards.trl",
    "rewards.graders.answers": "rewards.extraction.answers",
    "rewards.graders.choices": "rewards.extraction.choices",
    "rewards.graders.code_tasks": "rewards.extraction.code_tasks",
    "rewards.graders.equal_values": "rewards.extraction.equal_values",
    "rewards.graders.fences": "rewards.extraction.fences",
    "rewards.graders.latex_numbers": "rewards.extraction.latex_numbers",
    "rewards.graders.literals": "rewards.extraction.literals",
    "rewards.graders.number_words": "rewards.extraction.number_words",
    "rewards.graders.phrases": "rewards.extraction.phrases",
    "rewards.graders.prose": "rewards.extraction.prose",
    "rewards.graders.rationals": "rewards.extraction.rationals",
    "rewards.graders.restatements": "rewards.extraction.restatements",
    "rewards.graders.right_answers": "rewards.extraction.right_answers",
    "rewards.graders.units": "rewards.extraction.units",
    "rewards.graders.values": "rewards.extraction.values",
    "rewards.legacy_tag": "rewards.functions.legacy_tag",
    "rewards.live_environment": "rewards.environments.live",
    "rewards.model_inputs": "rewards.reward_models.inputs",
    "rewards.model_loading": "rewards.reward_models.loading",
    "rewards.model_server": "rewards.reward_models.server",
    "rewards.object_state": "rewards.environments.object_state",
    "rewards.opening_tag": "rewards.functions.opening_tag",
    "rewards.python_reward": "rewards.functions.scorer",
    "rewards.reasoning_view": "rewards.functions.reasoning_view",
    "rewards.refusals": "endpoints.refusals",
    "rewards.remote_reward": "rewards.reward_models.client",
    "rewards.reward_models.classifier_server": "rewards.classifier_server",
    "rewards.scoring": "rewards.functions.scoring",
    "rewards.stored_environments": "rewards.environments.stored",
    "rewards.trial": "rewards.functions.trial",
    "rewards.worker": "rewards.functions.worker",
    "run.checksums": "storage.checksums",
    "run.claim": "storage.claim",
    "run.combinations": "configuration.combinations",
    "run.command_line": "configuration.command_line",
    "run.config": "configuration.config",
    "run.config_checks": "configuration.config_checks",
    "run.continuing": "configuration.continuing",
    "run.converting": "loading.converting",
    "run.fast_imports": "launch.fast_imports",
    "run.interpolations": "configuration.interpolations",
    "run.launcher": "launch.launcher",
    "run.memory": "memory.estimates",
    "run.memory_inputs": "memory.inputs",
    "run.memory_plan": "memory.plan",
    "run.model_cache": "loading.model_cache",
    "run.model_size": "memory.model_size",
    "run.outputs": "storage.outputs",
    "run.pretrained": "loading.pretrained",
    "run.pretrained_config": "loading.pretrained_config",
    "run.quiet_terminal": "launch.quiet_terminal",
    "run.resumed_rules": "configuration.resumed_rules",
    "run.run_folder": "storage.run_folder",
    "run.run_lock": "storage.run_lock",
    "run.settings": "configuration.settings",
    "run.stored_code": "configuration.stored_code",
    "run.trained": "loading.trained",
    "run.typed_text": "configuration.typed_text",
    "servers.triton_endpoint": "servers.endpoint",
    "utils.config_checks": "configuration.config_checks",
    "utils.errors": "errors",
    "utils.interpolations": "configuration.interpolations",
    "utils.nemo_archive": "checkpoint.archive",
    "utils.rank_failure": "distributed.rank_failure",
    "utils.run_lock": "storage.run_lock",
    "utils.termination": "distributed.termination",
    "utils.value_checks": "servers.value_rules",
    "utils.value_rules": "servers.value_rules",
}
_PACKAGE = __name__.rpartition(".")[0]


class _OldPlaces(MetaPathFinder, Loader):
    """Finds a module under its old name: an empty one that takes every name from the module at the new place."""

    def find_spec(self, fullname: str, path: object, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname == f"{_PACKAGE}.legacy":  # all its modules have moved, so it is an empty namespace package
            return ModuleSpec(fullname, None, is_package=True)
        is_ours = fullname.removeprefix(f"{_PACKAGE}.") in MOVED
        return ModuleSpec(fullname, self) if is_ours else None

    def exec_module(self, module: ModuleType) -> None:
        new_place = MOVED[module.__name__.removeprefix(f"{_PACKAGE}.")]
        moved = importlib.import_module(f"{_PACKAGE}.{new_place}")
        module.__getattr__ = partial(getattr, moved)
        module.__all__ = getattr(moved, "__all__", [name for name in vars(moved) if not name.startswith("_")])


def keep_old_places() -> None:
    """Let the modules be imported from their old places; those that exist are found first."""
    sys.meta_path.append(_OldPlaces())

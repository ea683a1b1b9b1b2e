"""Recognizes a run's data, models and code by their content, wherever they are. Imports neither torch nor NeMo.

A run's record of its inputs has these keys:

    train.N, validation.N    the fingerprint of each data file, counted from 0
    model, base_model, chat_template    the `model_digest` of each that was local when the run began
    reward.NAME, tools    a digest or a description of the code
    model_class    its name
    revisions    under the keys of code, the `Revision` of each of its functions
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from nemo_aligner.checkpoint.hf_weights.adapter_files import is_adapter
from nemo_aligner.checkpoint.hf_weights.model_paths import is_run
from nemo_aligner.commands.resolver.train_request import TrainRequest, files_in
from nemo_aligner.common import migration
from nemo_aligner.common.log import log
from nemo_aligner.common.settings import value_at
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.loading.model_digest import model_digest
from nemo_aligner.run.loading.options import BASE_MODEL, CHAT_TEMPLATE, EXPERT_LORA_LAYOUT
from nemo_aligner.run.loading.pretrained import KEEPS_ITS_MODEL, has_kept_archive, is_same_model
from nemo_aligner.run.storage.run_folder import stored_inputs

FILES = "model.data.data_prefix"
_PRETRAINED = "pretrained_checkpoint.restore_from_path"
_KEYS_OF_MODELS = {_PRETRAINED: "model", BASE_MODEL: "base_model", CHAT_TEMPLATE: "chat_template"}
_IN_WORDS = {
    _PRETRAINED: "model",
    BASE_MODEL: "--base-model",
    CHAT_TEMPLATE: "--chat-template",
    EXPERT_LORA_LAYOUT: "--expert-lora-layout",
    FILES: "dataset",
    "model.rs.reward.target": "reward",
}


def another_run(folder: Path, key: str, earlier_value: object) -> ConfigError:
    """Return the error for a command whose setting `key` makes it another run than the one in `folder`."""
    name = _IN_WORDS.get(key, key)
    unset = "several rewards, or none" if name == "reward" else f"no {name}"
    difference = unset if earlier_value is None else f"another {name}, {earlier_value}"
    return ConfigError(f"{folder} holds a run with {difference}, which this one would continue; give another --run")


def earlier_inputs(request: TrainRequest) -> dict[str, Any]:
    """Return the record of the inputs with which a run's newest weights were trained; empty for a new run."""
    number, stored = stored_inputs(request.folder)
    return migration.upgraded_inputs(stored, number, earlier_files(request.earlier))


def with_recognized_model(request: TrainRequest) -> TrainRequest:
    """Return the request with the name under which the resumed run keeps its converted model, if it keeps one.

    Raises:
        ConfigError: if the run began with another model, base model or chat template.
    """
    earlier = request.earlier
    if earlier is None:
        return request
    recorded = earlier_inputs(request)
    for key, name in _models_of(request).items():
        before = value_at(earlier, key)
        if before == name or (before and name and is_same_model(before, name, request.folder)):
            continue
        digest = recorded.get(_KEYS_OF_MODELS[key]) or model_digest(before)
        if digest is None and before and name:
            raise ConfigError(f"{another_run(request.folder, key, before)}, or name it so if it is the same one")
        if digest is None or digest != model_digest(name):
            raise another_run(request.folder, key, before)
    if (layout := value_at(earlier, EXPERT_LORA_LAYOUT)) != request.draft[EXPERT_LORA_LAYOUT]:
        raise another_run(request.folder, EXPERT_LORA_LAYOUT, layout)
    _warn_of_edited_model(request.model, recorded.get("model"))
    before = value_at(earlier, _PRETRAINED)
    return replace(request, model=before) if has_kept_archive(before, request.folder) else request


def _warn_of_edited_model(name: str, digest: str | None) -> None:
    # Another run's folder gets new checkpoints, and an adapter has a warning of its own.
    if digest is None or is_run(Path(name)) or is_adapter(Path(name)) or not is_first_process():
        return
    if model_digest(name) not in (None, digest):
        log.warning(f"{name} {KEEPS_ITS_MODEL}")


def data_and_models(request: TrainRequest, earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a command's data files and models, in a form that can be compared with `earlier`.

    A run goes on with the models that it began with, so their entries never change.
    """
    data = request.draft.settings.model.data
    inputs: dict[str, Any] = {
        key: RecordFile(path, data.encoding, data.delimiter).fingerprint_like(earlier.get(key))
        for key, path in data_files(request).items()
    }
    for setting, name in _models_of(request).items():
        key = _KEYS_OF_MODELS[setting]
        if digest := earlier.get(key) or model_digest(name):
            inputs[key] = digest
    return inputs


def data_files(request: TrainRequest) -> dict[str, str]:
    """Return the paths of a command's data files, by their keys in the record."""
    return _by_key(list(request.data.trained), list(request.data.validation))


def earlier_paths(request: TrainRequest, earlier: Mapping[str, Any], inputs: Mapping[str, Any]) -> dict[str, str]:
    """Return the path by which the resumed run has named each of the command's data files, if it had that file.

    It had a file if the content is the same, or if both paths lead to one file, which may have been edited.
    """
    before = earlier_files(request.earlier)
    return {
        path: before[key]
        for key, path in data_files(request).items()
        if key in before and (earlier.get(key) == inputs[key] or Path(before[key]).resolve() == Path(path).resolve())
    }


def _models_of(request: TrainRequest) -> dict[str, str | None]:
    return {key: request.draft[key] for key in _KEYS_OF_MODELS} | {_PRETRAINED: request.model}


def earlier_files(earlier: DictConfig | None) -> dict[str, str]:
    """Return the paths of the data files in a run's saved settings, by their keys in the record."""
    if earlier is None:
        return {}
    return _by_key(*files_in(value_at(earlier, FILES), earlier.model.data))


def _by_key(trained: list[str], validation: list[str]) -> dict[str, str]:
    splits = {"train": trained, "validation": validation}
    return {f"{split}.{number}": path for split, paths in splits.items() for number, path in enumerate(paths)}

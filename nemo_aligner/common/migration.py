"""Converts what earlier releases stored to today's form, so that no other module has to know their formats.

Everything is converted in memory as it is read. So no stored file is rewritten, read-only data opens, and a kill loses
nothing. Format 1 is that of 0.7.0 to 0.14.0, and older data has no number; see `stored_files.py`. Settings of format 2
are from 0.15.0.
"""

import contextlib
import hashlib
import json
import pickle
import re
import zipfile
import zlib
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from nemo_aligner.common.log import note, note_once, warn_once
from nemo_aligner.common.stored_files import (
    FORMAT_KEY,
    INPUTS_FORMAT,
    SETTINGS_FORMAT,
    check_format,
    read_numbered_record,
    read_record,
)

# Settings with which 0.14.0 and earlier releases imitated older ones.
_READING, _TARGETS = "model.data.legacy_reading", "model.data.legacy_targets"
_RETIRED_KEYS = (_READING, _TARGETS, "trainer.rs.legacy_exit_codes")
_RETIRED_RULES = ("auto_0.5", "as_sent")  # values of a reward's `sees` and an environment's `add_reward`
TAG_FINDINGS = "opening_tag_*.json"  # in the folder of a run or job: whether a reward got the opening reasoning tag
_ENVIRONMENT = "model.rs.environment"
# What runs did before these settings existed.
_BEFORE_THEIR_KEYS = {
    "model.rs.retry.rounds": 0,
    "model.rs.selection.skip_unsolved": False,
    "model.rs.selection.skip_failed": False,
    "model.data.skip_validation_prompts": False,
    "model.rs.rounding": "nearest",
    "model.rs.sft_batch_size": None,
}
_FORMAT_OF_0_15 = 2
_SKIP_FAILED = "model.rs.selection.skip_failed"
_UP_TO_0_15 = {"model.data.drop_last": True, "model.data.assistant_turns": "last", "model.data.context_columns": False}
_JOB_RULES_UP_TO_0_15 = {"context_columns": False, "skip_failed": "binary"}
# Up to 0.14.0, these modules stood at the top of the package.
_NEW_PARENTS = {
    "checkpoint": "hf_weights",
    "commands": "api resolver self_test",
    "common": "caller cgroup command_advice device disk flag_names hub literal_text log new_process open_files "
    "overrides precision rounding settings stored_files tensors terminal weight_scale words",
    "data": "chat labels reference_column rollout word_boundaries",
    "distributed": "launch workers",
    "monitoring": "report",
    "run": "loading memory storage",
    "servers": "endpoints",
}
_MOVED = {
    **{name: f"{parent}.{name}" for parent, names in _NEW_PARENTS.items() for name in names.split()},
    "layers.masks": "data.masks",
    "rewards.environment_state": "rewards.environments.state",
    "run.policy.load_policy": "run.load_policy.load_policy",
}
# A job finds these settings itself, so its user cannot restore the values that an earlier release has found.
_FOUND_BY_A_JOB = {"labelled column", "answer marks", "environment"}
_ENDING_OF_PICKLE = re.compile(rb"\n0\.13\.0 ([0-9a-f]{64})\Z")  # of 0.14.0; unpickling ignores it


# Checkpoints and config files


def upgraded_settings(stored: Mapping[str, Any], checkpoint: Path) -> dict[str, Any]:
    """Return a checkpoint's settings by dotted key, with those that its release applied without storing them.

    Raises:
        ConfigError: if a later release has written them.
    """
    settings = dict(stored)
    check_format(number := settings.pop(FORMAT_KEY, 0), SETTINGS_FORMAT, checkpoint)
    if number == SETTINGS_FORMAT:
        return settings
    settings = _UP_TO_0_15 | settings
    if settings.get(_SKIP_FAILED) is True:
        settings[_SKIP_FAILED] = "binary"
    if number == _FORMAT_OF_0_15:
        return settings
    implicit: dict[str, object] = {**_BEFORE_THEIR_KEYS}
    if "trainer.precision" not in stored and _READING not in stored:  # up to 0.2.0
        implicit["model.data.system_column"] = False
    if stored.get(f"{_ENVIRONMENT}.target") and f"{_ENVIRONMENT}.num_at_once" in stored:  # 0.3.0 had no such weight
        implicit[f"{_ENVIRONMENT}.reward_weight"] = 0.0
    for key in (key for key, view in stored.items() if key.endswith(".sees") and view == "full"):
        settings[key] = _full_view(checkpoint.parent.parent, stored.get(f"{key.removesuffix('sees')}target"))
    return implicit | {key: value for key, value in settings.items() if not _is_retired(key, value)}


def _full_view(folder: Path, target: object) -> str:
    """Return the view for which "full" stood in a run or job of 0.14.0 or earlier, by the outcome of its trial."""
    saved = (read_record(file) for file in sorted(folder.glob(TAG_FINDINGS), key=lambda file: file.stat().st_mtime))
    name = "pattern" if str(target).endswith("texts.Pattern") else target
    findings = [None, *(each.get("finding") for each in saved if each.get("reward") == name)]
    return "full_without_tag" if findings[-1] in ("adds", "without", "likely_without") else "full_with_tag"


def mention_other_rules(stored: Mapping[str, Any]) -> None:
    """Log a note if the run whose checkpoint has the `stored` settings has read or scored its rows by other rules."""
    if FORMAT_KEY not in stored and stored.get(_TARGETS, True):
        note_once(
            "this run began with version 0.7.0 or earlier; any further step reads rows, builds SFT targets and calls "
            "rewards by today's rules. If a reward must see the reasoning, give --reward-sees full; to add an "
            "environment's get_reward, give --environment-weight 1"
        )


def upgrade_config(content: dict[str, Any], path: Path) -> None:
    """Remove the format number and the retired settings from the content of a YAML file, in place.

    Raises:
        ConfigError: if a later release has written the file.
    """
    check_format(content.pop(FORMAT_KEY, 0), SETTINGS_FORMAT, path)
    for key, value in _remove_retired(content).items():
        if value:
            warn_once(f"{path}: {key}={value} no longer exists and is ignored; see Upgrading in the changelog")


def upgrade_run_config(content: dict[str, Any], path: Path) -> None:
    """Upgrade the YAML file that a run has saved, in place, and add what the run did before it had these settings."""
    check_format(number := content.pop(FORMAT_KEY, 0), SETTINGS_FORMAT, path)
    if number < SETTINGS_FORMAT:
        content["model"].setdefault("data", {}).setdefault("context_columns", False)
    if number < _FORMAT_OF_0_15:
        _remove_retired(content)
        content["model"]["rs"].setdefault("rounding", "nearest")  # before 0.10.0
        content["model"]["data"].setdefault("labelled_column", "")  # before 0.11.0, rows without a label were kept


def _remove_retired(section: dict[str, Any], prefix: str = "") -> dict[str, object]:
    """Remove the retired settings from a nested config, in place, and return them by dotted key."""
    removed = {}
    for name, value in list(section.items()):
        if _is_retired(key := f"{prefix}{name}", value):
            removed[key] = section.pop(name)
        elif isinstance(value, dict):
            removed |= _remove_retired(value, f"{key}.")
    return removed


def _is_retired(key: str, value: object) -> bool:
    return key in _RETIRED_KEYS or (key.endswith((".sees", ".add_reward")) and value in _RETIRED_RULES)


def current_target(target: str) -> str:
    """Return today's import path of a function or class that stored settings or a pickle name by `target`."""
    for old, new in _MOVED.items():
        if f"{target}.".startswith(f"nemo_aligner.{old}."):
            return target.replace(f"nemo_aligner.{old}", f"nemo_aligner.{new}", 1)
    return target


# Archives


def upgrade_archive_config(config: dict[str, Any], names: Collection[str], folder: Path) -> None:
    """Upgrade the config of a `.nemo` archive in place. The archive has the files `names`, some of them in `folder`."""
    _remove_retired(config, "model.")
    with contextlib.suppress(  # the config is checked afterwards, and an export can do without the original files
        LookupError, AttributeError, TypeError, ValueError, OSError, zipfile.BadZipFile, zlib.error
    ):
        files = config["tokenizer"]["files"]
        name = str(files["original_zip"]).removeprefix("nemo:")
        if name not in names:  # releases before 0.8.0 keep the key when they save a newer archive, but not the file
            del files["original_zip"]
            return
        with zipfile.ZipFile(folder / name) as originals, originals.open("config.json") as file:
            original = json.loads(file.read(2**24))
        for section in (original, original.get("text_config") or {}):  # 0.8.0 and 0.9.0 did not note a quantization
            if found := section.get("quantization_config") or section.get("compression_config"):
                config["hf_original"].setdefault("quantization", found.get("quant_method") or "a quantized format")


# Data files


def sampled_fingerprint(paths: Iterable[str]) -> list[list[int]]:
    """Return the size and the checksum of each file as 0.14.0 stored them. Up to 4 MB, they equal today's."""
    fingerprint, piece_bytes = [], 2**16
    for path in paths:
        checksum, size = 0, Path(path).stat().st_size
        with open(path, "rb") as file:
            for start in range(0, size, max(piece_bytes, size // 64)):
                file.seek(start)
                checksum = zlib.crc32(file.read(piece_bytes), checksum)
        fingerprint.append([size, checksum])
    return fingerprint


# Run folders


def settings_of_run(own: Path, copy: Path) -> Path:
    """Return the YAML file with a run's settings: its `own`, or before 0.6.0 the `copy` next to its folder."""
    return own if own.exists() else copy


def upgraded_inputs(stored: Mapping[str, Any], number: int, files: Mapping[str, str]) -> dict[str, Any]:
    """Return a record of a run's code and data with today's keys. Up to the format `number` 1, they were phrases.

    Graders whose versions the run has not recorded are added.

    Args:
        files: the paths of the run's data files, by today's keys.
    """
    if number == INPUTS_FORMAT:
        return dict(stored)
    upgraded = {key: stored[f"the file {path}"] for key, path in files.items() if f"the file {path}" in stored}
    for phrase, value in stored.items():
        if phrase == "revisions":
            upgraded[phrase] = {_key_of_code(name): revisions for name, revisions in value.items()}
        elif not phrase.startswith("the file "):
            upgraded[_key_of_code(phrase)] = value
    with_other_verdicts = ("math", "exact_match", "label", "multiple_choice", "majority_vote", "python_tests")
    return {f"reward.{grader}": "before 0.12.0" for grader in with_other_verdicts} | upgraded


def _key_of_code(phrase: str) -> str:
    fixed = {
        "the code of the tools": "tools",
        "the model class": "model_class",
        "the code of the environment's get_reward": "reward.environment",
    }
    return fixed.get(phrase) or f"reward.{phrase.removeprefix('the code of ')}"


def converted_model(model: str | Path, folder: Path) -> Path | None:
    """Return the `.nemo` file in `folder` that 0.1.0 converted `model` to; None if there is none."""
    path = folder / f"{Path(model).stem}.nemo"
    return path if path.exists() else None


# Functions that a Python program has given


class Unpickler(pickle.Unpickler):
    """Unpickles a user's functions, also if they refer to this library's names by the modules of an earlier release."""

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(current_target(f"{module}.{name}").removesuffix(f".{name}"), name)


def ending_of_pickle(code: object, job: Path, pickles: Iterable[Path]) -> bytes:
    """Return what 0.14.0 appended to the pickle of `code`, if that release began the job; otherwise nothing.

    The job's saved responses and rewards are recognized by the digest of the whole pickle.

    Args:
        job: a run's folder, or the output of another command.
        pickles: those that earlier calls have left. Only a run keeps them.
    """
    records = [*job.glob("partial/*/job.json"), job.parent / f"{job.name}.partial/job.json"]
    records.append(job.parent / f".scoring-{job.name}/rules.json")
    has_format_1 = any(read_numbered_record(record, SETTINGS_FORMAT)[0] == 1 for record in records)
    if has_format_1 or any(_ENDING_OF_PICKLE.search(path.read_bytes()) for path in pickles):
        import cloudpickle

        with contextlib.suppress(Exception):  # an object's own pickling can raise anything
            return b"\n0.13.0 " + hashlib.sha256(cloudpickle.dumps(code)).hexdigest().encode()
    return b""


def digest_of_pickle(pickled: bytes, digest: str) -> str:
    """Return the `digest` of a stored pickle in the form under which its release has saved responses and rewards."""
    ending = _ENDING_OF_PICKLE.search(pickled)
    return digest if ending is None else f"{ending[1].decode()}+{digest[:16]}"


# Jobs


def read_rules(path: Path) -> dict[str, Any]:
    """Return the content of a job's rules.json; empty if there is none. Raises ConfigError for a later format."""
    number, stored = read_numbered_record(path, SETTINGS_FORMAT)
    if number == SETTINGS_FORMAT or not stored:
        return stored
    if number == _FORMAT_OF_0_15:
        return stored | _JOB_RULES_UP_TO_0_15
    sees = {reward: view for reward, view in stored["sees"].items() if view not in _RETIRED_RULES}
    sees |= {key: _full_view(path.parent, key.partition("=")[2]) for key, view in sees.items() if view == "full"}
    return {"sees": sees, "environment_weight": stored["environment_weight"], **_JOB_RULES_UP_TO_0_15}


def read_job(path: Path, default_precision: str) -> dict[str, Any]:
    """Return the content of a job.json. Raises ConfigError for a later format."""
    number, stored = read_numbered_record(path, SETTINGS_FORMAT)
    return (
        stored if number >= _FORMAT_OF_0_15 else {"--precision": default_precision, "--rounding": "nearest", **stored}
    )


def has_read_rows_otherwise(rules: Path) -> bool:
    """Return whether a job that has responses, and whose rules.json is `rules`, began before 0.7.0.

    Its responses may then belong to other prompts than its rows give today.
    """
    number, stored = read_numbered_record(rules, SETTINGS_FORMAT)
    return number == 0 or bool(stored.get("legacy_reading"))


def is_caused_by_upgrade(job: Path, changed: Collection[str], carried: Collection[str]) -> bool:
    """Return whether an upgrade alone can explain that these settings differ from those in the job.json `job`.

    `carried` names the settings that the job's models bring, which earlier releases did not apply.
    """
    of_models = {"--end" if name == "end_strings" else name.replace("_", " ") for name in carried}
    return (
        bool(changed)
        and {*changed} <= _FOUND_BY_A_JOB | of_models
        and read_numbered_record(job, SETTINGS_FORMAT)[0] < _FORMAT_OF_0_15
    )


def set_aside_scores(path: Path) -> None:
    """Rename the saved scores of a `score` job of 0.4.0, which begin with a hash and are no journal."""
    if not path.exists():
        return
    with open(path, "rb") as file:
        if file.read(1) in (b"", b"{"):
            return
    kept = path.rename(path.with_name(f"{path.name.lstrip('.')}.0.4.0"))
    note(f"the rewards that version 0.4.0 has saved are now in {kept}; scoring again by today's rules")

"""The functions `train`, `generate`, `evaluate`, `score` and `convert_model`.

Each runs its command in a child process, so it gives the command's results, and frees the GPU when it returns. A reward
or a tool runs in a worker process, on a copy of the variables that it uses.

All of them raise:
    TypeError: for an unknown keyword, or a value of the wrong kind.
    ConfigError: with the command's message, if the call is invalid; as its subclass `CommandFailed` if the job fails.
    KeyboardInterrupt: once an interrupted job has saved its work. The same call then continues it.
"""

import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Unpack

import pandas as pd

from nemo_aligner.commands.api import options
from nemo_aligner.commands.api.inputs import Inputs, inputs_beside
from nemo_aligner.commands.api.keywords import keywords_of, named_values, override, with_home, with_keywords
from nemo_aligner.commands.api.process import run_command
from nemo_aligner.commands.api.results import Evaluation, Rows, Run, read_table
from nemo_aligner.commands.api.wording import in_keywords
from nemo_aligner.commands.resolver.train_request import run_folder
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.settings import new_evaluation_folder

Place = str | os.PathLike[str]


@with_keywords("train")
def train(
    model: Place | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    model_class: type | None = None,
    **keywords: Unpack[options.Train],
) -> Run:
    """Fine-tune a model by rejection sampling, as `megatron-rs train` does, and return its scores and paths.

    Repeating the call resumes the run. Data and functions from this program are kept in `<run>_from_python`.

    Args:
        model: a Hugging Face model by name or folder, a GGUF file, a `.nemo` archive or a run's folder. It may be left
            out if `config` names one.
        settings: any further settings by their dotted keys, such as {"trainer.rs.patience": 3}.
        model_class: a subclass of `MegatronGPTRSModel` to train with, such as one with its own `token_losses`.

    Raises:
        TypeError, ConfigError: for a mistake in the call. A failure of the job is a `CommandFailed`.
        KeyboardInterrupt: once the interrupted run has saved a checkpoint.
    """
    values = named_values("train", keywords)
    settings = {key: with_home(x) if key.endswith(("_dir", "_path")) else x for key, x in (settings or {}).items()}
    overrides = [override(key, value) for key, value in settings.items()]
    folder, output = _folder_of_run(values), values.get("output")
    saved = _saved_models(folder)
    with inputs_beside(folder, "run") as inputs:
        if model_class is not None:
            from nemo_aligner.run.load_policy import check_model_class

            check_model_class(model_class)
            inputs.add_model_class(model_class)
        try:
            is_finished = _run("train", [] if model is None else [model], values, inputs, overrides)
        finally:
            if folder.is_dir() and not values.get("dry_run") and (not saved or _saved_models(folder) != saved):
                inputs.keep()
    return Run.read(folder, output and Path(output), is_finished and not values.get("dry_run"))


@with_keywords("generate")
def generate(model: Place, *, output: Place, **keywords: Unpack[options.Generate]) -> Rows:
    """Sample responses, or build a dataset from the accepted ones, as `megatron-rs generate` does; return the rows.

    Args:
        model: as in `train`; the URL of an OpenAI-compatible endpoint; or a file of scored responses.

    Raises:
        TypeError, ConfigError, KeyboardInterrupt: as in `train`. The same call continues from the saved responses.
    """
    values = named_values("generate", {**keywords, "output": output})
    with inputs_beside(Path(values["output"]), "output") as inputs:
        _run("generate", [model], values, inputs)
    return Rows(Path(values["output"]))


@with_keywords("evaluate")
def evaluate(*models: Place, **keywords: Unpack[options.Evaluate]) -> Evaluation:
    """Score models on the same prompts, as `megatron-rs evaluate` does, and return their scores and responses.

    Args:
        models: each as in `generate`. The first is the baseline.

    Raises:
        TypeError, ConfigError, KeyboardInterrupt: as in `train`. To continue, repeat the call with its `output`.
    """
    values = named_values("evaluate", keywords)
    folder = Path(values.setdefault("output", new_evaluation_folder()))
    with inputs_beside(folder, "output") as inputs:
        _run("evaluate", models, values, inputs)
    return Evaluation.read(folder)


@with_keywords("score")
def score(responses: Any, **keywords: Unpack[options.Score]) -> Rows:
    """Add rewards to responses, as `megatron-rs score` does, and return the rows.

    Args:
        responses: a file, which is rewritten unless `output` is given. Its rewards are replaced only if `output`
            names it. Or a list of dicts, a pandas table or a `datasets.Dataset`, which is not changed. The result's
            table has the index of a pandas table.

    Raises:
        TypeError, ConfigError, KeyboardInterrupt: as in `train`. The same call continues, if it writes a file.
    """
    values = named_values("score", keywords)
    responses = with_home(responses)
    target = values.get("output", responses if isinstance(responses, str | os.PathLike) else None)
    with tempfile.TemporaryDirectory() as scratch, inputs_beside(Path(target or f"{scratch}/x"), "output") as inputs:
        source = inputs.data("responses", responses)
        if target is None:  # the source is a copy, whose rewards may be replaced
            values = {**values, "output": source}
        _run("score", [source], values, inputs)
        rows = Rows(None, read_table(source)) if target is None else Rows(Path(target))
    if isinstance(responses, pd.DataFrame):  # pandas aligns an assigned column by its index
        rows.table.index = responses.index
    return rows


@with_keywords("convert")
def convert_model(source: Place, target: Place, **keywords: Unpack[options.Convert]) -> Path:
    """Convert a model to a `.nemo` archive or a Hugging Face folder, as `megatron-rs convert` does; return its path.

    Args:
        source: as `model` in `train`.
        target: NAME.nemo, or a folder.

    Raises:
        TypeError, ConfigError: as in `train`.
    """
    target = with_home(target)
    with inputs_beside(Path(target), "target") as inputs:
        _run("convert", [source, target], named_values("convert", keywords), inputs)
    return Path(target)


def _run(
    command: str, models: Sequence[Any], values: Mapping[str, Any], inputs: Inputs, overrides: Sequence[str] = ()
) -> bool:
    """Run a command with its positional arguments and its keywords' values. Return whether it has finished."""
    for model in (each for each in models if not isinstance(each, str | os.PathLike)):
        raise TypeError(
            f"{command} takes a name or a path, not a {type(model).__name__}; save a loaded model to a folder first, "
            "with its tokenizer"
        )
    keywords = keywords_of(command)
    flags = [
        argument for name, value in inputs.as_names(values).items() for argument in keywords[name].arguments(value)
    ]
    arguments = [command, *flags, "--", *map(os.path.expanduser, models), *overrides]
    return run_command(arguments, inputs.codes, inputs.views, inputs.model_class)


def _saved_models(folder: Path) -> dict[str, int]:
    """Return when each checkpoint and archive of a run was written. This changes only if the run has trained."""
    return {path.name: path.lstat().st_mtime_ns for path in folder.glob("checkpoints/*")}


def _folder_of_run(values: Mapping[str, Any]) -> Path:
    paths: dict[str, Any] = {name: Path(values[name]) for name in ("run", "config") if name in values}
    if "config" in paths and not paths["config"].is_file():
        raise ConfigError(f"config={str(paths['config'])!r} is not a file")
    try:
        return run_folder(Flags(given=frozenset(paths), **paths))
    except ConfigError as error:
        raise ConfigError(in_keywords(str(error))) from None

"""`--output` of `megatron-rs train`: the trained model where the user wants it, too."""

import json
import shutil
from pathlib import Path

from omegaconf import DictConfig

from nemo_aligner.errors import ConfigError
from nemo_aligner.terminal import console

_WRITTEN = "output.json"  # in a run's folder: what it has written elsewhere


def trained_model(folder: Path) -> Path:
    """The archive that a run leaves in its folder."""
    return folder / "checkpoints" / f"{folder.name}.nemo"


def make_parent(path: Path) -> None:
    """Raises ConfigError if the folder in which `path` is to be written cannot be made."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{path} cannot be made ({error.strerror}); give another path") from None


def check_output(output: Path, folder: Path) -> None:
    """Refuse to write over anything but what the run in `folder` has written there itself."""
    if output.exists() and _written_by(folder).get(str(output.absolute())) != output.stat().st_mtime_ns:
        raise ConfigError(f"--output: {output} exists already; give a new name")


def hand_over(folder: Path, output: Path, cfg: DictConfig) -> None:
    """Write the model of the run in `folder` there, complete or not at all."""
    trained, has_adapters = trained_model(folder), cfg.model.peft.peft_scheme not in (None, "none")
    if output.exists() and output.stat().st_mtime >= trained.stat().st_mtime:
        return
    partial = output.with_name(f".partial-{output.name}")
    _remove(partial)
    if output.suffix == ".nemo":
        shutil.copyfile(trained, partial)
    else:
        from nemo_aligner.convert import nemo_to_hf  # here, as the checks above run before NeMo is imported
        from nemo_aligner.models.restore import load_checkpoint_model_config

        precision = "bf16" if "bf16" in str(cfg.trainer.precision) else "32"
        whole, lora = (cfg.pretrained_checkpoint.restore_from_path, str(trained)) if has_adapters else (trained, None)
        nemo_to_hf.export(str(whole), str(partial), precision, lora)
        nemo_to_hf.mention_omitted(load_checkpoint_model_config(str(whole)))
    written = {**_written_by(folder), str(output.absolute()): partial.stat().st_mtime_ns}
    (folder / _WRITTEN).write_text(json.dumps(written))
    _remove(output)  # of an earlier end of this run
    partial.rename(output)
    console.print(f"written    {output}")


def _remove(path: Path) -> None:
    shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)


def _written_by(folder: Path) -> dict[str, int]:
    """Paths, each with the time when it was written, in nanoseconds."""
    # At every start, NeMo moves the files in a run's folder to the next of run_0, run_1 and so on.
    files = [*sorted(folder.glob(f"run_*/{_WRITTEN}"), key=lambda file: file.stat().st_mtime_ns), folder / _WRITTEN]
    return {path: time for file in files if file.exists() for path, time in json.loads(file.read_text()).items()}

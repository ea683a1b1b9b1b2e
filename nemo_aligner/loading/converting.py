"""Conversion of a model to a `.nemo` archive in a process of its own."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from nemo_aligner.errors import ConfigError
from nemo_aligner.launch.fast_imports import long_lived_objects, owning_the_process
from nemo_aligner.launch.quiet_terminal import show_only_notes
from nemo_aligner.new_process import python
from nemo_aligner.terminal import WARNING, hide_progress


@dataclass(frozen=True)
class Changes:
    """What a conversion does beyond changing the format; see `hf_to_nemo.convert`.

    Attributes:
        base: the folder of an adapter's base model.
    """

    base: Path | None = None
    end_of_turn: int | None = None


NO_CHANGES = Changes()


def convert_apart(source: Path, archive: Path, precision: str | None, changes: Changes = NO_CHANGES) -> list[str]:
    """Write a model of another format as an archive, in a process of its own; returns the conversion's warnings.

    A conversion computes on the CPU and leaves Megatron set up for that. `precision` is as for `hf_to_nemo.convert`.
    """
    from nemo_aligner.workers.process import environment_outside_the_job

    program = f"from {__name__} import convert_here; convert_here(*sys.argv[1:])"
    arguments = (source, archive, precision, changes.base, changes.end_of_turn)
    command = [*python(program), *("" if each is None else str(each) for each in arguments)]
    environment = {**environment_outside_the_job(), "CUDA_VISIBLE_DEVICES": ""}
    environment["TORCHDYNAMO_DISABLE"] = "1"  # or megatron-core's decorators import a compiler that is never used
    environment["TTY_COMPATIBLE"] = "0"  # a notebook has its processes show progress as on a terminal
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    lines = done.stderr.strip().splitlines()
    if done.returncode != 0:
        kind, _, problem = (lines or ["it was killed"])[-1].partition(": ")
        raise ConfigError(problem or kind)
    return [line.removeprefix(WARNING) for line in lines]


@owning_the_process()
def convert_here(source: str, archive: str, precision: str, base: str, end_of_turn: str) -> None:
    """Write the archive; say on stderr what is lost with it, and nothing else."""
    hide_progress()
    with long_lived_objects():
        import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first

        # isort: split
        from nemo_aligner.convert import hf_to_nemo

    show_only_notes()
    token = int(end_of_turn) if end_of_turn else None
    hf_to_nemo.convert(source, archive, precision or None, base_model=base or None, end_of_turn=token)

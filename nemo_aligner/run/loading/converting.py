"""Converts a model to a `.nemo` archive in a subprocess."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import psutil

from nemo_aligner.checkpoint.hf_weights.adapter_files import ExpertLayout
from nemo_aligner.common.new_process import python
from nemo_aligner.common.terminal import WARNING, hide_progress
from nemo_aligner.distributed.launch.fast_imports import long_lived_objects, owning_the_process
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.errors import ConfigError, one_line

_PROGRAM = f"from {__name__} import convert_here; convert_here(*sys.argv[1:])"
_PROBLEM = "conversion failed: "  # begins a line of the process's stdout
_SHOWN_CHARACTERS = 1500


@dataclass(frozen=True)
class Changes:
    """The changes that a conversion makes to a model besides its format; see `hf_to_nemo.convert`.

    Attributes:
        base: the folder of an adapter's base model.
    """

    base: Path | None = None
    end_of_turn: int | None = None
    expert_lora_layout: ExpertLayout | None = None


NO_CHANGES = Changes()


def convert_apart(source: Path, archive: Path, precision: str | None, changes: Changes = NO_CHANGES) -> list[str]:
    """Convert the model `source` to a `.nemo` archive in a subprocess, and return the conversion's warnings.

    The subprocess is needed because a conversion computes on the CPU and leaves Megatron set up for that. `precision`
    is the dtype of the stored weights, as in `hf_to_nemo.convert`.
    """
    from nemo_aligner.distributed.workers.process import environment_outside_the_job

    environment = {**environment_outside_the_job(), "CUDA_VISIBLE_DEVICES": ""}
    environment["TORCHDYNAMO_DISABLE"] = "1"  # or megatron-core's decorators import a compiler that is never used
    environment["TTY_COMPATIBLE"] = "0"  # a notebook has its processes show progress as on a terminal
    arguments = (source, archive, precision, changes.base, changes.end_of_turn, changes.expert_lora_layout)
    command = [*python(_PROGRAM), *("" if each is None else str(each) for each in arguments)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, errors="replace")
    if done.returncode != 0:
        raise ConfigError(_problem_of(done, source))
    return [line.removeprefix(WARNING) for line in done.stderr.strip().splitlines()]


def stop_conversions() -> None:
    """Kill the subprocesses for which other threads wait in `convert_apart`, which then raises ConfigError."""
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if any(_PROGRAM in word for word in child.cmdline()):
                child.kill()


def _problem_of(done: subprocess.CompletedProcess, source: Path) -> str:
    """Return the error message for a failed conversion subprocess: the error that it printed, or else how it ended."""
    for line in done.stdout.splitlines():
        if line.startswith(_PROBLEM):
            return json.loads(line.removeprefix(_PROBLEM))
    if done.returncode == -signal.SIGKILL:
        return f"the conversion of {source} was killed, probably because the host ran out of memory"
    end = f"by the signal {signal.strsignal(-done.returncode)!r}" if done.returncode < 0 else f"with {done.returncode}"
    return f"the conversion of {source} ended {end}: {one_line(done.stderr[-_SHOWN_CHARACTERS:], _SHOWN_CHARACTERS)}"


@contextlib.contextmanager
def _reporting_problem(source: str) -> Iterator[None]:
    """Print an exception from within the context to stdout, for the parent process to read, and re-raise it.

    The end of stderr would not do, as libraries may write there after a traceback.
    """
    try:
        yield
    except Exception as error:
        is_explained = type(error) in (ValueError, ConfigError)
        problem = str(error) if is_explained else f"converting {source} failed with {type(error).__name__}: {error}"
        print(f"\n{_PROBLEM}{json.dumps(one_line(problem, _SHOWN_CHARACTERS))}", flush=True)
        raise


@owning_the_process()
def convert_here(source: str, archive: str, precision: str, base: str, end_of_turn: str, layout: str = "") -> None:
    """Convert `source` to a `.nemo` archive in this process, as the entry point of the conversion's subprocess.

    Only the warnings about what the conversion loses go to stderr. An empty argument stands for None.
    """
    hide_progress()
    with _reporting_problem(source):
        with long_lived_objects():
            import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first

            # isort: split
            from nemo_aligner.convert import hf_to_nemo

        show_only_notes()
        hf_to_nemo.convert(
            source,
            archive,
            precision or None,
            base_model=base or None,
            end_of_turn=int(end_of_turn) if end_of_turn else None,
            expert_lora_layout=cast(ExpertLayout, layout) or None,
        )

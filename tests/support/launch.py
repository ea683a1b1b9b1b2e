"""Start processes on this machine: gloo ranks that run a function, and Python scripts.

They are forks of a server process that has imported NeMo, which takes seconds, once for all of them. So are the
conversions, jobs and further ranks that such a script starts. Tests of how a process starts use `subprocess` instead.
"""

import contextlib
import datetime
import gc
import importlib
import multiprocessing
import os
import runpy
import subprocess
import sys
import tempfile
import time
import traceback
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch

from tests.support.ports import free_port

REPOSITORY = Path(__file__).parents[2]
SCRIPT = REPOSITORY / "examples/nlp/gpt/train_gpt_rs_actor.py"
GROUP = ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "LOCAL_RANK", "RANK", "WORLD_SIZE")
SECOND_DEVICE = "tests.support.second_device"  # in PYTEST_PLUGINS, it also checks forked scripts
FORKS = torch.multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["tests.support.preload"])


def environment() -> dict[str, str]:
    """This process's environment, without what earlier tests set for their own process groups."""
    own = {key: value for key, value in os.environ.items() if key not in GROUP}
    path = os.pathsep.join([str(REPOSITORY), os.environ.get("PYTHONPATH", "")])
    # NeMo asks for the version, which is set when it is imported: in forks that was before they got this environment.
    version = os.environ.get("NVIDIA_PYTORCH_VERSION", "")
    return {**own, "OMP_NUM_THREADS": "1", "PYTHONPATH": path, "NVIDIA_PYTORCH_VERSION": version}


def group_environment(rank: int, port: int) -> dict[str, str]:
    return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "NODE_RANK": "0", "LOCAL_RANK": str(rank)}


def start_fork_server() -> None:
    """Start the server unless it runs. Forks of this process use the same one."""
    with mock.patch.dict(os.environ, environment(), clear=True):
        forkserver._forkserver.ensure_running()
    forkserver._forkserver.ensure_running = lambda: None  # only the server's parent can check on it


def start_fork(function, *args) -> BaseProcess:
    """Run `function(*args)` in a process; both must be picklable."""
    start_fork_server()
    server = {key: value for key, value in vars(forkserver._forkserver).items() if key.endswith(("address", "authkey"))}
    with Connection(os.dup(1)) as stdout, Connection(os.dup(2)) as stderr:  # these can be pickled for a fork
        process = FORKS.Process(target=_fork_main, args=(server, (stdout, stderr), function, args))
        process.start()
    return process


def _fork_main(server: dict, outputs: tuple[Connection, Connection], function, args: tuple) -> None:
    """A fork gets forks of its own from the same server; multiprocessing would start another one."""
    vars(forkserver._forkserver).update(server, ensure_running=lambda: None)
    for descriptor, output in enumerate(outputs, start=1):  # the test's, which pytest captures
        with output:
            os.dup2(output.fileno(), descriptor)
    function(*args)


def run_ranks(function, world_size: int, *args, timeout_s: float = 300.0) -> list:
    """Run `function(rank, *args)` in `world_size` processes joined by gloo; return their results in rank order.

    The function must be importable (defined at the top of a module) and its result picklable. A failure in any rank
    raises here with that rank's traceback.
    """
    results = FORKS.SimpleQueue()
    port = free_port()
    processes = [
        start_fork(_rank_main, function, rank, world_size, port, timeout_s, results, args) for rank in range(world_size)
    ]
    outcomes = {}
    try:
        while len(outcomes) < world_size:
            if results.empty() and not any(process.is_alive() for process in processes):
                codes = [process.exitcode for process in processes]
                raise RuntimeError(f"a rank died without a word; exit codes {codes}")
            if results.empty():
                time.sleep(0.05)
                continue
            rank, value, error = results.get()
            if error is not None:
                raise RuntimeError(f"rank {rank} of {world_size} failed:\n{error}")
            outcomes[rank] = value
    finally:
        for process in processes:
            process.join(5 if len(outcomes) == world_size else 0)
            process.kill()
    return [outcomes[rank] for rank in range(world_size)]


def end_layout() -> None:
    """Destroy all process groups but the default one. megatron-core leaves them open, with polling threads."""
    from megatron.core import parallel_state

    parallel_state.destroy_model_parallel()
    for group in list(torch.distributed.distributed_c10d._world.pg_map):
        if group is not torch.distributed.group.WORLD:
            torch.distributed.destroy_process_group(group)
    gc.collect()  # the previous model may still refer to them


def _rank_main(function, rank, world_size, port, timeout_s, results, args):
    os.environ.update(group_environment(rank, port), RANK=str(rank), WORLD_SIZE=str(world_size))
    torch.set_num_threads(1)
    try:
        from nemo_aligner.compat import cpu

        cpu.enable()
        torch.distributed.init_process_group(
            "gloo", rank=rank, world_size=world_size, timeout=datetime.timedelta(seconds=timeout_s)
        )
        value = function(rank, *args)
        results.put((rank, value, None))
        torch.distributed.destroy_process_group()
    except BaseException:
        results.put((rank, None, traceback.format_exc()))
        raise


class ForkedScript:
    """`subprocess.Popen` for a Python script, with one process per rank.

    Args:
        args: the command; its first word, the interpreter, is ignored.
        cwd, env: as for `Popen`.
        log: a file to which all output is appended; without it, `communicate` returns the output.
        ranks: the variables that tell each process its rank, as a launcher sets them; by default those of Lightning
            for as many processes as the command has `trainer.devices`.
    """

    def __init__(
        self, args: list, cwd: Path, env: dict[str, str], log: Path | None = None, ranks: list[dict] | None = None
    ):
        self.args = [str(word) for word in args]
        self._folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._outputs = [log or Path(self._folder.name, name) for name in ("stdout", "stderr")]
        if ranks is None:
            settings = dict(word.split("=", 1) for word in self.args if "=" in word)
            world_size, port = int(settings.get("trainer.devices", 1)), free_port()
            ranks = [group_environment(rank, port) for rank in range(world_size)] if world_size > 1 else [{}]
        self.ranks = [start_fork(_script_main, self.args[1:], cwd, {**env, **own}, self._outputs) for own in ranks]
        self.pid = self.ranks[0].pid

    @property
    def returncode(self) -> int | None:
        """None while a rank runs; then the exit code of the first rank that failed, or 0."""
        codes = [rank.exitcode for rank in self.ranks]
        return None if None in codes else next(filter(None, codes), 0)

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float = 300) -> int:
        deadline = time.monotonic() + timeout
        for rank in self.ranks:
            rank.join(max(0, deadline - time.monotonic()))
        if self.returncode is None:
            self.kill()
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def communicate(self, timeout: float = 300) -> tuple[str, str]:
        self.wait(timeout)
        stdout, stderr = (path.read_text() for path in self._outputs)
        return stdout, stderr

    def kill(self) -> None:
        for rank in self.ranks:
            rank.kill()


def run_forked(args: list, env: dict[str, str], cwd: Path | None = None, **_: object) -> subprocess.CompletedProcess:
    """`subprocess.run` for a Python script or `-c` program, with its output captured as text."""
    script = ForkedScript(args, cwd or Path.cwd(), env)
    output, errors = script.communicate()
    return subprocess.CompletedProcess(script.args, script.returncode, output, errors)


def convert_in_forks() -> None:
    """Without a GPU, have this process's commands convert their models in a fork, not in a new interpreter."""
    from nemo_aligner.run.loading import converting

    if not torch.cuda.is_available():
        converting.subprocess = SimpleNamespace(run=run_forked)


class ForkedProcess:
    """The part of `subprocess.Popen` with which a Python call starts its job, and Lightning its further ranks.

    The output goes to a pipe if `stdout` is `PIPE`, and otherwise where this process's does.
    """

    def __init__(self, args, env, cwd=None, stdout=None, start_new_session=False, **_):
        self.stdout = None
        with contextlib.ExitStack() as stack:
            pipe = None
            if stdout == subprocess.PIPE:
                reader, writer = os.pipe()
                self.stdout = os.fdopen(reader, "rb", buffering=0)
                pipe = stack.enter_context(Connection(writer))
            arguments = [str(word) for word in args[1:]]
            self._process = start_fork(_child_main, arguments, cwd or Path.cwd(), env, pipe, start_new_session)
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        return self.returncode

    def wait(self) -> int:
        self._process.join()
        return self.returncode

    def send_signal(self, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signum)


FORKING_SUBPROCESS = SimpleNamespace(**{**vars(subprocess), "Popen": ForkedProcess})


def _child_main(arguments: list[str], cwd: Path, env: dict[str, str], pipe: Connection | None, has_session: bool):
    if has_session:
        os.setsid()
    if pipe is not None:
        with pipe:
            os.dup2(pipe.fileno(), 1)
            os.dup2(pipe.fileno(), 2)
    os.getppid = lambda: multiprocessing.parent_process().pid  # a job ends if its parent is not its caller
    _script_main(arguments, cwd, env, outputs=[])


def _start_children_in_forks() -> None:
    from pytorch_lightning.strategies.launchers import subprocess_script

    from nemo_aligner.commands.api import process

    convert_in_forks()
    if not torch.cuda.is_available():
        process.subprocess = FORKING_SUBPROCESS
        subprocess_script.subprocess = FORKING_SUBPROCESS


def _script_main(arguments: list[str], cwd: Path, env: dict[str, str], outputs: list[Path]) -> None:
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    for descriptor, path in enumerate(outputs, start=1):
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND), descriptor)
    _start_children_in_forks()
    is_command = Path(arguments[0]).name in ("megatron-rs", "child.py")
    with contextlib.ExitStack() as stack:
        if SECOND_DEVICE in env.get("PYTEST_PLUGINS", "") and not is_command:
            stack.enter_context(importlib.import_module(SECOND_DEVICE).checking())
        _run_program(arguments)


def _run_program(arguments: list[str]) -> None:
    if arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        exec(arguments[1], {"__name__": "__main__"})
        return
    sys.argv = arguments
    sys.path.insert(0, str(Path(arguments[0]).parent))
    runpy.run_path(arguments[0], run_name="__main__")


def run_python(code: str, *arguments, env: dict[str, str] | None = None) -> list[str]:
    """Lines that a fresh process prints."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    process = subprocess.run(command, capture_output=True, text=True, env=env, timeout=300)
    assert process.returncode == 0, process.stderr[-2000:]
    return process.stdout.splitlines()

"""Spares the processes of the test suite work that they would repeat hundreds of times, with the same result.

Tests that start a new interpreter run without these shortcuts.

The make targets fork pytest-xdist's workers from one process, so create per-process state, such as a port or a
temporary folder, in a fixture. The workers of rewards and environments are forked too, unless a test has the fixture
`workers_in_new_interpreters`. A run writes its report only if the test sets the variable that `WITH_REPORT` names.
TEST_UNPATCHED_LIBRARIES=1 turns off the patches of OmegaConf, xdist and Triton's interpreter.
"""

import contextlib
import functools
import importlib
import os
import ssl
import subprocess
from types import SimpleNamespace

from tests.support import omegaconf_shortcuts
from tests.support.fork_server import ForkedPopen, start_server

WITH_REPORT = "TEST_READS_THE_REPORT"  # a run writes its report.html if this environment variable is set
WORKER_SERVER = "TEST_WORKER_SERVER"  # without this environment variable, workers start in a new interpreter
# With this environment variable, the internals of OmegaConf, xdist and Triton's interpreter stay as users have them.
PATCHES_LIBRARIES = not os.environ.get("TEST_UNPATCHED_LIBRARIES")
_WORKER_MODULES = (
    "environments.worker", "rewards.functions.worker", "rewards.graders.labels", "rewards.graders.openai.reward",
    "rewards.graders.texts",
)  # fmt: skip


def apply():
    from nemo_aligner.algorithms import recovery
    from nemo_aligner.distributed.workers import process

    if PATCHES_LIBRARIES:
        omegaconf_shortcuts.apply()
    _write_only_reports_that_are_read()
    process.subprocess = SimpleNamespace(Popen=_start_worker, PIPE=subprocess.PIPE, STDOUT=subprocess.STDOUT)
    # Each client of an endpoint loads the system's certificates, although the tests' servers use plain HTTP.
    ssl.create_default_context = functools.cache(ssl.create_default_context)
    recovery.gc_frozen = contextlib.nullcontext  # the heap is frozen already, and the end of a run would unfreeze it
    importlib.import_module("sympy.physics.units")  # or each forked math grader imports it


def start_worker_server():
    """Start the process from which the workers for rewards and environments are forked. It does not import torch."""
    os.environ[WORKER_SERVER] = start_server("; ".join(f"import nemo_aligner.{name}" for name in _WORKER_MODULES))


def _start_worker(args, stderr, **options):
    if WORKER_SERVER in os.environ and options["stdout"] is None:
        return ForkedPopen(os.environ[WORKER_SERVER], args, **options)
    return subprocess.Popen(args, stderr=stderr, **options)


def _write_only_reports_that_are_read():
    """A tiny run ends before the process for an intermediate report has started up; see also `WITH_REPORT`."""
    from nemo_aligner.monitoring import monitor

    class FinalPage(monitor.BackgroundPage):
        def refresh(self):
            pass

        def finish(self):
            if WITH_REPORT in os.environ:
                super().finish()

    monitor.BackgroundPage = FinalPage

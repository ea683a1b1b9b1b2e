"""Spares the processes of the test suite work that they would repeat hundreds of times, with the same result.

Tests that start a new interpreter run without these shortcuts.
"""

import contextlib
import functools
import importlib
import io
import pickle
import ssl
from pathlib import Path
from types import SimpleNamespace

from omegaconf import OmegaConf


def apply():
    from nemo_aligner.algorithms import recovery

    _parse_each_yaml_once()
    # Each client of an endpoint loads the system's certificates, although the tests' servers use plain HTTP.
    ssl.create_default_context = functools.cache(ssl.create_default_context)
    recovery.gc_frozen = contextlib.nullcontext  # the heap is frozen already, and the end of a run would unfreeze it
    importlib.import_module("sympy.physics.units")  # or each forked math grader imports it


def convert_in_forks():
    """For pytest's own process. Commands that run in a fork still start an interpreter for their conversion."""
    from nemo_aligner.loading import converting
    from tests.support.launch import run_forked

    converting.subprocess = SimpleNamespace(run=run_forked)


def skip_intermediate_reports():
    """A tiny run ends before the process that writes one has started up. The final report is still written."""
    from nemo_aligner.report.background import BackgroundPage

    BackgroundPage.refresh = lambda page: None


def _parse_each_yaml_once():
    load, pickles = OmegaConf.load, {}

    def load_once(file_):
        if isinstance(file_, io.TextIOBase) and file_.seekable():
            start, content = file_.tell(), file_.read()
            file_.seek(start)
        elif isinstance(file_, str | Path) and Path(file_).is_file():
            content = Path(file_).read_bytes()
        else:
            return load(file_)
        if content not in pickles:
            pickles[content] = pickle.dumps(load(file_))
        return pickle.loads(pickles[content])

    OmegaConf.load = staticmethod(load_once)

"""Spares the processes of the test suite work that they would repeat hundreds of times, with the same result.

Tests that start a new interpreter run without these shortcuts.
"""

import contextlib
import copy
import functools
import importlib
import io
import os
import pickle
import ssl
from pathlib import Path

from omegaconf import OmegaConf
from omegaconf.base import Metadata

WITH_REPORT = "TEST_READS_THE_REPORT"  # a run writes its report.html if this environment variable is set


def apply():
    from nemo_aligner.algorithms import recovery

    _parse_each_yaml_once()
    _write_only_reports_that_are_read()
    Metadata.__deepcopy__ = _copy_metadata
    # Each client of an endpoint loads the system's certificates, although the tests' servers use plain HTTP.
    ssl.create_default_context = functools.cache(ssl.create_default_context)
    recovery.gc_frozen = contextlib.nullcontext  # the heap is frozen already, and the end of a run would unfreeze it
    importlib.import_module("sympy.physics.units")  # or each forked math grader imports it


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


def _copy_metadata(metadata, memo):
    """Each node of a config has one, and `copy.deepcopy` would also visit its immutable fields."""
    twin = object.__new__(type(metadata))
    cache = metadata.resolver_cache
    cache = copy.deepcopy(cache, memo) if cache else cache.copy()
    vars(twin).update(vars(metadata), flags=dict(metadata.flags), resolver_cache=cache)
    return twin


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

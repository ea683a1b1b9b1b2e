"""Tests in this folder run on a GPU or are skipped; measured deviations are printed as a table at the end."""

import importlib.util
import os
import platform
from collections.abc import Callable
from pathlib import Path

import megatron.core
import pytest
import torch
from filelock import FileLock

from tests.support.kernel_setup import INTERPRETED, by_kernels, limits_of_an_h100, normal

__all__ = ["by_kernels", "limits_of_an_h100", "normal"]  # fixtures


# Each value of these parameters is a feature of its own, such as a model family or a parallel layout.
FEATURES = ("name", "converted", "optimizer", "layout")
ON_ANY_DEVICE = {
    Path(line).name for line in Path(__file__).parents[1].joinpath("models/on_any_device.txt").read_text().split()
}
WHOLE_RUNS = ("test_training_script", "test_self_test")


def in_order_of_value(items: list[pytest.Item]) -> list[pytest.Item]:
    """A GPU may be available for minutes only: whole runs first, then a case of every feature, then the other cases."""
    seen, first, others = set(), [], []
    for item in items:
        values = item.callspec.params if hasattr(item, "callspec") else {}
        features = {(item.path, item.originalname), *((item.path, values[key]) for key in FEATURES if key in values)}
        is_skipped = any(mark.args[0] for mark in item.iter_markers("skipif"))
        if is_skipped or features <= seen:
            others.append(item)
        else:
            first.append(item)
            seen |= features
    return sorted(first, key=lambda item: (*WHOLE_RUNS, item.path.stem).index(item.path.stem)) + others


@pytest.hookimpl(trylast=True)  # after pytest has grouped the cases by their fixtures
def pytest_collection_modifyitems(items):
    of_gpu = [item for item in items if "tests/gpu" in str(item.path) or item.path.name in ON_ANY_DEVICE]
    if len(of_gpu) == len(items):
        items[:] = in_order_of_value(items)
    for item in of_gpu:  # CI cannot keep a list of the warnings of drivers and GPU libraries
        if torch.cuda.is_available() or "tests/gpu" in str(item.path):
            item.add_marker(pytest.mark.filterwarnings(r"default:::(nemo_aligner|tests)\."))
    if not torch.cuda.is_available():
        skip = pytest.mark.skip(reason="needs a GPU")
        for item in items:
            is_interpreted = INTERPRETED and getattr(item.module, "RUNS_INTERPRETED", False)
            if "tests/gpu" in str(item.path) and not is_interpreted:
                item.add_marker(skip)


@pytest.fixture(params=[False, True], ids=["any GPU", "Hopper"])
def for_hopper(request, monkeypatch) -> bool:
    """For operations that have a second kernel in `kernels/hopper`."""
    from nemo_aligner.layers.kernels import hopper

    if not request.param:
        monkeypatch.setattr(hopper, "can_run", lambda device: False)
    elif INTERPRETED or not hopper.can_run(torch.device("cuda")):
        pytest.skip("needs an H100 or H200, and a Triton with Gluon")
    return request.param


@pytest.fixture(scope="session")
def made_once(tmp_path_factory) -> Callable[[str, Callable[[Path], None]], Path]:
    """`made_once(name, make)`: a path that `make` fills once, even if pytest-xdist runs tests in many processes."""
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent

    def path_of(name: str, make: Callable[[Path], None]) -> Path:
        path = folder / name
        with FileLock(folder / f"{name}.lock"):
            if not path.exists():
                make(path)
        return path

    return path_of


def pytest_terminal_summary(terminalreporter):
    reports = [
        report
        for outcome in ("passed", "failed")
        for report in terminalreporter.stats.get(outcome, [])
        if report.when == "call" and report.user_properties
    ]
    if not reports:
        return
    terminalreporter.section("measured on GPUs" if torch.cuda.is_available() else "measured in Triton's interpreter")
    if torch.cuda.is_available():
        terminalreporter.write_line(_machine())
    for report in sorted(reports, key=lambda report: report.nodeid):
        values = ", ".join(f"{name} {value:.1e}" for name, value in report.user_properties)
        terminalreporter.write_line(f"{report.nodeid.rpartition('::')[2]:<84} {values:<40} {report.outcome}")


def _machine() -> str:
    installed = {name: importlib.util.find_spec(name) is not None for name in ("apex", "transformer_engine")}
    packages = ", ".join(f"{'with' if found else 'without'} {name}" for name, found in installed.items())
    return (
        f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}, Python {platform.python_version()}, "
        f"torch {torch.__version__}, megatron-core {megatron.core.__version__}, {packages}"
    )

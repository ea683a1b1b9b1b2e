"""What happens around a kernel: the fallback to torch, and the note while it compiles."""

import contextlib
import sys
from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.layers import compile_notes, dispatch


def test_a_kernel_that_cannot_launch_falls_back_with_one_warning(monkeypatch, log_lines):
    class TritonError(Exception):
        pass

    def kernel(x):
        launches.append(x)
        raise TritonError("out of resource: shared memory")

    def double(x):
        return 2 * x

    launches, modules = [], {"triton": SimpleNamespace(TritonError=TritonError), "ours": SimpleNamespace(double=kernel)}
    monkeypatch.setattr(dispatch, "has_kernels", lambda x: True)
    monkeypatch.setattr(dispatch, "_module", modules.get)
    operation = dispatch.with_kernel(double, "ours")
    assert [operation(torch.tensor(number)) for number in (1, 2)] == [2, 4] and len(launches) == 1
    assert sum("double uses plain PyTorch" in line and "shared memory" in line for line in log_lines) == 1


def test_only_long_compilation_is_announced(monkeypatch):
    now, notes = [1000.0], []
    hooks = SimpleNamespace(jit_cache_hook=None, jit_post_compile_hook=None)
    knobs = SimpleNamespace(runtime=hooks, cache=SimpleNamespace(dir="cache"))
    monkeypatch.setitem(sys.modules, "triton", SimpleNamespace(knobs=knobs))
    monkeypatch.setattr(compile_notes, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(compile_notes, "note", notes.append)
    compile_notes.announce_compilation.__wrapped__()

    def load(count, seconds_each):
        for _ in range(count):
            assert not hooks.jit_cache_hook(key="")  # Triton would skip the kernel
            now[0] += seconds_each
            hooks.jit_post_compile_hook(key="")

    load(100, 0.01)  # from the cache
    now[0] += 60
    load(1, 0.01)
    assert not notes
    load(20, 2)
    assert len(notes) == 2 and "compiling" in notes[0]


@pytest.mark.parametrize("module, falls_back", [("triton.compiler.compiler", True), ("triton.runtime.jit", False)])
def test_a_runtime_error_falls_back_only_if_it_is_the_compilers(monkeypatch, module, falls_back):
    def double(x):
        return 2 * x

    exec("def double(x):\n    raise RuntimeError('failed')", kernels := {"__name__": module})
    modules = {"triton": SimpleNamespace(TritonError=KeyError), "ours": SimpleNamespace(**kernels)}
    monkeypatch.setattr(dispatch, "has_kernels", lambda x: True)
    monkeypatch.setattr(dispatch, "_module", modules.get)
    with contextlib.nullcontext() if falls_back else pytest.raises(RuntimeError):
        assert dispatch.with_kernel(double, "ours")(torch.tensor(1)) == 2

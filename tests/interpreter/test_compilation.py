"""Every Triton kernel compiles for GPUs that are not here; `make test-exhaustive` runs this."""

import subprocess
import sys

import pytest

from tests.support.kernel_setup import INTERPRETED
from tests.support.launch import REPOSITORY, environment

if not INTERPRETED:
    pytest.skip("`make test-exhaustive` runs these", allow_module_level=True)

from tests.support.compile_kernels import GPUS, WITH_ALL_KERNELS


@pytest.mark.exhaustive
@pytest.mark.parametrize("gpus", [" ".join(WITH_ALL_KERNELS), *sorted({*GPUS} - {*WITH_ALL_KERNELS})])
def test_the_kernels_compile_and_fit_the_shared_memory(gpus):
    command = [sys.executable, "-m", "tests.support.compile_kernels", "--gpus", *gpus.split()]
    done = subprocess.run(command, cwd=REPOSITORY, env={**environment(), "TRITON_INTERPRET": "0"})
    assert done.returncode == 0

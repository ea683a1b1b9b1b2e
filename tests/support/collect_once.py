"""Makes the workers of pytest-xdist forks of one process that has imported all test modules."""

import os
import shutil
import subprocess

from tests.support.fork_server import ForkedPopen, start_server


def fork_xdist_workers(config) -> None:
    """Call it in xdist's controller. It does nothing if a fork could inherit CUDA or the threads of OpenMP."""
    from execnet import gateway_io

    if shutil.which("nvidia-smi") or os.environ.get("OMP_NUM_THREADS") != "1":
        return
    # Without capturing, the libraries' log handlers write to the file descriptors, which each worker then captures.
    # A module that fails here is imported again by the workers, which report its error.
    filters = [f"-W{each}" for each in config.option.pythonwarnings or ()]
    filters += [f"--override-ini={each}" for each in config.option.override_ini or ()]
    arguments = ["--collect-only", "--for-forks", "--capture=no", "-qqq", *filters, *config.args]
    address = start_server(f"import pytest; pytest.main({arguments!r})", stderr=subprocess.DEVNULL)

    class ForkedIO(gateway_io.Popen2IOMaster):
        def __init__(self, args, execmodel):
            try:
                self.popen = ForkedPopen(address, args, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            except (OSError, EOFError):  # the server has crashed; an ordinary worker shows why
                super().__init__(args, execmodel)
            else:
                gateway_io.Popen2IO.__init__(self, self.popen.stdin, self.popen.stdout, execmodel)

    gateway_io.Popen2IOMaster = ForkedIO

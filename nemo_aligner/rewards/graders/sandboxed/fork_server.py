"""Forks a fresh process for each program, because starting Python takes longer than most solutions run.

The server only receives a program's name, limits and file descriptors. It never reads code, tests or results, so a
child inherits nothing from earlier ones.
"""

import contextlib
import ctypes
import importlib
import json
import os
import socket

import remote_solution
import saved_source

_PROGRAMS = {
    "solution": remote_solution.solution, "tests": remote_solution.tests, "program": remote_solution.program,
    "grade": saved_source.grade,
}  # fmt: skip
_PR_SET_CHILD_SUBREAPER = 36


def serve(modules: list[str], hidden_by: str) -> None:
    """Fork a child for each request on the socket on standard input, one at a time, until that socket closes.

    The start and the exit of each child are reported on the socket.

    Args:
        modules: are imported first, so that no child has to. A child that needs a missing one reports that itself.
    """
    control = socket.socket(fileno=0)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # what a child leaves running can then be found
    for module in modules:
        with contextlib.suppress(Exception):
            importlib.import_module(module)
    while True:
        request, files, _, _ = socket.recv_fds(control, 4096, 3)
        if not request:
            return
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        child = os.fork()
        if child == 0:
            break
        for file in files:
            os.close(file)
        control.send(b"started")
        control.send(b"succeeded" if os.waitpid(child, 0)[1] == 0 else b"failed")

    # Replacing standard input closes the control socket, so the child cannot ask for processes.
    control.detach()
    stdin, stdout, *connection = files
    for file, target in ((stdin, 0), (stdout, 1)):
        os.dup2(file, target)
        os.close(file)
    program, arguments = json.loads(request)
    _PROGRAMS[program](*connection, *arguments, hidden_by)

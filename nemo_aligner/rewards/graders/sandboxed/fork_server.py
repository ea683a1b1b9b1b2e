"""Forks a fresh process for each program, because starting Python takes longer than most solutions run.

The server only receives a program's name, limits and file descriptors. It never reads code, tests or results, so a
child inherits nothing from earlier ones.
"""

import json
import os
import socket

import remote_solution


def serve(hidden_by: str) -> None:
    """Run one child at a time, until the socket on standard input closes. Reports each start and exit."""
    control = socket.socket(fileno=0)
    while True:
        request, files, _, _ = socket.recv_fds(control, 4096, 3)
        if not request:
            return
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
    getattr(remote_solution, program)(*connection, *arguments, hidden_by)

"""Ports for the servers and process groups of tests."""

import os
import random
import socket
from pathlib import Path


def free_port() -> int:
    """A free port below the range that the system assigns to outgoing connections.

    The server needs seconds to start listening; meanwhile the system could assign a port from its own range again. For
    the same reason, each process of pytest-xdist has its own ports.
    """
    first_given_by_system = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    candidates = range(10_000 + worker, first_given_by_system, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", 1)))
    while True:
        port = random.SystemRandom().choice(candidates)  # tests seed the global generator
        with socket.socket() as probe:
            try:
                probe.bind(("", port))
            except OSError:
                continue
            return port

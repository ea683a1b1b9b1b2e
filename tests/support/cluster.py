"""Two hosts as network namespaces of this machine, with a SLURM that only they can reach. This needs root.

As on Debian, each host's own name is 127.0.1.1. They share `folder`, apart from its subfolder `own`.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tests.support.launch import environment

NAMES, ADDRESSES = ("alpha", "beta"), ("192.0.2.1", "192.0.2.2")
_ENTER = 'hostname "$0" && mount --bind "$0.hosts" /etc/hosts && mount --bind "$0.disk" own && exec "$@"'


def problem() -> str | None:
    """Why there can be no such cluster on this machine."""
    if not (shutil.which("slurmd") and shutil.which("ip")):
        return "needs SLURM and iproute2; see `make slurm`"
    return "needs root" if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode else None


def wait_until(is_done, seconds=300):
    deadline = time.monotonic() + seconds
    while not is_done():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.5)


class Cluster(contextlib.ExitStack):
    def __init__(self, folder: Path):
        super().__init__()
        self.folder, self._spaces = folder, [f"{name}-{os.getpid()}" for name in NAMES]
        programs = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.variables = environment() | {"PATH": programs, "SLURM_CONF": str(folder / "slurm.conf")}
        self.variables.pop("GLOO_SOCKET_IFNAME", None)

    def set_up(self) -> None:
        """Call it within the context, which undoes it."""
        self._connect_hosts()
        self._start_slurm()

    def start(self, host: int, *command, **variables) -> subprocess.Popen:
        enter = ["ip", "netns", "exec", self._spaces[host], "unshare", "--mount", "--uts", "sh", "-c", _ENTER]
        return subprocess.Popen(
            [*enter, NAMES[host], *map(str, command)], cwd=self.folder, env=self.variables | variables, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, *command, **variables) -> str:
        """The output of a command on the first host, which must succeed."""
        process = self.start(0, *command, **variables)
        output, _ = process.communicate(timeout=600)
        assert process.returncode == 0, output
        return output

    def processes(self, host: int) -> list[int]:
        return list(map(int, subprocess.check_output(["ip", "netns", "pids", self._spaces[host]]).split()))

    def _connect_hosts(self) -> None:
        def ip(words):
            subprocess.run(["ip", *words.split()], check=True)

        (self.folder / "own").mkdir()
        for host, space in enumerate(self._spaces):
            ip(f"netns add {space}")
            self.callback(ip, f"netns delete {space}")
            self.callback(self._kill_all, host)
        ip(f"link add wire netns {self._spaces[0]} type veth peer name wire netns {self._spaces[1]}")
        for host, (name, space) in enumerate(zip(NAMES, self._spaces, strict=True)):
            for words in (f"address add {ADDRESSES[host]}/24 dev wire", "link set wire up", "link set lo up"):
                ip(f"-netns {space} {words}")
            names = f"127.0.0.1 localhost\n127.0.1.1 {name}\n{ADDRESSES[1 - host]} {NAMES[1 - host]}\n"
            (self.folder / f"{name}.hosts").write_text(names)
            (self.folder / f"{name}.disk").mkdir()

    def _kill_all(self, host: int) -> None:
        for pid in self.processes(host):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, 9)

    def _start_slurm(self) -> None:
        own = self.folder / "own"
        settings = [
            "ClusterName=test", f"SlurmctldHost={NAMES[0]}({ADDRESSES[0]})", "SlurmUser=root", "AuthType=auth/none",
            "CredType=cred/none", "AuthInfo=cred_expire=5", "ProctrackType=proctrack/linuxproc",
            "SlurmdParameters=config_overrides", f"StateSaveLocation={own}", f"SlurmdSpoolDir={own}",
            f"SlurmctldPidFile={own}/controller.pid", f"SlurmdPidFile={own}/daemon.pid",
            *(f"NodeName={name} NodeAddr={address} CPUs=4" for name, address in zip(NAMES, ADDRESSES, strict=True)),
            "PartitionName=main Nodes=ALL Default=YES",
        ]  # fmt: skip
        (self.folder / "slurm.conf").write_text("\n".join(settings) + "\n")
        (self.folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # the default would ask systemd
        for host, daemon in ((0, "slurmctld"), (0, "slurmd"), (1, "slurmd")):
            self.start(host, daemon, "-L", f"{daemon}-{host}.log").communicate(timeout=60)
        wait_until(lambda: self.run("sinfo", "--noheader", "--format=%D %t").strip() == "2 idle", 60)

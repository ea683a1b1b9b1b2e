"""Runs a bash script in which `python` and `megatron-rs` are forks; see `launch.py`."""

import subprocess
import sys
from pathlib import Path

from tests.support.launch import run_forked

_REQUEST = "<fork>\n"
# A function leaves its command in a file and asks for it on stdout. The exit code arrives on the script's stdin.
_FUNCTIONS = f"""
exec 3<&0 4>&1
forked() {{ printf '%s\\0' "$@" > .forked; echo '{_REQUEST.strip()}' >&4; read -r code <&3; return "$code"; }}
python() {{ if [ "$1" = - ]; then forked -c "$(cat)"; else forked "$@"; fi; }}
megatron-rs() {{ forked '{Path(sys.executable).with_name("megatron-rs")}' "$@"; }}
"""


def run_with_forks(script: str, cwd: Path, env: dict[str, str]) -> None:
    """The forks get `cwd` and `env`, whatever the script changes. Raises CalledProcessError if a command fails."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["bash", "-ec", _FUNCTIONS + script], cwd=cwd, env=env, text=True, **pipes) as shell:
        for line in shell.stdout:
            print(line.removesuffix(_REQUEST), end="")
            if line.endswith(_REQUEST):
                done = run_forked([sys.executable, *(cwd / ".forked").read_text().split("\0")[:-1]], env, cwd)
                print(done.stdout, done.stderr)
                print(done.returncode % 256, file=shell.stdin, flush=True)
    if shell.returncode != 0:
        raise subprocess.CalledProcessError(shell.returncode, script)

"""Installs this checkout, with the versions of `requirements.lock`, into the environment of the running Python.

    .venv/bin/python scripts/install.py          the library
    .venv/bin/python scripts/install.py GROUP    adds a dependency group of pyproject.toml to an installed library

pip finds uv and torch, so a torch build in a local folder or on the user's index is used. uv installs everything, from
the indexes that pip is configured with, and pip takes over if uv fails. Uses only the standard library.
"""

import ast
import os
import shutil
import subprocess
import sys
import sysconfig
import time
from importlib import metadata
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[1]
LOCK = "requirements.lock"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
# Compiling every installed file takes longer than the installation, and a run imports few of them. The two lists are
# imported concurrently, and share little.
PRECOMPILED = (
    "nemo_aligner.commands.train, nemo_aligner.convert.hf_to_nemo, torch.utils.tensorboard",
    "nemo_aligner.commands.main, nemo_aligner.monitoring.report.page, nemo_aligner.rewards.functions.worker, "
    "math_verify, openai, torch._dynamo",
)
_STARTED_AT = time.monotonic()


def install_library() -> None:
    if not _has_locked_version("uv"):
        _say("installing uv, a faster installer")
        _succeeds(*PIP, "install", "--quiet", "--no-deps", "--constraint", LOCK, "uv")
    downloads = Path(sys.prefix, "downloads")  # /tmp may be too small for a CUDA build
    if not _has_locked_version("torch"):
        _say("installing torch; its CUDA build is a download of 3 GB")
        shutil.rmtree(downloads, ignore_errors=True)  # an interrupted download may have left a part of a wheel
        _run(*PIP, "download", "--no-deps", "--constraint", LOCK, "--dest", str(downloads), "torch")
        _install("--no-deps", "--no-index", "--find-links", str(downloads), "torch")
    shutil.rmtree(downloads, ignore_errors=True)
    _say("installing the library and its other dependencies")
    _install("--editable", ".")
    _run(str(Path(sys.executable).with_name("megatron-rs")), "install-megatron")
    _say("compiling the modules that a run imports")
    _precompile()


def install_group(name: str) -> None:
    _say(f"installing the group {name!r}")
    _install("--editable", ".", "--group", name)


def forget_incomplete_packages(site_packages: Path) -> None:
    """Make packages whose installation was interrupted count as missing.

    uv creates a package's metadata folder among its other files, and writes INSTALLER into it only after all of them.
    """
    for folder in site_packages.glob("*.dist-info"):
        if not (folder / "INSTALLER").exists():
            shutil.rmtree(folder)


def uv_variables(pip_config: str) -> dict[str, str]:
    """The environment variables with which uv looks for packages where pip does.

    Args:
        pip_config: the output of `pip config list`.
    """
    entries = dict(line.split("=", 1) for line in pip_config.splitlines() if "=" in line)

    def setting(name: str) -> str:
        keys = (f"{section}.{name}" for section in (":env:", "install", "global"))  # in pip's order of precedence
        return next((ast.literal_eval(entries[key]) for key in keys if key in entries), "")

    variables = {
        "UV_INDEX_URL": setting("index-url"),
        "UV_EXTRA_INDEX_URL": " ".join(setting("extra-index-url").split()),
        "UV_FIND_LINKS": ",".join(setting("find-links").split()),
        "UV_INSECURE_HOST": " ".join(setting("trusted-host").split()),
        "UV_OFFLINE": "1" if setting("no-index").lower() in ("1", "true", "yes", "on") else "",
        "SSL_CERT_FILE": setting("cert"),
        "ALL_PROXY": setting("proxy"),
        "UV_INDEX_STRATEGY": "unsafe-best-match",  # as pip: a pinned version may be on any of the indexes
    }
    return {name: value for name, value in variables.items() if value}


def _install(*arguments: str) -> None:
    arguments = ("--constraint", LOCK, *arguments)
    if _installed_version("uv") is not None:
        pip_config = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True, check=True).stdout
        uv = (sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable, "--build-constraint", LOCK)
        if _succeeds(*uv, *arguments, environment={**uv_variables(pip_config), **os.environ}):
            return
        _say("uv has failed; installing with pip, which takes longer")
    _run(*PIP, "install", "--no-compile", *arguments)


def _precompile() -> None:
    """Write bytecode as pip does, despite PYTHONDONTWRITEBYTECODE: otherwise every run would compile torch again."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    programs = [f"import gc, os; gc.disable(); import {modules}; os._exit(0)" for modules in PRECOMPILED]
    programs[-1] = f"import compileall; compileall.compile_dir('nemo_aligner', quiet=1); {programs[-1]}"
    processes = [
        subprocess.Popen([sys.executable, "-W", "ignore", "-c", program], cwd=CHECKOUT, env=environment)
        for program in programs
    ]
    if any([process.wait() for process in processes]):  # noqa: C419  waits for all of them
        sys.exit("error: the installed library cannot be imported (see above); delete .venv and repeat the command")


def _has_locked_version(package: str) -> bool:
    """A local version, such as 2.13.0+cpu, counts as the version before the plus sign."""
    version = _installed_version(package) or ""
    return f"{package}=={version.partition('+')[0]}" in (CHECKOUT / LOCK).read_text().splitlines()


def _installed_version(package: str) -> str | None:
    return next((each.version for each in metadata.distributions(name=package)), None)


def _succeeds(*command: str, environment: dict[str, str] | None = None) -> bool:
    """Run a command, and show its output only if it fails."""
    done = subprocess.run(
        command, cwd=CHECKOUT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
    )
    if done.returncode != 0:
        print(done.stdout, end="", file=sys.stderr, flush=True)
    return done.returncode == 0


def _run(*command: str) -> None:
    if not _succeeds(*command):
        sys.exit("error: the installation has failed; fix the cause in the messages above, and repeat the command")


def _say(step: str) -> None:
    print(f"[install, {time.monotonic() - _STARTED_AT:.0f} s] {step}", flush=True)


if __name__ == "__main__":
    try:
        forget_incomplete_packages(Path(sysconfig.get_path("purelib")))
        install_group(*sys.argv[1:]) if sys.argv[1:] else install_library()
    except KeyboardInterrupt:
        sys.exit(130)

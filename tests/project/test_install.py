"""The installer of a clone looks for packages where pip does, and does not depend on uv."""

import runpy
import subprocess
from pathlib import Path

import pytest

INSTALLER = runpy.run_path(str(Path(__file__).parents[2] / "scripts/install.py"))


def test_uv_gets_the_indexes_of_pip():
    listed = (
        ":env:.index-url='https://mirror.example/simple?key=1'\n"
        "download.no-index='true'\n"
        "global.index-url='https://other.example/simple'\n"
        "global.extra-index-url='\\nhttps://a.example\\nhttps://b.example'\n"
        "global.find-links='/global'\n"
        "install.find-links='/one /two'\n"
    )
    assert INSTALLER["uv_variables"](listed) == {
        "UV_INDEX_URL": "https://mirror.example/simple?key=1",
        "UV_EXTRA_INDEX_URL": "https://a.example https://b.example",
        "UV_FIND_LINKS": "/one,/two",
        "UV_INDEX_STRATEGY": "unsafe-best-match",
    }


@pytest.mark.parametrize(
    ("failing", "expected"), [((), ["uv"]), (("uv",), ["uv", "pip"]), (("uv", "pip"), ["uv", "pip", "error"])]
)
def test_pip_takes_over_if_uv_fails(monkeypatch, capsys, failing, expected):
    events = []

    def run(command, **options):
        if "install" in command:
            assert command[-6:] == ("--constraint", "requirements.lock", "--editable", ".", "--group", "docs")
            events.append(command[2])
        return subprocess.CompletedProcess(command, int(command[2] in failing), stdout=f"output of {command[2]}\n")

    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setitem(INSTALLER["install_group"].__globals__, "_installed_version", lambda package: "1")
    try:
        INSTALLER["install_group"]("docs")
    except SystemExit as error:
        events.append(error.code.partition(":")[0])
    assert events == expected
    assert capsys.readouterr().err.splitlines() == [f"output of {each}" for each in failing]


def test_an_interrupted_package_is_installed_again(tmp_path):
    for name, files in (("whole", ["METADATA", "INSTALLER"]), ("interrupted", ["METADATA"])):
        (tmp_path / f"{name}-1.dist-info").mkdir()
        for file in files:
            (tmp_path / f"{name}-1.dist-info" / file).touch()
    INSTALLER["forget_incomplete_packages"](tmp_path)
    assert [folder.name for folder in tmp_path.iterdir()] == ["whole-1.dist-info"]

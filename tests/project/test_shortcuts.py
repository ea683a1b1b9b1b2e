"""The shortcuts of the test suite give the results of the code that they replace."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.fork_server import ForkedPopen
from tests.support.launch import REPOSITORY, run_python
from tests.support.shortcuts import WORKER_SERVER

CONFIGS = f"""
import copy
from omegaconf import OmegaConf

def show(node):
    state = node.__getstate__()
    content, parent = state.pop("_content", None), state.pop("_parent")
    print(type(node).__name__, node._get_full_key(None), type(parent).__name__, sorted(state.items()))
    for child in content.values() if isinstance(content, dict) else content or ():
        assert child._get_parent() is node
        show(child)

config = OmegaConf.load("{REPOSITORY}/configs/gpt_rs_actor.yaml")
more = {{"a": {{1: "???", "b": [None, {{"c": 1e-3}}], "d": "${{name}}", "e": True}}, "name": 2}}
show(copy.deepcopy(OmegaConf.merge(config, more)))
for flag in ("struct", "readonly"):
    config = OmegaConf.create(more, flags={{flag: True}})
    try:
        config.a.new = 1
    except Exception as error:
        print(repr(error))
"""


def test_configs_equal_those_of_a_new_interpreter(capsys):
    exec(CONFIGS, {})
    assert capsys.readouterr().out.splitlines() == run_python(CONFIGS)


@pytest.mark.parametrize(("end", "code"), [("", 0), ("sys.exit(3)", 3), ("os.kill(os.getpid(), 9)", -signal.SIGKILL)])
def test_a_forked_program_gets_its_surroundings_and_reports_its_exit_code(tmp_path, monkeypatch, end, code):
    monkeypatch.chdir(tmp_path)
    program = f"import os, sys; print(os.getcwd(), dict(os.environ), 'torch' in sys.modules); {end}"
    process = ForkedPopen(
        os.environ[WORKER_SERVER], [sys.executable, "-c", program], env={"A": "b"}, stdout=subprocess.PIPE
    )
    with process.stdout:
        assert process.stdout.read().decode() == f"{tmp_path} {{'A': 'b'}} False\n"
    assert process.wait() == code

"""The order, records and time limits of the GPU sequence, with fake stages."""

import sys

import pytest

from benchmarks import gpu_sequence
from benchmarks.gpu_sequence import Stage, run_in_turn


def test_stages_start_together_and_a_failure_or_a_hang_stops_no_other(tmp_path, monkeypatch):
    def stage(code, limit_s=60, waits_for_turn=False):
        preamble = f"import os, time; from benchmarks.turns import wait_for_turn; os.chdir({str(tmp_path)!r})"
        return Stage([sys.executable, "-c", f"{preamble}\n{code}"], limit_s, waits_for_turn)

    stages = {
        "fails": stage("while not os.path.exists('started'): time.sleep(0.05)\nopen('first', 'w'); exit(3)"),
        "hangs": stage("import signal; signal.signal(2, signal.SIG_IGN); time.sleep(600)", limit_s=0.5),
        "waits": stage("open('started', 'a').write('x'); wait_for_turn(); print(os.path.exists('first'))", 60, True),
    }
    monkeypatch.setattr(gpu_sequence, "_GRACE_S", 0.2)
    for _ in range(2):
        assert not run_in_turn(stages, tmp_path, "a machine")
    fails, hangs, waits = ((tmp_path / f"{name}.txt").read_text() for name in stages)
    assert "\nFAILED with exit code 3" in fails and "\nSTOPPED at the time limit" in hangs
    assert waits.startswith("a machine\n") and "\nTrue\n\npassed after" in waits
    assert (tmp_path / "started").read_text() == "x", "a stage that has passed is not repeated"
    assert sorted(path.name for path in tmp_path.glob("earlier/*/*")) == ["fails.txt", "hangs.txt"]
    assert run_in_turn({"waits": stages["waits"]}, tmp_path, "another commit")
    assert (tmp_path / "started").read_text() == "xx"


def test_an_interrupt_is_recorded_and_leaves_the_files_of_later_stages(tmp_path):
    (tmp_path / "later").mkdir()
    (tmp_path / "later.txt").write_text("STOPPED")
    interrupts = "import os, time; time.sleep(0.2); os.kill(os.getppid(), 2); time.sleep(60)"
    stages = {"first": Stage([sys.executable, "-c", interrupts], 60), "later": Stage(["true"], 60)}
    with pytest.raises(KeyboardInterrupt):
        run_in_turn(stages, tmp_path, "a machine")
    assert "\nINTERRUPTED after" in (tmp_path / "first.txt").read_text()
    assert (tmp_path / "later").is_dir() and (tmp_path / "later.txt").read_text() == "STOPPED"

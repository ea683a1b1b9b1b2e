"""Speeding up a command's imports and exit must not affect a program that calls the command."""

from tests.support.launch import run_python

PROGRAM = """
from nemo_aligner.launch.fast_imports import long_lived_objects

class Cycle:
    def __del__(self, print=print):
        print("finalized")

cycle = Cycle()
cycle.itself = cycle
with long_lived_objects():
    pass
"""


def test_the_objects_of_a_calling_program_are_finalized():
    assert run_python(PROGRAM) == ["finalized"]

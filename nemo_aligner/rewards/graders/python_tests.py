"""Rewards Python code that passes its unit tests, without trusting it: see `sandbox.py`."""

import asyncio
import contextlib
import json
import logging
import re
import socket
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Literal, NamedTuple

import joblib
from pydantic import Field, PositiveInt
from pydantic.dataclasses import dataclass

from nemo_aligner.common.log import warn_once
from nemo_aligner.distributed.workers.failure import Failure
from nemo_aligner.rewards.extraction import code_tasks
from nemo_aligner.rewards.extraction.answers import Reply, replies
from nemo_aligner.rewards.extraction.code_tasks import DEFINITIONS, FUTURE_IMPORT, defined_names, statements
from nemo_aligner.rewards.extraction.fences import code_blocks
from nemo_aligner.rewards.extraction.wrappers import code_within_tags
from nemo_aligner.rewards.graders import sandbox
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.sandbox import Launcher
from nemo_aligner.servers.endpoints.refusals import CRASHED, RequestFailed

_DEFINITION = re.compile(r"^\s*(?:async +def|def|class)\s", re.MULTILINE)
_CHECK = re.compile(r"^[^#\n]*(?:assert|\b(?:raises?|fail|exit)\b)", re.MULTILINE)
# Results come from JSON, which has no tuples, and some data sets put them into a list.
_CALLS = """
def check(candidate):
    for arguments, expected in {pairs!r}:
        result = candidate(*arguments)
        result = list(result) if isinstance(result, tuple) else result
        assert result == expected or [result] == expected
"""
_LONGEST_OUTPUT = 10 * 2**20
_FEWEST_FAILED = 5  # responses with one import, before that import is tried by itself
_INSTALL = (
    "install it as a package, since your project's modules and editable installs are hidden there; a large package may "
    "need a higher memory_mb"
)
_BUSY = 10  # times the processor time may pass until it is had


class _Launchers(NamedTuple):
    solution: Launcher
    tests: Launcher


@dataclass(frozen=True)
class PassesTests(Grader):
    """1 if the code of a response passes all tests of its prompt, otherwise 0.

    The prompts' key `tests` has either

    - Python source, or a list of statements: with `assert`, functions `test_...`, or classes of unittest. It calls what
      the solution defines by its name, or imports it from `solution`. HumanEval's `check(candidate)` gets the function
      that the key `entry_point` names.
    - a list of objects with `input` and `output`, or an object with the lists `inputs` and `outputs`, for a program
      that reads its standard input. Spaces at the ends of lines and empty lines at the end do not matter. With the
      name of a function, under `fn_name` there or in the key `entry_point`, they are its arguments and results, as in
      APPS and LiveCodeBench.

    Either may also be a string of JSON. `None` is the reward where the tests cannot be run; the log says why.
    """

    version = 4

    timeout_s: float = Field(
        10.0, gt=0, description="CPU time limit for a function's tests, or for one run of a program"
    )
    memory_mb: PositiveInt = Field(1024, description="memory limit (address space) for each response")
    num_processes: PositiveInt | None = Field(
        None,
        description="responses tested at once; null: one for each core that its container may use",
    )
    sandbox: Literal["required", "none"] = Field(
        "required", description="none: run generated code with all your permissions"
    )

    def __post_init__(self):
        if self.sandbox == "required" and (lack := sandbox.missing()) is not None:
            raise ValueError(
                f"sandbox=required, but the sandbox is unavailable: {lack}; sandbox: none runs "
                "generated code with all your permissions"
            )

    @staticmethod
    def check_record(record: Mapping) -> None:
        """Raise a ValueError if a prompt has no tests that can be run, or tests that check nothing."""
        tests, _ = _read_tests(record["tests"], record.get("entry_point"))
        if isinstance(tests, str) and not _CHECK.search(code_tasks.with_setup(tests, record)):
            raise ValueError("the tests have no assert, so any code that runs would pass them; add one")

    async def __call__(
        self, responses, tests, entry_point=None, prompts=None, records=None, finished=None
    ) -> list[float | Exception | None]:
        given = replies(responses, prompts, records, [False] * len(responses) if finished is None else finished)
        names = [None] * len(responses) if entry_point is None else entry_point
        jobs = enumerate(zip(given, tests, names, strict=True))
        rewards: list[float | Exception | None] = [None] * len(responses)

        async def work() -> None:
            launchers = _Launchers(Launcher(self.sandbox == "none"), Launcher(self.sandbox == "none"))
            with contextlib.closing(launchers.solution), contextlib.closing(launchers.tests):
                for row, (reply, own_tests, name) in jobs:
                    rewards[row] = await self._passes(launchers, reply, *_read_tests(own_tests, name))

        await asyncio.gather(*(work() for _ in range(self.num_processes or joblib.cpu_count())))
        return rewards

    async def _passes(
        self, launchers: _Launchers, reply: Reply, tests: str | list, entry_point: str | None
    ) -> float | Exception | None:
        if isinstance(tests, str) and (lack := await self._missing_module(launchers.solution, tests, reply.record)):
            return lack
        stub = code_tasks.prompt_code(reply.question, entry_point)
        reply = reply._replace(said=code_within_tags(reply.said))
        code = code_tasks.in_open_block(reply.question, reply.said) or _code(reply, is_program=isinstance(tests, list))
        whole = code_tasks.continued(stub, code or "")
        if entry_point not in defined_names(code or ""):
            whole = whole or code_tasks.continued(stub, reply.said)  # it may close a code block of the prompt
        code = whole or (code and code_tasks.with_helpers(code, stub, entry_point))
        if code is None:
            return 0.0
        preamble = code_tasks.preamble(reply.record, reply.question)
        if isinstance(tests, str):
            if "test_list" in reply.record:
                code = code_tasks.with_expected_name(code, tests, reply.question)
            tests = code_tasks.with_helpers(code_tasks.with_setup(tests, reply.record), stub, entry_point)
            tests = code_tasks.with_helpers(tests, preamble, entry_point)
        code = code_tasks.with_helpers(code, preamble, entry_point)
        code = code_tasks.with_row_imports(code, reply.record, reply.question)
        if isinstance(tests, str):
            outcome, num_runs = self._passes_source(launchers, code, tests, entry_point), 1
        else:
            outcome, num_runs = self._prints_all(launchers.solution, code, tests), len(tests)
        try:
            reward = await asyncio.wait_for(outcome, _BUSY * self.timeout_s + num_runs)
        except TimeoutError:
            return 0.0
        if reward == 0:
            await self._check_imports(launchers.solution, code)
        return reward

    @cached_property
    def _can_import(self) -> dict[str, bool]:
        """Whether the sandbox has a module, for those that tests have imported so far."""
        return dict.fromkeys(["solution", *sys.stdlib_module_names], True)

    async def _missing_module(self, launcher: Launcher, tests: str, record: Mapping) -> RequestFailed | None:
        """Return the failure for a response whose tests cannot run, as the sandbox lacks a module that they import."""
        for module in sorted(code_tasks.required_modules(code_tasks.with_setup(tests, record))):
            if module not in self._can_import:
                self._can_import[module] = await self._output(launcher, f"import {module}", "") is not None
            if not self._can_import[module]:
                reason = f"{CRASHED}the tests import {module}, which fails in the code sandbox; {_INSTALL}"
                return RequestFailed(Failure("rejected", reason))
        return None

    @cached_property
    def _failures(self) -> Counter[str]:
        """The number of failed responses, by the modules that they import."""
        return Counter()

    async def _check_imports(self, launcher: Launcher, code: str) -> None:
        """Count the imports of a failed response. Try a module that keeps occurring, and warn if that fails."""
        for module in sorted(code_tasks.imported_modules(code)):
            self._failures[module] += 1
            if (
                self._failures[module] == _FEWEST_FAILED
                and await self._output(launcher, f"import {module}", "") is None
            ):
                warn_once(
                    f"`import {module}` fails in the code sandbox, and {_FEWEST_FAILED} responses that need it have "
                    f"scored 0. Tell the model which packages it may use, or {_INSTALL}"
                )

    async def _prints_all(self, launcher: Launcher, code: str, tests: list[tuple[str, str]]) -> float:
        for given, expected in tests:
            output = await self._output(launcher, code, given)
            if output is None or _lines(output) != _lines(expected):
                return 0.0
        return 1.0

    async def _passes_source(
        self, launchers: _Launchers, code: str, source: str, entry_point: str | None
    ) -> float | None:
        theirs, ours = socket.socketpair()
        limits = self.timeout_s, self.memory_mb
        solution_job = json.dumps({"code": code}).encode()
        tests_job = json.dumps({"source": source, "entry_point": entry_point}).encode()
        with theirs, ours:
            solution = launchers.solution.running("solution", limits, solution_job, pass_fds=[theirs.fileno()])
            tests = launchers.tests.running("tests", limits, tests_job, pass_fds=[ours.fileno()], may_wait=True)
            async with solution, tests as verdict:
                theirs.close(), ours.close()
                outcome = await verdict.read()
        outcome = outcome.decode()
        if outcome.startswith("unusable"):
            logging.getLogger(__name__).warning("tests are %s: %.200r", outcome, source)
            return None
        return float(outcome == "passed")

    async def _output(self, launcher: Launcher, code: str, given: str) -> str | None:
        """What the code prints; None if it ends with an error, or prints without end."""
        code = code.encode(errors="replace")
        arguments = len(code), self.timeout_s, self.memory_mb
        async with launcher.running("program", arguments, code + given.encode()) as stdout:
            output = b""
            while part := await stdout.read(2**16):
                output += part
                if len(output) > _LONGEST_OUTPUT:
                    return None
            return output.decode(errors="replace") if await launcher.succeeded() else None


def _code(reply: Reply, is_program: bool) -> str | None:
    """The code block that is the answer, or a whole response without any; None if there is only the beginning of one.

    That is the last one in Python, but rather a definition than an example of its use. Blocks before it that only
    define other names belong to it, and so do earlier imports and constants that it needs.
    """
    blocks, _ = code_blocks(reply.said, reply.is_finished)
    if not blocks:
        return None if re.search("```|~~~", reply.said) else reply.said
    codes = [block.code for block in blocks if block.language.startswith("py")] or [block.code for block in blocks]
    definitions = [] if is_program else [code for code in codes if _DEFINITION.search(code)]
    *others, answer = definitions or codes
    earlier = codes[: codes.index(answer)]
    for code in reversed(others):
        if _only_defines(code) and defined_names(code).isdisjoint(defined_names(answer)):
            answer = "\n".join([code, FUTURE_IMPORT.sub("", answer)])
    return code_tasks.with_earlier_names(answer, earlier)


def _only_defines(code: str) -> bool:
    return all(isinstance(statement, DEFINITIONS) for statement in statements(code))


def _read_tests(tests, entry_point: str | None) -> tuple[str | list[tuple[str, str]], str | None]:
    """Python source or a program's inputs with their outputs; and the name of the function, if there is one.

    Raises:
        ValueError: if they have none of the forms that `PassesTests` describes.
    """
    given = tests
    if isinstance(tests, str) and tests.lstrip().startswith(("{", "[")):
        with contextlib.suppress(ValueError):
            tests = json.loads(tests)
    if isinstance(tests, str) and tests.strip():
        return code_tasks.with_asserts(tests), entry_point
    if isinstance(tests, Sequence) and tests and all(isinstance(test, str) for test in tests):
        return code_tasks.with_asserts("\n".join(tests)), entry_point
    if isinstance(tests, Mapping) and {"inputs", "outputs"} <= tests.keys():
        entry_point = tests.get("fn_name") or entry_point
        tests = [
            {"input": row, "output": output} for row, output in zip(tests["inputs"], tests["outputs"], strict=True)
        ]
    if isinstance(tests, Sequence) and tests and all(_is_pair(test) for test in tests):
        if entry_point is not None:
            pairs = [_call(test["input"], test["output"]) for test in tests]
            return _CALLS.format(pairs=pairs), entry_point
        return [(_text(test["input"]), _text(test["output"])) for test in tests], None
    raise ValueError(
        f"tests={given!r:.200} are neither Python source, nor a list of statements, nor inputs with their outputs"
    )


def _is_pair(test) -> bool:
    return isinstance(test, Mapping) and {"input", "output"} <= test.keys()


def _call(arguments: str | list, result) -> tuple[list, Any]:
    """The arguments of a call and its result; as text, both are JSON, with a line for each argument."""
    if isinstance(arguments, str):
        return [json.loads(line) for line in arguments.splitlines()], json.loads(result)
    return arguments, result


def _text(lines) -> str:
    return "\n".join(map(str, lines)) if isinstance(lines, list) else str(lines)


def _lines(output: str) -> list[str]:
    return [line.rstrip() for line in output.rstrip().splitlines()]

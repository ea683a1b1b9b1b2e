"""The rewards that run OpenAI's graders: one for a saved file, and one for a function `grade(sample, item)`."""

import asyncio
import contextlib
import functools
import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pydantic.dataclasses import dataclass

from nemo_aligner.common.words import counted
from nemo_aligner.data.nlp.openai_rows import item_of
from nemo_aligner.errors import ConfigError, naming, one_line
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.openai import definitions, dry_run
from nemo_aligner.rewards.graders.openai.arithmetic import Formula
from nemo_aligner.rewards.graders.openai.cases import Case, Grade, sample_of
from nemo_aligner.rewards.graders.openai.comparisons import Comparison
from nemo_aligner.rewards.graders.openai.job_file import JobFile, read_job
from nemo_aligner.rewards.graders.openai.options import Options
from nemo_aligner.rewards.graders.openai.plan import Part, Plan
from nemo_aligner.rewards.graders.openai.python_graders import OwnFunction, PythonCode, SandboxedSource
from nemo_aligner.rewards.graders.openai.templates import MissingVariable, Variable
from nemo_aligner.rewards.texts import assistant_turns
from nemo_aligner.rewards.traits import Traits


class OpenAIGrader(Grader):
    """Scores responses as OpenAI does, except that a crash gives no score in place of 0; see `Plan.value`."""

    reward_if_right = None
    plan: Plan

    async def __call__(self, responses: Sequence[str], records: Sequence[Mapping]) -> list[dict[str, Any] | Exception]:
        cases, parts = list(map(self._case, responses, map(item_of, records))), self.plan.parts
        rows = [self._postponed.pop(repr(case), {}) if self._postponed else {} for case in cases]

        async def fill(name: str) -> None:
            pending = [(row, case) for row, case in zip(rows, cases, strict=True) if name not in row]
            for (row, _), grade in zip(pending, await parts[name].grade([case for _, case in pending]), strict=True):
                row[name] = grade

        await asyncio.gather(*map(fill, parts))
        for row, case in zip(rows, cases, strict=True):
            done = {name: grade for name, grade in row.items() if isinstance(grade, Grade)}
            if 0 < len(done) < len(row):
                self._postponed[repr(case)] = dict(done)
        return [self.plan.value({name: row[name] for name in parts}) for row in rows]

    @functools.cached_property
    def _postponed(self) -> dict[str, dict[str, Grade | Exception]]:
        """The sub-graders' finished grades for the responses that will be retried because another sub-grader failed.

        They are kept because they may have been paid for.
        """
        return {}

    def _case(self, response: str, item: dict[str, Any]) -> Case:
        """Return the grader's arguments `sample` and `item` for a response.

        The JSON arguments of its tool calls are formatted to match the texts in the row and in the grader's templates.
        """
        if not any(turn.get("tool_calls") for turn in assistant_turns(response)):
            return Case(sample_of(response), item)
        references = list(_texts_in([item[key] for key in item if key not in ("messages", "tools")]))
        for template in (template for part in self.plan.parts.values() for template in part.templates):
            with contextlib.suppress(MissingVariable):
                references.append(template.fill(Case({}, item)))
        return Case(sample_of(response, references), item)

    @property
    def traits(self) -> Traits:
        """The properties of this OpenAI-format grader that are sent to other processes.

        They include the columns that its templates read, whether it has Python code, and its model requests per
        response.
        """
        return replace(
            super().traits,
            is_openai_grader=True,
            has_code=any(isinstance(part, PythonCode) for part in self.plan.parts.values()),
            calls_per_response=len(self._destinations),
            detail_names=[*self.plan.logged_names.values()],
            record_keys=frozenset(str(x.path[0]) for x in self._variables if x.namespace == "item" and x.path),
        )

    @property
    def digest(self) -> str | None:
        """A checksum of the grader's definition; None if that is a function in the user's files."""
        return None

    @property
    def _destinations(self) -> list[str]:
        return [part.destination for part in self.plan.parts.values() if part.destination]

    @property
    def _variables(self) -> list[Variable]:
        return [x for part in self.plan.parts.values() for template in part.templates for x in template.variables]

    async def try_on(self, records: Sequence[tuple[str, Mapping]], schema: str) -> list[str]:
        """Check in a dry run whether the grader can score responses to the given prompts, and return warnings.

        Args:
            records: pairs of a prompt's location, for messages, and its record. A server may pass none.
            schema: the JSON Schema of the response format; "" without one.

        Raises:
            ConfigError: if the grader could never succeed.
        """
        items = [(place, item_of(record)) for place, record in records]
        warnings = [f"these settings are not used: {', '.join(self.plan.unused)}"] if self.plan.unused else []
        warnings += dry_run.check_variables(self._variables, items, schema) if items else []
        for name, part in self.plan.parts.items():
            place, found = name and f"the part {name}", []
            with naming(place):
                if isinstance(part, SandboxedSource):
                    await part.check_loads()
                if isinstance(part, PythonCode):
                    found = [*part.warnings, *(await dry_run.check_code(part, items, schema) if items else ())]
                elif part.destination and not _reads_sample(part):
                    found = ["its model never gets the response; write {{sample.output_text}}, with double braces"]
            warnings += (f"{place}: {warning}" if place else warning for warning in found)
        return warnings


class FunctionGrader(OpenAIGrader):
    """Runs a user's function `grade(sample, item)` as a grader. `constants` are the function's further arguments."""

    def __init__(self, function: Callable, constants: Mapping[str, Any]):
        self.plan = Plan({"": OwnFunction(function, constants)})


@dataclass(frozen=True, kw_only=True)
class SavedGrader(Options, OpenAIGrader):
    """Runs the grader saved in a file. Reading `plan` raises ConfigError for a mistake or a missing requirement."""

    limits = ("token_budget", "num_requests", "num_processes", "key_variable")

    @functools.cached_property
    def plan(self) -> Plan:  # type: ignore[override]
        job = read_job(self.file)
        with naming(self.file):
            plan = self._plan_of(job)
            reads_answer = (isinstance(part, SandboxedSource) or _reads_sample(part) for part in plan.parts.values())
            if not any(reads_answer):
                raise ConfigError(
                    "the grader never reads the response; write {{sample.output_text}}, with double braces"
                )
        return plan

    def _plan_of(self, job: JobFile) -> Plan:
        whole, usage = definitions.read_definition(job.grader), Counter[str]()
        saved = definitions.parts_of(whole) if isinstance(whole, definitions.Multi) else {}
        named = {name: definitions.read_definition(saved[name], f"grader.graders.{name}") for name in saved}
        unused = [*job.unused, *definitions.unused_keys(job.grader, whole)]
        unused += (f"{name}.{key}" for name in named for key in definitions.unused_keys(saved[name], named[name]))
        invalid_grades = {
            name: x.invalid_grade for name, x in {**named, "": whole}.items() if x.invalid_grade is not None
        }
        formula, parts = None, {}
        if isinstance(whole, definitions.Multi):
            aliases = {each.name: name for name, each in named.items() if each.name}
            formula = Formula(whole.calculate_output, aliases | {name: name for name in named})
        for name, definition in (named or {"": whole}).items():
            with naming(name and f"the part {name}"):
                parts[name] = self._part(definition, usage)
        return Plan(parts, formula, invalid_grades, unused)

    def _part(self, definition: definitions.Definition, usage: Counter[str]) -> Part:
        if isinstance(definition, definitions.PythonSource):
            return SandboxedSource(definition, self)
        if isinstance(definition, definitions.ModelDefinition):
            from nemo_aligner.rewards.graders.openai.model_graders import ModelGrader  # its client takes a second

            return ModelGrader(definition, self, usage)
        if isinstance(definition, (definitions.StringCheck, definitions.TextSimilarity)):
            return Comparison(definition)
        raise ConfigError("a multi grader cannot contain another one; merge their parts and formulas")

    @property
    def digest(self) -> str:
        """Return a checksum of the grader's definition and of the models that it asks."""
        content = json.dumps([read_job(self.file).grader, self._destinations], default=str)
        return hashlib.sha256(content.encode()).hexdigest()

    @property
    def in_words(self) -> str:
        """A description of the grader for the user: its type, and where it sends responses or runs code."""
        grader, parts = read_job(self.file).grader, self.plan.parts.values()
        formula = f": {one_line(grader['calculate_output'], 120)}" if self.plan.formula else ""
        words = [f"is a {grader['type']} grader{formula}"]
        if any(isinstance(part, SandboxedSource) for part in parts):
            words.append(f"its code runs {'with all your permissions' if self.sandbox == 'none' else 'in a sandbox'}")
        if self._destinations:
            calls = counted(len(self._destinations), "call")
            words.append(f"it sends each response to {' and '.join(dict.fromkeys(self._destinations))} ({calls})")
        return "; ".join(words)


def _reads_sample(part: Part) -> bool:
    variables = (variable for template in part.templates for variable in template.variables)
    return any(variable.namespace == "sample" for variable in variables)


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _texts_in(inner)

"""Finds out, before a model loads, whether a grader can score the responses to a dataset. No model grader is asked.

Each function returns warnings, and raises ConfigError for a grader that could never succeed.
"""

import difflib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from nemo_aligner.data.nlp.prompt_records import PROMPT_KEYS, RESPONSE_KEYS
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.graders.openai.cases import EMPTY_KEYS, SAMPLE_KEYS, Case, Grade, with_empty_fields
from nemo_aligner.rewards.graders.openai.made_up import allows_path, samples_for
from nemo_aligner.rewards.graders.openai.python_graders import PythonCode
from nemo_aligner.rewards.graders.openai.templates import MissingVariable, Variable

Items = Sequence[tuple[str, dict[str, Any]]]  # dataset rows, each after its location for messages
_MOST_SHAPES = 3  # rows with different columns on which Python code is tried
_HIDES_FAILURE = (
    "it gives a made-up answer a higher score if sample has OpenAI's empty fields, such as output_json, but gets them "
    "only after it has raised an exception; unless it means to test whether they exist, "
    "remove the try and except around the code that reads them"
)


def check_variables(variables: Iterable[Variable], items: Items, schema: str) -> Iterator[str]:
    """Yield warnings about the variables of a grader's templates, such as a column that some rows lack.

    Raises:
        ConfigError: if all rows lack a variable, or the schema forbids a field of `sample.output_json` that is read.
    """
    reads_json = False
    for variable in dict.fromkeys(variables):
        if variable.namespace == "item":
            lacking = [place for place, item in items if not _has(item, variable)]
            if len(lacking) == len(items):
                raise ConfigError(_lack_of_field(variable, items))
            if lacking:
                yield (
                    f"{len(lacking):,} of {len(items):,} rows lack {variable.name}, so the grader fails on their "
                    f"responses; the first is {lacking[0]}"
                )
        elif variable.path[:1] == ("output_json",):
            reads_json = True
            if schema and not allows_path(schema, variable.path[1:]):
                raise ConfigError(f"it reads {variable.name}, which the response format does not allow; correct one")
    if reads_json and not schema and "json" not in json.dumps(items[0][1], default=str).lower():
        yield "it reads sample.output_json, but the prompts do not ask for JSON; give a schema with --response-format"


def _check_fields(fields: Iterable[Variable], items: Items) -> Iterator[str]:
    """Yield warnings about the fields that a Python grader reads but that `sample` or all the rows lack.

    A missing field is only a warning, since the code that reads it may never run.
    """
    for field in dict.fromkeys(fields):
        if field.namespace == "sample" and field.path[0] not in (*SAMPLE_KEYS, *EMPTY_KEYS):
            yield f"it reads {field.name}, but sample has only {', '.join(SAMPLE_KEYS)}"
        elif field.namespace == "item" and not any(_has(item, field) for _, item in items):
            yield _lack_of_field(field, items)
            return


async def check_code(code: PythonCode, items: Items, schema: str) -> list[str]:
    """Call a Python grader on made-up answers, and return warnings about its failures.

    Such a grader may raise an exception for any answer that it cannot parse. Failing on all made-up answers is
    therefore an error only if the answer is not the cause.

    Raises:
        ConfigError: if the grader fails for a reason other than the answer, or if the sandbox blocks its code.
    """
    warnings = list(_check_fields(code.fields, items))
    shapes: dict[frozenset[str], tuple[str, dict[str, Any]]] = {}
    for place, item in items:
        shapes.setdefault(frozenset(item), (place, item))
    tried = [*shapes.values()][:_MOST_SHAPES]
    cases, grades = [Case(sample, item) for _, item in tried for sample in samples_for(item, schema)], []
    for case in cases:
        grade = await code.graded(case, is_dry_run=True)
        if isinstance(grade, Exception):
            return [f"it could not be tried: {grade}", *warnings]
        if grade.cause == "sandbox":
            raise ConfigError(grade.error)
        grades.append(grade)
    failures = [grade for grade in grades if grade.score is None]
    if code.reads_empty_fields and not schema and await _gains_from_empty_fields(code, cases, grades):
        warnings.append(_HIDES_FAILURE)
    fails_always = len(failures) == len(cases)
    is_constant = fails_always and len({grade.error for grade in failures}) == 1
    mistakes = [grade.error for grade in failures if grade.cause == "code" or (is_constant and grade.cause == "type")]
    if not fails_always:
        return [f"on one of the made-up answers, {error}" for error in mistakes[:1]] + warnings
    for failure in (failure for failure in failures if failure.missing):
        namespace, *path = failure.missing
        field = Variable(".".join(failure.missing), namespace, (*path,))
        if namespace == "item" and not any(_has(item, field) for _, item in items):
            raise ConfigError(_lack_of_field(field, items))
        mistakes += [failure.error] if namespace == "sample" and path[0] not in SAMPLE_KEYS else []
    no_sample: Any = None  # code that fails in the same way without one never reads the answer
    if is_constant and await code.run(cases[-1]._replace(sample=no_sample), is_dry_run=True) == failures[-1]:
        mistakes.append(failures[-1].error)
    if mistakes:
        raise ConfigError(
            f"{mistakes[0]}. It failed on every made-up answer to {tried[0][0]}; correct the code, or if "
            "real answers can succeed, have it return 0 for others"
        )
    return [f"it failed on every made-up answer, so check its first scores: {failures[-1].error}", *warnings]


async def _gains_from_empty_fields(code: PythonCode, cases: Sequence[Case], grades: Sequence[Grade]) -> bool:
    """Return whether a Python grader scores any case higher if the fields that `sample` lacks are added as None or [].

    `grades` has the results without those fields, such as `output_json`, which OpenAI always passes.
    """
    for case, first in zip(cases, grades, strict=True):
        second = await code.run(with_empty_fields(case), is_dry_run=True)
        second_score = second.score if isinstance(second, Grade) else None
        if first.score is not None and second_score is not None and second_score > first.score:
            return True
    return False


def _has(item: Mapping[str, Any], variable: Variable) -> bool:
    try:
        variable.value_in(item)
    except MissingVariable:
        return False
    return True


def _lack_of_field(variable: Variable, items: Items) -> str:
    (place, item), column = items[0], str(variable.path[0])
    problem = f"it reads {variable.name}, which none of the {len(items):,} checked rows has"
    if column in item:
        return f"{problem}; in {place}, {column} is {item[column]!r:.100}; correct the grader"
    others = [key for key in item if key not in (*PROMPT_KEYS, *RESPONSE_KEYS, "details")]
    example = [*difflib.get_close_matches(column, others, n=1), *others, "COLUMN"][0]
    return f"{problem}; {place} has {', '.join(item)}; correct the grader, or pass --columns '{{{column}: {example}}}'"

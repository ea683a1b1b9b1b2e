"""Twenty reward functions in the styles of public GRPO scripts give what they give when they are called as in TRL."""

import asyncio
import copy
import functools
import inspect
import json
import math
import re
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import as_list, load_function
from nemo_aligner.rewards.functions.worker import _plain
from nemo_aligner.rewards.trl import Step

ANSWERS = ["<answer>4</answer>", "It is 5, I think.", '{"value": 6}']
IDS = [[5, 6, 0], [7, 8, 9, 0], [3, 0]]
ROWS = [
    {"prompt": [{"role": "user", "content": f"{n} + 2?"}], "answer": str(n + 2), "task": task, "text": f"add {n}"}
    for n, task in ((2, "math"), (2, "math"), (4, "json"))
]


def tagged_answer(prompts, completions, answer, **kwargs):
    found = [each[0]["content"].split("<answer>")[-1].split("</answer>")[0] for each in completions]
    return [2.0 * (one == right) + len(prompts[0][-1]["content"]) for one, right in zip(found, answer, strict=True)]


def strict_format(completions, **kwargs):
    return [float(bool(re.fullmatch(r"<answer>.*</answer>", each[0]["content"]))) for each in completions]


def token_count(completion_ids, **kwargs):
    return [-len(ids) for ids in completion_ids]


def column_from_kwargs(completions, **kwargs):
    return [right in each[-1]["content"] for each, right in zip(completions, kwargs["answer"], strict=True)]


def one_task_only(completions, task, **kwargs):
    return [len(each[0]["content"]) if kind == "math" else None for each, kind in zip(completions, task, strict=True)]


def warm_up(completions, **kwargs):
    state = kwargs["trainer_state"]
    return [state.global_step / state.max_steps + state.epoch] * len(completions)


def logs_as_it_goes(completions, **kwargs):
    kwargs["log_metric"]("count", len(completions))
    kwargs["log_extra"]("first", [each[0]["content"][0] for each in completions])
    return [0.5] * len(completions)


async def asks_a_service(completions, **kwargs):
    return await asyncio.gather(*(asyncio.sleep(0, len(each[0]["content"])) for each in completions))


def _scaled(completions, scale, **kwargs):
    return [scale * len(each[0]["content"]) for each in completions]


with_a_bound_option = functools.partial(_scaled, scale=0.5)


class _Cosine:
    def __call__(self, completions, **kwargs):
        return [math.cos(len(each[0]["content"])) for each in completions]


instance = _Cosine()


def _logged(function):
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@_logged
def decorated_without_wraps(completions, answer, **kwargs):
    return [float(right in each[0]["content"]) for each, right in zip(completions, answer, strict=True)]


def small_tensors(completions, **kwargs):
    return [torch.tensor([len(each[0]["content"]) / 4]) for each in completions]


def standardized(completions, **kwargs):
    lengths = np.array([len(each[0]["content"]) for each in completions])
    return (lengths - lengths.mean()) / lengths.std()


def lazy(completions, **kwargs):
    return (each[0].get("content", "").count(" ") for each in completions)


def overlap_with_the_source(completions, text, **kwargs):
    return [len({*source} & {*each[0]["content"]}) for each, source in zip(completions, text, strict=True)]


def checks_the_key(completions, **kwargs):
    return [float(each[0]["content"].startswith("{")) if "content" in each[0] else -1.0 for each in completions]


def text_or_chat(completions, **kwargs):
    return [len(each[-1]["content"] if isinstance(each, list) else each) for each in completions]


def assistant_turns(completions, **kwargs):
    return [sum(len(turn["content"]) for turn in each if turn["role"] == "assistant") for each in completions]


def whole_chat(prompts, completions, **kwargs):
    return [len(json.dumps(prompt + each)) for prompt, each in zip(prompts, completions, strict=True)]


def insists_on_a_dict(completions, **kwargs):
    return [float(isinstance(each[0], dict) and "4" in each[0]["content"]) for each in completions]


UNCHANGED = """tagged_answer strict_format token_count column_from_kwargs one_task_only warm_up logs_as_it_goes
asks_a_service with_a_bound_option instance decorated_without_wraps small_tensors standardized lazy
overlap_with_the_source checks_the_key text_or_chat""".split()  # noqa: SIM905
NEED_MESSAGES = ["assistant_turns", "whole_chat", "insists_on_a_dict"]


def as_in_trl(function) -> list:
    columns = {key: [row[key] for row in ROWS] for key in ROWS[0] if key != "prompt"}
    values = function(
        prompts=[row["prompt"] for row in ROWS], completion_ids=IDS, **columns,
        completions=[[{"role": "assistant", "content": text}] for text in ANSWERS],
        trainer_state=SimpleNamespace(global_step=3, max_steps=12, epoch=0.5),
        log_metric=lambda *_: None, log_extra=lambda *_: None,
    )  # fmt: skip
    return [None if x is None else float(x) for x in (asyncio.run(values) if inspect.iscoroutine(values) else values)]


def as_here(name: str, completions: str) -> list:
    function = load_function(Source("reward", f"{__name__}.{name}"), {}, completions)
    records = [{**with_prompt(row, RecordForm(keeps_originals=True)), "text": "<user>"} for row in ROWS]
    columns = {"response_tokens": IDS, "raw_responses": ANSWERS, "finished": [True] * 3}
    values = function(["<user>"] * 3, ANSWERS, records=records, step=[copy.deepcopy(Step(3, 12, 0.5))] * 3, **columns)
    return [x["score"] if isinstance(x, dict) else x for x in map(_plain, as_list(values, 3))]


@pytest.mark.parametrize(
    "name, completions", [*((x, "text") for x in UNCHANGED), *((x, "messages") for x in (*UNCHANGED, *NEED_MESSAGES))]
)
def test_the_same_rewards(name, completions):
    assert as_here(name, completions) == pytest.approx(as_in_trl(globals()[name]))


def treats_all_as_columns(responses, **columns):
    return [len(json.dumps(dict(zip(columns, row, strict=True)))) > 0 for row in zip(*columns.values(), strict=True)]


def test_trls_further_arguments_are_columns_too():
    assert as_here("treats_all_as_columns", "text") == [True] * 3


def progress_if_known(completions, **kwargs):
    state = kwargs.get("trainer_state")
    return [state.global_step / state.max_steps if state else 1.0] * len(completions)


@pytest.mark.parametrize("step, expected", [(Step(3, 12), 0.25), (3, 1.0), (None, 1.0)])
def test_only_training_has_a_trainer_state(step, expected):
    function = load_function(Source("reward", f"{__name__}.progress_if_known"), {}, "text")
    columns = {"response_tokens": [[1]], "raw_responses": ["a"], "finished": [True], "step": [step]}
    assert function(["q"], ["a"], records=[{"text": "q"}], **columns) == [expected]

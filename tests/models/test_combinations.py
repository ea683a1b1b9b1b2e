"""Combinations of options, and random sequences of calls on two live models, against plain PyTorch on transformers.

Both compare losses, gradient norms, log-probabilities, greedy tokens and each tensor's update. CI runs the first cases
of each layout. COMBINATIONS_SEED draws other cases, and COMBINATIONS_CASE repeats one that a failure has printed.
"""

import json
import os
import random

import pytest
import torch

from tests.support.combinations.cases import LAYOUTS, covering_set
from tests.support.combinations.models import write_model
from tests.support.combinations.pair import Differs, Pair
from tests.support.launch import run_ranks

SEED = int(os.environ.get("COMBINATIONS_SEED", 11))
NUM_IN_CI = 3  # of each layout
CALLS = {
    "first": ["choose_trained", "step", "infer", "step"],
    "after a step": ["step", "choose_trained", "infer", "step"],
    "undone after a step": ["choose_trained", "step", "infer", "train_all", "step"],
}
LAST_CALLS = ["token_logprobs", "infer", "restore"]
FREQUENCIES = {
    "step": 3,
    "infer": 2,
    "sample": 1,
    "respond": 1,
    "learn": 1,
    "hook": 3,
    "token_logprobs": 1,
    "state_dict": 2,
    "load_state_dict": 2,
    "get_optimizer": 1,
    "set_lr": 1,
    "restore": 1,
    "resume": 1,
    "choose_trained": 2,
    "train_all": 1,
    "edit": 1,
}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("combinations")


@pytest.fixture(scope="module")
def covering():
    return list(covering_set(random.Random(SEED)))


def sequence_of(cases, number, length):
    rng = random.Random(f"{SEED} {number}")
    return rng.choice(cases) | {"other": rng.choice(cases), "length": length}


def run_case(case, root, calls):
    torch.manual_seed(case["seed"])
    pair = Pair(case, root, calls)
    if "length" not in case:
        for name in [*CALLS[case["chosen"]], LAST_CALLS[case["seed"] % 3]]:
            calls.append(name)
            getattr(pair, name)()
        return
    other = Pair(case["other"], root, calls)
    rng = random.Random(case["seed"])
    for name in rng.choices(list(FREQUENCIES), list(FREQUENCIES.values()), k=case["length"]):
        is_other = rng.random() < 0.3
        calls.append(f"other.{name}" if is_other else name)
        getattr(other if is_other else pair, name)()


def problems_on_a_rank(rank, cases, root):
    problems = []
    for case in cases:
        calls = []
        try:
            run_case(case, root, calls)
        except Differs as error:
            problems.append(f"{error}\n  after {calls}\n  in {json.dumps(case)}")
        except Exception as error:
            error.add_note(f"after {calls}\nin {json.dumps(case)}")
            raise
    return problems


def assert_all_agree(cases, root):
    for case in cases:
        write_model(case, root)
        write_model(case.get("other", case), root)
    num_ranks = 1 if cases[0]["layout"] == "one" else 2
    problems = run_ranks(problems_on_a_rank, num_ranks, cases, root)[0]
    assert not problems, "\n".join(problems)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_first_cases_of_a_layout(root, covering, layout):
    cases = [case for case in covering if case["layout"] == layout][:NUM_IN_CI]
    assert_all_agree([*cases, sequence_of(cases, 0, length=16)], root)


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_whole_covering_set(root, covering, layout):
    cases = [case for case in covering if case["layout"] == layout]
    sequences = [sequence_of(cases, number, length=40) for number in range(1, 4)]
    assert_all_agree([*cases[NUM_IN_CI:], *sequences], root)


@pytest.mark.skipif("COMBINATIONS_CASE" not in os.environ, reason="repeats the case in COMBINATIONS_CASE")
def test_one_case(root):
    assert_all_agree([json.loads(os.environ["COMBINATIONS_CASE"])], root)

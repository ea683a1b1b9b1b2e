"""When `megatron-rs train` validates greedily, and that doing so changes no weight."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from nemo_aligner.commands.resolver.resolve import resolve
from nemo_aligner.run.loading.pretrained_config import stored_config
from tests.support.commands import DATA, in_a_process, invoke  # noqa: F401
from tests.support.resolving import request_of
from tests.support.training_runs import rollouts, weights


@pytest.mark.parametrize(
    ("flags", "is_on"),
    [
        (["--reward", "math"], True),
        (["--reward", "majority_vote"], False),
        (["--reward", "math", "--reward", "http://localhost:9"], False),
        (["--reward", "math", "--reward", "judge"], False),
        (["--reward", "math", "--tools", "mine.py:length"], False),
    ],
)
def test_greedy_validation_is_off_where_calls_may_be_paid_for(invoke, tiny_nemo, flags, is_on):  # noqa: F811
    given = {"prompts": ["prompts.jsonl"], "min_reward": "none"}
    for name, value in zip(flags[::2], flags[1::2], strict=True):
        given.setdefault(name[2:], []).append(value)
    draft = resolve(request_of(str(tiny_nemo), given), stored_config(tiny_nemo)).draft
    assert draft["trainer.rs.val_greedy"] is is_on


@pytest.mark.parametrize("saved", [True, False, None])  # None is a run of 0.12.0
def test_a_resumed_run_keeps_its_choice(invoke, tiny_nemo, saved):  # noqa: F811
    request, stored = (
        request_of(str(tiny_nemo), {"prompts": ["prompts.jsonl"], "reward": ["math"]}),
        stored_config(tiny_nemo),
    )
    earlier = resolve(request, stored).draft.values
    earlier.trainer.rs.val_greedy = saved
    assert resolve(replace(request, earlier=earlier), stored).draft["trainer.rs.val_greedy"] is bool(saved)


def test_greedy_validation_equals_transformers_and_changes_no_weight(invoke, tiny_hf):  # noqa: F811
    Path("mine.py").write_text(
        "import random\ngenerator = random.Random(0)\n"
        "def length(responses):\n    return [{'score': generator.random(), 'exact': 0.25} for _ in responses]\n"
    )
    command = "train", tiny_hf, *DATA, "--max-steps", 2, "--max-length", 4, "--train-on-truncated", "--batch-size", 4
    printed = in_a_process(*command, "--run", "on/tiny")
    assert re.search(r"\ngreedy +0\.\d+ ± ", printed) and re.search(r"\ngreedy/exact +0\.250", printed)
    assert "\ngreedy " not in in_a_process(*command, "--run", "off/tiny", "trainer.rs.val_greedy=False")
    torch.testing.assert_close(weights(Path("on/tiny")), weights(Path("off/tiny")), rtol=0, atol=0)
    model, tokenizer = AutoModelForCausalLM.from_pretrained(tiny_hf), AutoTokenizer.from_pretrained(tiny_hf)
    padding = list(range(len(tokenizer), model.config.vocab_size))
    first = [line for line in rollouts(Path("on/tiny"), "greedy") if line["step"] == 0]
    assert len(first) == 4
    for line in first:
        ids = tokenizer(line["prompt"], return_tensors="pt").input_ids
        expected = model.generate(ids, do_sample=False, max_new_tokens=4, suppress_tokens=padding)[0, ids.size(1) :]
        assert line["response"].strip() == tokenizer.decode(expected, skip_special_tokens=True).strip()

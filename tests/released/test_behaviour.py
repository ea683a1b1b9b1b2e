"""Prompt forms, HTTP routes and token ids of released versions; see `behaviour.py`."""

import json
from pathlib import Path

import pytest

from tests.released.behaviour import read_prompt, request, tokenize
from tests.support.hurtable_server import HurtableServer

# Releases with equal records share one case.
RECORDS = {path.read_text(): path.parent.name for path in sorted(Path(__file__).parent.glob("*/behaviour.json"))}


@pytest.fixture(params=RECORDS, ids=RECORDS.get)
def recorded(request):
    return json.loads(request.param)


def test_prompts_are_read_the_same(recorded, tmp_path):
    assert {line: read_prompt(line, tmp_path) for line in recorded["prompts"]} == recorded["prompts"]


def test_routes_give_the_same_responses(recorded, tmp_path):
    with HurtableServer(tmp_path / "log") as server:
        assert {route: request(route, server.port) for route in recorded["routes"]} == recorded["routes"]


@pytest.mark.slow  # it needs the Hugging Face hub
def test_published_tokenizers_give_the_same_ids(recorded, smollm2):
    assert {name: tokenize(name) for name in recorded["tokenizers"]} == recorded["tokenizers"]

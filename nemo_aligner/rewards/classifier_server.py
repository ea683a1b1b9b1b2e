"""Serves a reward model through transformers, in one process: an encoder, an adapter, or one output of several."""

import math
from functools import partial

import numpy as np

from nemo_aligner.rewards.graders.classifier import RewardModel
from nemo_aligner.rewards.reward_models.inputs import Chat
from nemo_aligner.servers import endpoint
from nemo_aligner.servers.requests import NOTES, TEXTS, answer_separately, notes_on, read_texts
from nemo_aligner.servers.settings import EndpointSettings
from nemo_aligner.servers.wire import TensorSpec

_REWARDS = TensorSpec(name="rewards", shape=(1,), dtype=np.float32)
_Text = tuple[Chat | None, str, str]


def serve_classifier(model: RewardModel, settings: EndpointSettings) -> None:
    """Serve a reward model until interrupted, returning a reward for each prompt and answer in a request's `texts`."""
    endpoint.serve(
        partial(answer_separately, read=_read, score=partial(_score, model)),
        (TEXTS,),
        (_REWARDS, NOTES),
        model_name=settings.model_name,
        address=settings.address,
        port=settings.port,
        max_queue_delay_microseconds=settings.max_queue_delay_microseconds,
    )


def _read(inputs: dict[str, np.ndarray]) -> list[_Text]:
    return [
        (each.get("chat"), each["prompt"], each["answer"]) for each in read_texts(inputs["texts"], len(inputs["texts"]))
    ]


def _score(model: RewardModel, requests: list[list[_Text]]) -> list[dict[str, np.ndarray]]:
    return [
        {
            "rewards": np.array([[math.nan if isinstance(x, ValueError) else x] for x in rewards], np.float32),
            "notes": notes_on([str(x) if isinstance(x, ValueError) else None for x in rewards]),
        }
        for rewards in map(model.rewards_of, requests)
    ]

"""Replaces `model.seed=0`, which NeMo 2.0.0 rejects when it builds a model, by another seed for the initial weights.

Shuffling and sampling still derive their random streams from 0.

Removal: with a NeMo whose `_set_random_seed` accepts 0.
"""

from typing import Any

_IN_PLACE_OF_ZERO = 2**31


def apply() -> None:
    from nemo.collections.nlp.models.language_modeling import megatron_base_model

    megatron_base_model.initialize_model_parallel_for_nemo = _initialize


def _initialize(*, seed: int | None, **settings: Any) -> None:
    from nemo.collections.nlp.modules.common.megatron.megatron_init import initialize_model_parallel_for_nemo

    initialize_model_parallel_for_nemo(seed=_IN_PLACE_OF_ZERO if seed == 0 else seed, **settings)

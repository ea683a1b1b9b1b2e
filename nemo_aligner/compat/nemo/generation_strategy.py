"""Makes NeMo 2.0.0's `generate` work with megatron-core's distributed optimizer.

That optimizer makes `model.model` a list with one DDP wrapper, which the generation strategy puts into another list.

Removal: with a NeMo whose `GPTModelTextGenerationStrategy` accepts such a list.
"""

import functools
from typing import Any


def apply() -> None:
    from nemo.collections.nlp.modules.common.text_generation_strategy import GPTModelTextGenerationStrategy

    initialize = GPTModelTextGenerationStrategy.__init__
    if hasattr(initialize, "__wrapped__"):
        return

    @functools.wraps(initialize)
    def initialize_with_one_chunk(self: Any, model: Any) -> None:
        initialize(self, model)
        if isinstance(self.forward_model, list) and len(self.forward_model) == 1:
            (self.forward_model,) = self.forward_model

    GPTModelTextGenerationStrategy.__init__ = initialize_with_one_chunk

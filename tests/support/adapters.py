"""LoRA settings, and tiny actors with adapters."""

import torch

from nemo_aligner.models.nlp.gpt.lora import adapters_of
from nemo_aligner.run.setup import init_peft
from tests.support.tiny import load_actor

LORA = {
    "target_modules": ["all"], "adapter_dim": 4, "alpha": 8, "adapter_dropout": 0.0, "column_init_method": "xavier",
    "row_init_method": "zero", "layer_selection": None, "weight_tying": False, "position_embedding_strategy": None,
}  # fmt: skip


def lora_tuning(**changes) -> dict:
    return {
        "target_modules": ["all"], "adapter_dim": 8, "adapter_dropout": 0.0, "column_init_method": "xavier",
        "row_init_method": "zero", "layer_selection": None, "weight_tying": False, "position_embedding_strategy": None,
        **changes,
    }  # fmt: skip


def adapted(nemo_path, restore_from_path=None, model=None, **lora):
    """The tiny actor with adapters."""
    peft = {"peft_scheme": "lora", "restore_from_path": restore_from_path, "lora_tuning": lora_tuning(**lora)}
    actor = load_actor(nemo_path, peft=peft, micro_batch_size=2, global_batch_size=4, **(model or {}))
    init_peft(actor, actor.cfg)
    return actor


def randomize_(actor, seed: int = 3, scale: float = 0.1) -> None:
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for adapter in adapters_of(actor):
            for weight in adapter.module.parameters():
                weight.copy_(scale * torch.randn(weight.shape, generator=generator))

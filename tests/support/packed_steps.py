"""Ragged rows, and a training step on them with or without packing."""

from omegaconf import OmegaConf

from nemo_aligner.models.settings import TrainingSettings
from tests.support.tiny import load_actor
from tests.support.training_steps import END_ID, make_batch

# with small packs, a micro-batch of n rows has room for n times ROW_WIDTH tokens; the longest row has LONGEST
ROW_WIDTH = 24
# lengths from 2 to 23 tokens, including rows without a response
ROWS = [
    ([5, 6, 7], [8, 9, 10, 11, 12, END_ID]),
    ([13], [14]),
    ([15, 16] * 4, [17, 18, 19] * 5),
    ([50, 51, 52], None),
    ([20] * 5, [21, 22]),
    ([23], [24, 25, 26, 27, 28, 29, 30, END_ID]),
    ([31, 32], [33] * 9),
    ([34], None),
]
# The batch of 8 rows, in micro-batches of two, becomes two packs.
SETTINGS = {"micro_batch_size": 2, "global_batch_size": 8}


def training_step(actor, packing: bool):
    """(loss, {parameter: gradient}) of one training step without its update."""
    actor.packed_passes.settings = TrainingSettings(
        packing=packing, max_tokens_per_pack=2 * ROW_WIDTH if packing else None
    )
    actor.zero_grad()
    actor.prepare_for_training()
    actor.prepare_for_training_step()
    loss, _ = actor.get_loss_and_metrics(make_batch(ROWS), forward_only=False)
    actor.finish_training_step()
    (gpt_model,) = actor.get_model_module_list()
    gradients = {}
    for name, parameter in gpt_model.named_parameters():
        gradients[name] = (parameter.main_grad if parameter.grad is None else parameter.grad).double()
    return loss, gradients


def load_in_bfloat16(tiny_nemo, kind: str, **settings):
    from nemo_aligner.run.setup import init_using_ptl

    if kind == "autocast":
        return load_actor(tiny_nemo, precision="bf16", **SETTINGS, **settings)
    optim = {"name": "mcore_distributed_optim", "lr": 1e-3, "weight_decay": 0.0, "betas": [0.9, 0.98]}
    actor = load_actor(
        tiny_nemo, precision="bf16", megatron_amp_O2=True, gradient_as_bucket_view=True,
        gradient_accumulation_fusion=kind == "O2 fused", optim=OmegaConf.create(optim), **SETTINGS, **settings,
    )  # fmt: skip
    init_using_ptl(actor.trainer, actor, None, [])
    return actor

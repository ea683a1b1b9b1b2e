"""With pipeline stages, a configured pack size merges micro-batches without changing the gradients."""

import pytest
import torch

from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.launch import end_layout, run_ranks
from tests.support.packed_steps import ROWS
from tests.support.rounding import TINY_BACKWARD, assert_only_rounding
from tests.support.tiny import load_actor, save_tiny_llama
from tests.support.training_steps import make_batch

# Tokens per pack -> packs. The 24 trained rows have 220 tokens; two stages get at least 8 packs, and an even number.
NUM_PACKS = {None: 24, 1000: 8, 22: 12}


def steps(rank, archive):
    from megatron.core import parallel_state

    found = {}
    for virtual in (None, 2):
        for size in NUM_PACKS:
            parallel_state.initialize_model_parallel(1, 2, virtual)
            actor = load_actor(
                archive, 2, rs={"training.max_tokens_per_pack": size}, pipeline_model_parallel_size=2,
                virtual_pipeline_model_parallel_size=virtual, micro_batch_size=1, global_batch_size=32,
            )  # fmt: skip
            actor.prepare_for_training()
            actor.prepare_for_training_step()
            loss, _ = actor.get_loss_and_metrics(make_batch(ROWS * 4), forward_only=False)
            actor.finish_training_step()
            gradients = torch.cat([x.grad.flatten() for x in actor.parameters()]).tolist()
            found[virtual, size] = loss, gradients, [pack.tokens_1T.size(1) for pack in actor.packed_passes._packs]
            end_layout()
    return found


@pytest.mark.slow
def test_pipeline_stages_merge_micro_batches(tmp_path):
    convert_on_cpu(save_tiny_llama(tmp_path / "hf", num_hidden_layers=4), tmp_path / "model.nemo")
    for found in run_ranks(steps, 2, str(tmp_path / "model.nemo")):
        for (virtual, size), (loss, gradients, widths) in found.items():
            expected_loss, expected, _ = found[virtual, None]
            assert len(widths) == NUM_PACKS[size] and max(widths) <= (size or 22)
            assert loss == pytest.approx(expected_loss, rel=1e-5)
            assert_only_rounding(torch.tensor(gradients), torch.tensor(expected), TINY_BACKWARD, f"{virtual} {size}")

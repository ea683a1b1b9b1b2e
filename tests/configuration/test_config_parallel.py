"""Parallel layouts that a configuration cannot have are refused before any model is loaded."""

import pytest
import torch
from omegaconf import OmegaConf

from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.configuration.config_checks import check_rs_config
from tests.support.working_config import config, refusal

VPP = "++model.virtual_pipeline_model_parallel_size=2"
PP = "model.pipeline_model_parallel_size"
TP = "model.tensor_model_parallel_size"
EXPERTS = ["++model.num_moe_experts=6", "model.optim.name=adamw"]
EP = "++model.expert_model_parallel_size"
RECOMPUTE = "++model.activations_checkpoint_granularity=full"


@pytest.mark.parametrize(
    "overrides, message",
    [
        ([f"{TP}=2", "++model.num_attention_heads=9"], f"model.num_attention_heads=9 must be a multiple of {TP}=2"),
        ([f"{TP}=2", "++model.num_query_groups=3"], f"model.num_query_groups=3 must be a multiple of {TP}=2"),
        ([f"{TP}=2", "++model.ffn_hidden_size=129"], f"model.ffn_hidden_size=129 must be a multiple of {TP}=2"),
        ([f"{TP}=2", "++model.override_vocab_size=321"], f"model.override_vocab_size=321 must be a multiple of {TP}=2"),
        ([f"{TP}=2", "++model.perform_initialization=False"], f"{TP}=2 needs model.perform_initialization=True"),
        (
            [f"{TP}=2", "++model.num_query_groups=2", "++model.layer_overrides=[{},{num_query_groups:1}]"],
            f"some layers' num_query_groups=1 must be a multiple of {TP}=2 (these are the key-value heads); for this "
            "model, these tensor-parallel sizes work: 1",
        ),
        ([f"{TP}=2", "++model.expert_ffn_size=33"], f"model.expert_ffn_size=33 must be a multiple of {TP}=2"),
        ([f"{TP}=2", "++model.shared_expert_size=33"], f"model.shared_expert_size=33 must be a multiple of {TP}=2"),
        (
            [f"{TP}=2", "++model.recurrence={num_groups:3}", "++model.sublayers=[recurrent,attention]"],
            f"recurrence.num_groups=3 must be a multiple of {TP}=2",
        ),
        (
            [f"{PP}=2", "++model.num_layers=2", "++model.layer_overrides=[{},{kv_source:0}]"],
            f"{PP}=2 is not possible: layer 1 uses the keys and values of layer 0",
        ),
        ([f"{PP}=2", "++model.num_layers=5"], f"num_layers=5 must be a multiple of {PP}=2"),
        (
            [f"{PP}=2", VPP, "++model.num_layers=6"],
            f"num_layers=6 must be a multiple of {PP}=2 * model.virtual_pipeline_model_parallel_size=2",
        ),
        ([*EXPERTS, f"{EP}=4"], "num_moe_experts=6 must be a multiple of model.expert_model_parallel_size=4"),
        ([*EXPERTS, f"{EP}=3"], "trainer.devices=2 * trainer.num_nodes=1 must be a multiple of"),
        ([*EXPERTS, f"{EP}=2", f"{TP}=2"], "needs model.sequence_parallel=True"),
        ([VPP], f"model.virtual_pipeline_model_parallel_size needs {PP} of 2 or more"),
        (
            [f"{PP}=2", VPP, "model.global_batch_size=8", "model.micro_batch_size=8"],
            f"global_batch_size=8 must be a multiple of model.micro_batch_size=8 * data-parallel replicas=1 * {PP}=2",
        ),
        ([f"{PP}=2", VPP, "++model.batch_p2p_comm=True"], f"{PP}=2 needs model.batch_p2p_comm=False"),
        ([f"{PP}=2", VPP, "++model.overlap_p2p_comm=True"], "overlap_p2p_comm=True needs trainer.accelerator=gpu"),
        (["++model.activations_checkpoint_granularity=some"], "must be 'selective', 'full' or null"),
        ([RECOMPUTE], "full needs activations_checkpoint_method=uniform or block"),
        (
            [RECOMPUTE, "++model.activations_checkpoint_method=block"],
            "full needs activations_checkpoint_num_layers of 1 or more",
        ),
        (
            ["++model.activations_checkpoint_granularity=selective", "++model.activations_checkpoint_num_layers=1"],
            "selective needs activations_checkpoint_num_layers=null",
        ),
        (
            [
                RECOMPUTE, "++model.activations_checkpoint_method=uniform",
                "++model.activations_checkpoint_num_layers=2", f"{PP}=2", "++model.num_layers=6",
            ],
            "model.num_layers=6 must be a multiple of model.activations_checkpoint_num_layers=2",
        ),
    ],
)  # fmt: skip
def test_a_model_that_cannot_be_split_so_is_refused(files, overrides, message):
    assert message in refusal(*overrides)


def test_layouts_that_work_pass(files, monkeypatch):
    sizes = ["++model.num_layers=8", "++model.num_attention_heads=4", "++model.num_query_groups=2"]
    for layout in ([f"{PP}=2", VPP], [f"{PP}=2", VPP, "++model.batch_p2p_comm=False"], [f"{TP}=2"]):
        check_rs_config(config(*sizes, *layout))


def test_recurrent_groups_that_no_layer_has_need_not_be_divided(files):
    check_rs_config(config(f"{TP}=2", "++model.recurrence={num_groups:3}", "++model.sublayers=[attention,mlp]"))


def test_virtual_stages_in_bf16_need_O2(files, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    overrides = ("trainer.accelerator=gpu", "trainer.precision=bf16", "model.megatron_amp_O2=False", f"{PP}=2", VPP)
    assert "with trainer.precision=bf16 needs model.megatron_amp_O2=True" in refusal(*overrides)
    assert "needs model.megatron_amp_O2=True" in refusal(*overrides, "trainer.precision=bf16-mixed")
    for spelling in ("32-true", 32):
        check_rs_config(config(*overrides, f"trainer.precision={spelling}"))


def test_messages_are_batched_where_their_order_tells_them_apart():
    def batched(stages, **keys):
        cfg = OmegaConf.create({"pipeline_model_parallel_size": stages, **keys})
        virtual_stages.choose_messages(cfg)
        return cfg.get("batch_p2p_comm")

    assert batched(2) is None and batched(4) is None
    assert batched(2, virtual_pipeline_model_parallel_size=2) is False
    assert batched(4, virtual_pipeline_model_parallel_size=2) is True
    assert batched(4, virtual_pipeline_model_parallel_size=2, overlap_p2p_comm=True) is False


def test_sequence_parallelism_needs_tensor_parallelism(files):
    assert refusal("model.sequence_parallel=True") == (
        "model.sequence_parallel=True needs model.tensor_model_parallel_size of 2 or more"
    )

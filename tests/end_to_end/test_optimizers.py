"""`mcore_distributed_optim` trains like one-process AdamW in every layout, and resumes in a different layout.

Optimizers with fp32 master weights keep these across a restart.
"""

import shutil

import pytest
import torch
from transformers import OlmoeConfig, OlmoeForCausalLM

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from nemo_aligner.convert.hf_to_nemo import convert
from tests.support.rounding import TINY_BACKWARD, assert_only_rounding
from tests.support.tiers import exhaustive
from tests.support.tiny import save_tiny_llama
from tests.support.training_runs import SMOOTH_ADAM, G, K, run_script, scalars, trajectory, weights, workplace

pytestmark = pytest.mark.slow

__all__ = ["workplace"]  # a fixture
NUM_STEPS = 4
MCORE = ("model.optim.name=mcore_distributed_optim",)
OVERLAP = ("model.optim.overlap_grad_sync=True", "+model.optim.overlap_param_sync=True")
FIRST_LAYOUT = ("trainer.devices=4", "model.tensor_model_parallel_size=2", *OVERLAP)
LAYOUTS = {
    "one": (),
    "dp2_overlap": ("trainer.devices=2", *OVERLAP),
    "dp2_small_buckets": ("trainer.devices=2", *OVERLAP, "+model.optim.ddp_bucket_size=999"),
    "tp2": ("trainer.devices=2", "model.tensor_model_parallel_size=2"),
    "pp2": ("trainer.devices=2", "model.pipeline_model_parallel_size=2"),
    "pp2_vpp2": (
        "trainer.devices=2", "model.pipeline_model_parallel_size=2", "++model.virtual_pipeline_model_parallel_size=2",
    ),
}  # fmt: skip


def settings(num_steps: int) -> tuple[str, ...]:
    # One optimizer step per RS step, so that any number of replicas together train on the same rows. Weight decay and
    # clipping are strong enough to have a visible effect.
    return (
        f"trainer.rs.max_steps={num_steps}", "trainer.rs.max_epochs=2", "trainer.rs.val_check_interval=2",
        f"model.global_batch_size={G * K}", f"+model.optim.sched.max_steps={NUM_STEPS}",
        "model.optim.weight_decay=1.0", "trainer.rs.gradient_clip_val=0.5", SMOOTH_ADAM,
    )  # fmt: skip


@pytest.fixture(scope="module")
def adamw(workplace):
    """A one-process run with torch's AdamW."""
    process = run_script(workplace, "adamw", *settings(NUM_STEPS))
    assert process.returncode == 0, process.stderr[-3000:]
    return workplace / "adamw"


@pytest.fixture(scope="module")
def half_way(workplace):
    """A run of two replicas of two ranks each that ended after half of the steps."""
    process = run_script(workplace, "half_way", *settings(NUM_STEPS // 2), *MCORE, *FIRST_LAYOUT)
    assert process.returncode == 0, process.stderr[-3000:]
    assert read_counters(newest_complete_checkpoint(workplace / "half_way/checkpoints"))["step"] == NUM_STEPS // 2
    return workplace / "half_way"


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_half_a_run_here_and_half_there_is_a_run_of_adamw(workplace, adamw, half_way, layout):
    folder = workplace / f"resumed_{layout}"
    shutil.copytree(half_way, folder)
    process = run_script(workplace, folder.name, *settings(NUM_STEPS), *MCORE, *LAYOUTS[layout])
    assert process.returncode == 0, process.stderr[-3000:]
    assert "continues  " in process.stdout + process.stderr
    expected, found = trajectory(adamw), trajectory(folder)
    assert found["loss"] == pytest.approx(expected["loss"], rel=1e-5)
    norm, expected_norm = (dict(scalars(run)["train_optim/grad_norm"])[NUM_STEPS // 2] for run in (folder, adamw))
    assert norm == pytest.approx(expected_norm, rel=1e-5) and norm > 0.5
    ours, theirs = weights(folder), weights(adamw)
    for name in theirs:
        assert (ours[name] - theirs[name]).norm() <= 1e-5 * theirs[name].norm(), name


@pytest.mark.exhaustive
def test_a_planted_error_in_the_second_moment_exceeds_that_bound(workplace, adamw, half_way):
    folder = shutil.copytree(half_way, workplace / "planted")
    process = run_script(workplace, folder.name, *settings(NUM_STEPS), *MCORE, "model.optim.betas=[0.9,0.97]")
    assert process.returncode == 0, process.stderr[-3000:]
    ours, theirs = weights(folder), weights(adamw)
    assert any((ours[name] - theirs[name]).norm() > 10 * 1e-5 * theirs[name].norm() for name in theirs)


EP = "+model.expert_model_parallel_size=2"
# The layout of each step.
OF_MIXTURES = {
    "mcore": ((*MCORE, *FIRST_LAYOUT), (*MCORE, "trainer.devices=4", EP, *OVERLAP), MCORE),
    "adamw": ((), ("trainer.devices=2", EP), ()),
}


def train_olmoe(workplace, name: str, num_steps: int, *layout: str):
    model, rows = "pretrained_checkpoint.restore_from_path=olmoe.nemo", "model.rs.rollout_micro_batch_size=1"
    sizes = "model.rs.num_rollout_samples=4", "model.rs.num_val_samples=8", f"model.global_batch_size={4 * K}"
    process = run_script(workplace, name, *settings(num_steps), model, rows, *sizes, "trainer.rs.max_epochs=3", *layout)
    assert process.returncode == 0, process.stderr[-3000:]
    return workplace / name


@pytest.fixture(scope="module")
def olmoe(workplace):
    """A one-process run of a model with experts, and norms of all heads."""
    folder = save_tiny_llama(
        workplace / "olmoe_hf", config_class=OlmoeConfig, model_class=OlmoeForCausalLM, num_experts=4,
        num_experts_per_tok=2, num_hidden_layers=2, pad_token_id=0,
    )  # fmt: skip
    convert(folder, workplace / "olmoe.nemo")
    return train_olmoe(workplace, "olmoe", 3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", OF_MIXTURES)
def test_a_mixture_resumes_with_and_without_expert_parallelism_and_is_trained_alike(workplace, olmoe, name):
    for num_steps, layout in enumerate(OF_MIXTURES[name], start=1):
        run = train_olmoe(workplace, f"olmoe_{name}", num_steps, *layout)
    for key in ("train_optim/loss", "train_optim/grad_norm"):
        assert dict(scalars(run)[key]).keys() == dict(scalars(olmoe)[key]).keys()
        assert_only_rounding(*([*dict(scalars(each)[key]).values()] for each in (run, olmoe)), TINY_BACKWARD, key)
    theirs, ours = weights(olmoe), weights(run)
    for key in theirs:
        assert (ours[key] - theirs[key]).norm() <= 1e-5 * theirs[key].norm(), key


@pytest.mark.parametrize("optimizer", ["mcore_distributed_optim", *exhaustive(["adamw"])])
def test_a_restart_keeps_the_master_weights_of_a_model_in_bf16(workplace, optimizer):
    in_bf16 = (f"model.optim.name={optimizer}", "trainer.precision=bf16", "model.megatron_amp_O2=True")
    for folder, num_steps in (("left_alone", NUM_STEPS), ("restarted", NUM_STEPS // 2), ("restarted", NUM_STEPS)):
        process = run_script(workplace, f"{optimizer}_{folder}", *settings(num_steps), *in_bf16)
        assert process.returncode == 0, process.stderr[-3000:]
    left_alone, restarted = (workplace / f"{optimizer}_{folder}" for folder in ("left_alone", "restarted"))
    assert trajectory(restarted) == trajectory(left_alone)
    ours, theirs = weights(restarted), weights(left_alone)
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert {weight.dtype for weight in ours.values()} == {torch.bfloat16}

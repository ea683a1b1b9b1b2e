"""Losses through autograd, loaded rewards and a loop's checkpoints, in each layout of two ranks."""

import itertools
import os
import time
from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from nemo_aligner import load_policy, load_reward
from nemo_aligner.distributed import agreement
from nemo_aligner.errors import ConfigError
from nemo_aligner.testing import save_tiny_model
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support import plain_losses as plain
from tests.support.combinations.cases import LAYOUTS
from tests.support.habits import ADAM, changed_since, flat, gradients_of, update, weights_of
from tests.support.launch import run_ranks
from tests.support.plain_losses import LORA, SMALL_PACKS, uneven_batch
from tests.support.tiers import exhaustive

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="its processes run on the CPU"),
]

DISTRIBUTED = "model.optim.name=mcore_distributed_optim"
PADDED = "model.rs.training.packing=False"


@pytest.fixture(scope="module")
def roots(tmp_path_factory):
    """Return a folder with a model and a teacher, for a dense family with tied embeddings and for an MoE family."""
    roots = {}
    for family in ("llama", "qwen3_moe"):
        roots[family] = tmp_path_factory.mktemp(family)
        for seed, name in enumerate(("model", "teacher")):
            options = {"initializer_range": 0.08, "tie_word_embeddings": family == "llama"}
            folder = save_tiny_model(roots[family] / name, family, seed, **options)
            convert_on_cpu(folder, folder / "model.nemo")
    return roots


def load(folder, layout, *overrides):
    settings = [f"++model.optim.{key}={ADAM[key]}" for key in ("lr", "eps", "weight_decay")]
    settings += [f"trainer.devices={1 if layout == 'one' else 2}", "model.rs.length_params.max_length=3"]
    return load_policy(folder / "model.nemo", *settings, *LAYOUTS[layout], *overrides)


def errors_of_each_loss(rank, root, scratch, layout, overrides):
    num_replicas = 2 if layout in ("dp", "ep") else 1
    teacher = load(root / "teacher", layout, *overrides)
    packs = [] if PADDED in overrides else [SMALL_PACKS]
    errors = {}
    for name in plain.NAMES:
        lora = LORA if name == "dpo" and layout not in ("sp", "ep") else []  # these two have no LoRA
        policy = load(root / "model", layout, *packs, *overrides, *lora)
        policy.get_optimizer()
        errors[name] = plain.errors_of(name, policy, teacher, root, scratch, rank % num_replicas, num_replicas)
    return errors


CASES = [("dp", [DISTRIBUTED]), ("tp", []), ("sp", [PADDED]), ("pp", []), ("vpp", [DISTRIBUTED]), ("ep", [])]
MORE_CASES = [
    ("dp", [PADDED]),
    ("tp", [PADDED]),
    ("sp", []),
    ("pp", [PADDED]),
    ("vpp", [PADDED]),
    ("ep", [DISTRIBUTED]),
]


@pytest.mark.parametrize(("layout", "overrides"), [*CASES, *exhaustive(MORE_CASES)])
def test_the_guides_losses_equal_transformers(roots, tmp_path, layout, overrides):
    root = roots["qwen3_moe" if layout == "ep" else "llama"]
    for errors in run_ranks(errors_of_each_loss, 2, root, tmp_path, layout, overrides):
        assert max(itertools.chain(*errors.values())) < 1e-4, errors


def with_an_empty_replica(rank, root):
    policy = load(root / "model", "dp", DISTRIBUTED)
    policy.get_optimizer()
    policy.token_logprobs(uneven_batch(), grad=True, entropy=True).entropy.sum().backward()
    expected = flat(gradients_of(policy)) / 2
    policy.zero_grad()
    policy.token_logprobs([] if rank else uneven_batch(), grad=True, entropy=True).entropy.sum().backward()
    torch.testing.assert_close(flat(gradients_of(policy)), expected)
    results = [policy.token_logprobs(uneven_batch(), grad=True) for _ in range(2)]
    with pytest.raises(RuntimeError, match="use each result on all ranks"):
        results[rank].sum().backward()
    policy.learn(policy.sample([] if rank else ["a"]))


def with_a_learned_offset(rank, root):
    policy = load(root / "model", "dp")
    log_z = torch.nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([*policy.parameters(), log_z], lr=1e-3)

    def step():
        optimizer.zero_grad()
        (log_z + policy.token_logprobs(uneven_batch(rank), grad=True).sum(1)).square().mean().backward()
        optimizer.step()

    with pytest.raises(ConfigError, match="an attribute of the policy"):
        step()
    policy.log_z = log_z
    step()
    return log_z.item()


def test_a_learned_parameter_stays_equal_on_the_replicas(roots):
    first, second = run_ranks(with_a_learned_offset, 2, roots["llama"])
    assert first == second > 0


def test_a_replica_may_have_no_rows(roots):
    run_ranks(with_an_empty_replica, 2, roots["llama"])


def rewards_and_a_random_loss(rank, root):
    policy = load(root / "model", "tp")
    with load_reward(lambda responses: torch.rand(len(responses)).tolist(), reward_sees="answer") as grade:
        batch = policy.as_batch(grade(policy.sample(["a", "b", "c", "d", "e"], n=8)))
    torch.manual_seed(rank)
    (policy.token_logprobs(batch, grad=True) * (torch.rand(batch["mask"].shape) < 0.5)).sum().backward()
    return batch["rewards"].tolist(), policy.model.decoder.final_layernorm.weight.grad.tolist()


def test_the_ranks_of_a_replica_agree_on_rewards_and_on_a_random_loss(roots):
    first, second = run_ranks(rewards_and_a_random_loss, 2, roots["llama"])
    assert first == second


def with_the_habits_of_ddp(rank, root, scratch, layout):
    os.environ |= {"LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0", "TORCHELASTIC_RUN_ID": "test"}  # as torchrun sets them
    policy = load_policy(root / "model/model.nemo", "model.rs.length_params.max_length=3", *LAYOUTS[layout])
    with pytest.raises(NotImplementedError, match="remove the wrapper"):
        torch.nn.parallel.DistributedDataParallel(policy)
    own_rows = uneven_batch(seed=rank)
    for call in (
        lambda: policy.token_logprobs(own_rows, grad=True),
        lambda: policy.get_loss_and_metrics(own_rows, forward_only=False),
        lambda: policy.infer({"text": own_rows["response_tokens"][:1], "length": torch.tensor([5])}),
        lambda: policy.respond(["a", "b"][rank:]),
    ):
        with pytest.raises(ValueError, match="get_data_parallel_rank"):
            call()
    batch = uneven_batch()
    tokens = batch["response_tokens"]
    logits = AutoModelForCausalLM.from_pretrained(root / "model")(tokens).logits
    expected = logits[:, :-1].log_softmax(-1).gather(-1, tokens[:, 1:, None])[..., 0] * batch["mask"]
    torch.testing.assert_close(policy.token_logprobs(batch), expected)
    if layout == "tp":
        torch.testing.assert_close(policy(tokens), logits)
        policy.token_logprobs(batch, grad=True).sum().backward()
        for parameter in policy.parameters():
            torch.distributed.all_reduce(parameter.grad)
        with pytest.raises(RuntimeError, match="as after an all_reduce"):
            torch.optim.SGD(policy.parameters()).step()
    else:
        two_rows = list(zip(tokens[:2], batch["mask"][:2], strict=True))
        assert len(policy.packed_passes.pack(two_rows, width=20, num_microbatches=64)) == 2
    with mock.patch.object(agreement, "PATIENCE_S", 0), mock.patch.object(agreement.log, "warning") as warning:
        warning.side_effect = lambda message: (scratch / f"warning_{rank}").write_text(message)
        if rank == 1:
            script_barrier = torch.distributed.barrier(async_op=True)
            while not (scratch / "warning_0").exists():
                time.sleep(0.05)
            time.sleep(0.5)
            assert not script_barrier.is_completed()
        agreement.wait_for_all_ranks("save_to")
    if rank == 0:
        torch.distributed.barrier()
    policy.save_to(scratch / "saved.nemo")


@pytest.mark.parametrize("layout", ["tp", "pp"])
def test_the_habits_of_ddp_scripts_are_right_or_loud(roots, tmp_path, layout):
    run_ranks(with_the_habits_of_ddp, 2, roots["llama"], tmp_path, layout)
    assert "save_to is waiting for the other ranks" in (tmp_path / "warning_0").read_text()


def train_and_save(rank, root, scratch, layout, overrides):
    """Take two steps, save, and export after a third step. Check that loading repeats that step and its samples."""
    policy = load(root / "model", layout, *overrides)
    optimizer = policy.get_optimizer()
    torch.manual_seed(rank)
    for step in range(2):
        update(policy, optimizer, step)
    policy.save_checkpoint(scratch / "loop", 2)
    responses = policy.respond(["a"], n=2)
    update(policy, optimizer, 2)
    weights = weights_of(policy)
    policy.save_pretrained(scratch / "expected")
    policy.load_checkpoint(scratch / "loop")
    assert policy.respond(["a"], n=2) == responses
    update(policy, optimizer, 2)
    assert changed_since(weights, policy) == set()


def resume(rank, root, scratch, layout, overrides):
    policy = load(root / "model", layout, *overrides)
    assert policy.load_checkpoint(scratch / "loop") == 2
    policy.save_pretrained(scratch / "before")
    update(policy, policy.get_optimizer(), 2)
    policy.save_pretrained(scratch / "actual")


MOVES = [("tp", "pp", []), ("dp", "tp", [DISTRIBUTED]), ("vpp", "dp", [*LORA, DISTRIBUTED]), ("ep", "one", [])]
MORE_MOVES = [
    ("one", "ep", [DISTRIBUTED]),
    ("pp", "tp", LORA),
    ("tp", "dp", [DISTRIBUTED]),
    ("ep", "pp", [DISTRIBUTED]),
]


@pytest.mark.parametrize(("first", "second", "overrides"), [*MOVES, *exhaustive(MORE_MOVES)])
def test_a_loop_resumes_in_another_layout(roots, tmp_path, first, second, overrides):
    root = roots["qwen3_moe" if "ep" in (first, second) else "llama"]
    for function, layout in ((train_and_save, first), (resume, second)):
        run_ranks(function, 1 if layout == "one" else 2, root, tmp_path, layout, overrides)
    before, actual, expected = (flat(plain.load(tmp_path / x).state_dict()) for x in ("before", "actual", "expected"))
    assert (actual - expected).norm() < 1e-3 * (before - expected).norm()

"""A script's own loop on two ranks: without hooks, with its own seeds, and with files of the other rank."""

import itertools

import pytest
import torch
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from transformers import AutoModelForCausalLM

from nemo_aligner import load_policy
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.testing import save_tiny_model
from tests.support.combinations.cases import LAYOUTS
from tests.support.habits import ADAM, EMBEDDING, backward, changed_since, flat, random_batch, tiny, update, weights_of
from tests.support.launch import run_ranks
from tests.support.own_losses import Balance
from tests.support.training_steps import hf_logprobs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="its processes run on the CPU"),
]

HOOKS = [
    "prepare_for_inference",
    "finish_inference",
    "prepare_for_training",
    "prepare_for_training_step",
    "finish_training_step",
    "finish_training",
]
PROMPTS = {"text": torch.tensor([[5, 6, 7]]), "length": torch.tensor([3])}
DISTRIBUTED = "model.optim.name=mcore_distributed_optim"
OVERLAPPED = DISTRIBUTED, "model.optim.overlap_grad_sync=True", "++model.optim.overlap_param_sync=True"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    tiny(folder=(folder := tmp_path_factory.mktemp("two_ranks")))
    return folder


def load(folder, layout, *overrides, **options):
    settings = [f"++model.optim.{key}={ADAM[key]}" for key in ("lr", "eps", "weight_decay")]
    settings += ["trainer.devices=2", "model.rs.length_params.max_length=3", *LAYOUTS[layout]]
    return load_policy(folder / "model.nemo", *settings, *overrides, **options)


def reference_losses(folder, num_replicas, num_steps, has_log_z=False):
    """Return the losses of plain PyTorch on the batches of `backward(policy, seed=replica)`, and the final log Z."""
    model = AutoModelForCausalLM.from_pretrained(folder)
    log_z = torch.zeros((), requires_grad=True)
    adam = torch.optim.AdamW([log_z, *model.parameters()], **ADAM)
    tokens = torch.cat([random_batch(replica)["response_tokens"] for replica in range(num_replicas)])
    losses = []
    for _ in range(num_steps):
        logprobs = hf_logprobs(model, tokens)
        loss = (log_z + logprobs).square().mean() if has_log_z else -logprobs.mean()
        adam.zero_grad()
        loss.backward()
        adam.step()
        losses.append(loss.item())
    return losses, log_z.item()


def with_each_subset_of_hooks(rank, folder, layout, overrides):
    """Return the losses, responses and weights of two rounds, for each subset."""
    policy = load(folder, layout, "model.rs.sampling_params.use_greedy=True", *overrides)
    optimizer = policy.get_optimizer()
    update(policy, optimizer, seed=rank if layout == "dp" else 0)
    weights = {name: weight.clone() for name, weight in policy.state_dict().items()}
    state = torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, optimizer.state_dict())
    where_state_was = set()
    optimizer.register_step_pre_hook(lambda *_: where_state_was.add(("update", is_offloaded(policy))))
    results = []
    for are_called in itertools.product([True, False], repeat=len(HOOKS)):
        hooks = {name: getattr(policy, name) if x else lambda: None for name, x in zip(HOOKS, are_called, strict=True)}
        policy.load_state_dict(weights)
        optimizer.load_state_dict(torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, state))
        result = []
        for _ in range(2):
            hooks["prepare_for_inference"]()
            result.append(policy.infer(PROMPTS)["response_tokens"].tolist())
            where_state_was.add(("inference", is_offloaded(policy)))
            hooks["finish_inference"]()
            hooks["prepare_for_training"]()
            optimizer.zero_grad()
            hooks["prepare_for_training_step"]()
            result.append(backward(policy, seed=rank if layout == "dp" else 0))
            hooks["finish_training_step"]()
            optimizer.step()
            hooks["finish_training"]()
        results.append([*result, flat(weights_of(policy)).double().square().sum().item(), policy.training])
    return results, where_state_was


def is_offloaded(policy):
    return isinstance(policy.distributed_adam_offload_manager, OptimizerOffload)


@pytest.mark.parametrize(
    ("layout", "overrides"),
    [
        ("dp", [*OVERLAPPED, "trainer.precision=bf16"]),
        ("sp", [DISTRIBUTED]),
        pytest.param("dp", [], marks=pytest.mark.exhaustive),
        pytest.param("pp", ["trainer.precision=bf16"], marks=pytest.mark.exhaustive),
    ],
)
def test_every_subset_of_the_hooks_gives_the_same_results(folder, layout, overrides):
    of_ranks = run_ranks(with_each_subset_of_hooks, 2, folder, layout, overrides)
    expected, _ = reference_losses(folder, 2 if layout == "dp" else 1, num_steps=3)
    for results, where_state_was in of_ranks:
        assert results == [results[0]] * 64
        assert results[0][1:4:2] == pytest.approx(
            expected[1:], rel=2e-3 if "trainer.precision=bf16" in overrides else 1e-5
        )
        assert where_state_was == {("inference", DISTRIBUTED in overrides), ("update", False)}
    assert layout != "dp" or of_ranks[0] == of_ranks[1]


def with_a_learned_scalar(rank, folder, layout):
    policy = load(folder, layout, DISTRIBUTED, model_class=Balance)
    policy.log_z.data.fill_(rank)  # as if each rank had drawn its own
    optimizer = policy.get_optimizer()
    losses = []
    for _ in range(3):
        optimizer.zero_grad()
        for _ in range(2):
            loss = backward(policy, seed=rank if layout == "dp" else 0)
        for parameter in policy.parameters():
            parameter.grad /= 2
        optimizer.step()
        losses.append(loss)
    return losses, policy.log_z.item()


@pytest.mark.parametrize("layout", ["dp", "tp", "pp"])
def test_an_added_parameter_trains_as_in_plain_pytorch(folder, layout):
    first, second = run_ranks(with_a_learned_scalar, 2, folder, layout)
    losses, log_z = reference_losses(folder, 2 if layout == "dp" else 1, num_steps=3, has_log_z=True)
    assert (
        first == second and first[0] == pytest.approx(losses, rel=1e-4) and first[1] == pytest.approx(log_z, rel=1e-4)
    )


def with_a_seed_of_its_own(rank, folder, layout):
    torch.manual_seed(rank)
    policy = load(folder, layout, "++model.hidden_dropout=0.3")
    texts = policy.respond(["Hello"], n=4)
    tokens = policy.infer(PROMPTS)["response_tokens"].tolist()
    update(policy, policy.get_optimizer())
    norms = [weight.tolist() for name, weight in policy.named_parameters() if "layernorm" in name]
    policy.add_adapter(LoraPEFTConfig(policy.cfg))
    return texts, tokens, norms, flat(policy.state_dict()).tolist()


def test_the_ranks_of_a_replica_agree_on_responses_and_dropout(folder):
    first, second = run_ranks(with_a_seed_of_its_own, 2, folder, "tp")
    assert first[:3] == second[:3]


def test_replicas_agree_on_new_adapters_but_not_on_responses(folder):
    first, second = run_ranks(with_a_seed_of_its_own, 2, folder, "dp")
    assert first[2:] == second[2:] and first[0] != second[0]


def mistakes_with_shards(rank, folder, layout):
    policy = load(folder, layout)
    optimizer = policy.get_optimizer()
    update(policy, optimizer)
    before = weights_of(policy)
    states = [None, None]
    on_host = {name: weight.cpu() for name, weight in policy.state_dict().items()}
    torch.distributed.all_gather_object(states, (on_host, optimizer.state_dict()))
    weights, state = states[1 - rank]
    with pytest.raises(RuntimeError, match=f"has the weights of .*-parallel rank {1 - rank} of 2, not of"):
        policy.load_state_dict(weights, strict=False)
    with pytest.raises(ValueError, match=f"is that of .*-parallel rank {1 - rank} of 2, not of"):
        optimizer.load_state_dict(state)
    with pytest.raises(RuntimeError, match=r"call nemo_aligner\.utils\.train_utils\.clip_gradients"):
        torch.nn.utils.clip_grad_norm_(policy.model.decoder.parameters(), 1.0)
    next(policy.parameters()).grad[0] = torch.nan if rank == 1 else 0.0
    optimizer.step()
    assert not changed_since(before, policy)
    if layout == "pp":
        dict(policy.named_parameters()).get(EMBEDDING, torch.zeros(1, 1)).data[0, 0] += 1
        with pytest.raises(ConfigError, match="their values differ; change both"):
            policy.respond(["Hello"])


@pytest.mark.parametrize("layout", ["tp", "pp"])
def test_one_ranks_part_is_not_taken_for_the_whole(folder, layout):
    run_ranks(mistakes_with_shards, 2, folder, layout)


class RandomHead(Balance):
    def __init__(self, cfg, trainer):
        super().__init__(cfg, trainer)
        self.log_z.data.normal_()
        self.register_buffer("noise", torch.randn(3))


class HeadOnLastStage(Balance):
    def __init__(self, cfg, trainer):
        super().__init__(cfg, trainer)
        if not self.model.post_process:
            del self.log_z


def with_a_parameter_on_one_stage(rank, folder):
    with pytest.raises(ConfigError, match="only some ranks have the parameter log_z"):
        load(folder, "pp", model_class=HeadOnLastStage)


def test_a_parameter_on_one_stage_is_refused_on_all(folder):
    run_ranks(with_a_parameter_on_one_stage, 2, folder)


def with_random_edits(rank, folder, layout):
    torch.manual_seed(rank)
    policy = load(folder, layout, model_class=RandomHead)
    loaded = [policy.log_z.item(), *policy.noise.tolist()]
    norm = torch.nn.init.normal_(policy.get_parameter("model.decoder.final_layernorm.weight"))
    loss, _ = policy.get_loss_and_metrics(random_batch(), forward_only=True)
    assert update(policy, policy.get_optimizer()) == pytest.approx(loss)
    return loaded, norm.tolist()


@pytest.mark.parametrize("layout", ["dp", "tp"])
def test_weights_that_each_rank_has_drawn_become_equal(folder, layout):
    first, second = run_ranks(with_random_edits, 2, folder, layout)
    assert first == second


def with_an_optimizer_of_whole_matrices(rank, folder):
    policy = load(folder, "tp")
    with pytest.raises(RuntimeError, match="Adafactor would see only this rank's part"):
        update(policy, torch.optim.Adafactor(policy.parameters()))


def test_an_optimizer_of_whole_matrices_is_refused_for_shards(folder):
    run_ranks(with_an_optimizer_of_whole_matrices, 2, folder)


def writes_a_tiny_model(rank, folder):
    return save_tiny_model(folder / f"of_rank{rank}").joinpath("model.safetensors").exists()


def test_each_rank_can_write_a_tiny_model(folder):
    assert run_ranks(writes_a_tiny_model, 2, folder) == [True, True]

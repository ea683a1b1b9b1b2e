"""What the policy inherits from torch, Lightning and NeMo works with each precision and optimizer, or says why not.

test_combinations.py compares the same habits with transformers in every layout.
"""

import copy
import pickle

import pytest
import torch
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from pytorch_lightning import Trainer
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from nemo_aligner import load_policy
from nemo_aligner.common.device import current_device
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.run.setup import init_using_ptl
from nemo_aligner.utils.train_utils import clip_gradients
from tests.support.habits import (
    EMBEDDING,
    MATRIX,
    backward,
    changed_since,
    flat,
    gradients_of,
    in_each_precision,
    optimizer_of,
    random_batch,
    tiny,
    update,
    weights_of,
    with_each_optimizer,
)

LORA = "model.peft.peft_scheme=lora"
COSINE = "model.optim.sched={name:CosineAnnealing,warmup_steps:2,constant_steps:0,min_lr:0.0,max_steps:6}"


def assert_close(ours, theirs, precision="float32"):
    assert ours.keys() == theirs.keys()
    assert (flat(ours) - flat(theirs)).norm() <= (1e-5 if precision == "float32" else 2**-7) * flat(theirs).norm()


# Modules and names


@with_each_optimizer
def test_names_and_modules_are_those_of_float32(precision, optimizer_name):
    plain = tiny()
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    optimizer_of(policy, optimizer_name)
    assert list(policy.state_dict()) == list(dict(policy.named_parameters())) == list(dict(plain.named_parameters()))
    assert list(dict(policy.named_modules())) == list(dict(plain.named_modules()))
    assert policy.get_parameter(MATRIX) is policy.model.decoder.layers[0].mlp.linear_fc2.weight
    assert not any(module.training for module in policy.eval().modules())


def test_load_state_dict_reports_names_as_torch_does():
    policy = tiny()
    before = weights_of(policy)
    partial = {MATRIX: torch.zeros_like(before[MATRIX]), "other": torch.zeros(1)}
    with pytest.raises(RuntimeError, match="must hold exactly the model's weights"):
        policy.load_state_dict(partial)
    with pytest.raises(RuntimeError, match=r"linear_fc2\.weight is \[1\], but this rank's is \[64, 128\]"):
        policy.load_state_dict({**policy.state_dict(), EMBEDDING: 0 * before[EMBEDDING], MATRIX: torch.zeros(1)})
    assert not changed_since(before, policy)
    missing, unexpected = policy.load_state_dict(partial, strict=False)
    assert EMBEDDING in missing and unexpected == ["other"] and changed_since(before, policy) == {MATRIX}


def test_sampling_leaves_the_mode_of_each_module_alone():
    policy = tiny()
    policy.model.decoder.layers[0].eval()
    modes = [module.training for module in policy.modules()]
    groups = policy.sample(["one", "two"])
    for call in (
        lambda: next(groups),
        lambda: policy.respond(["one"]),
        lambda: policy.generate(["one"], {"max_length": 2, "min_length": 0}),
        lambda: (policy.prepare_for_inference(), policy.finish_inference()),
        lambda: (policy.prepare_for_inference(), backward(policy)),
        lambda: policy.learn(["one"], ["two"]),
    ):
        call()
        assert [module.training for module in policy.modules()] == modes
    policy.prepare_for_inference()
    policy.eval()
    policy.finish_inference()
    assert not policy.training


@in_each_precision
@pytest.mark.parametrize("name", ["decoder.layers.0.mlp", "embedding", "output_layer"])
def test_a_forward_hook_changes_sampling_as_it_changes_training(precision, name):
    def reverse(module, inputs, output):
        return -30 * output if isinstance(output, torch.Tensor) else (-30 * output[0], output[1])

    def greedy():
        (rollout,) = next(policy.sample(["Hello"], use_greedy=True, max_length=1))
        return rollout.tokens[None]

    policy = tiny(precision=precision)
    before = greedy()
    with policy.get_submodule(f"model.{name}").register_forward_hook(reverse):
        hooked = greedy()
        tokens = torch.cat([before, hooked])
        logprobs = policy.token_logprobs({"response_tokens": tokens, "mask": torch.ones_like(tokens[:, 1:])})[:, -1]
    assert logprobs[0] < logprobs[1] <= 0
    assert torch.equal(greedy(), before)


def test_a_hook_that_would_never_run_is_refused():
    policy = tiny(model_type="qwen3_moe")
    with policy.get_submodule("model.decoder.layers.0.mlp.router").register_forward_hook(print):
        for use in (lambda: update(policy, policy.get_optimizer()), lambda: policy.respond(["Hello"])):
            with pytest.raises(NotImplementedError, match=r"TopKRouter would never run.* enclosing mlp"):
                use()
    update(policy, policy.get_optimizer())


# Gradients


@with_each_optimizer
def test_grad_holds_the_sum_of_the_backward_passes(precision, optimizer_name):
    plain = tiny(precision=precision)
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    backward(policy, seed=5)
    optimizer.zero_grad()
    assert not gradients_of(policy)
    for model in (policy, plain):
        backward(model, seed=0)
        model.get_parameter(MATRIX).float().square().sum().backward()  # a penalty on the weights
        model.get_parameter(EMBEDDING).grad = 3 * model.get_parameter(EMBEDDING).grad
        backward(model, seed=1)
    assert_close(gradients_of(policy), gradients_of(plain), precision)


@with_each_optimizer
def test_torch_clips_the_gradients(precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    optimizer_of(policy, optimizer_name)
    backward(policy)
    norm = clip_gradients(policy, 1e9)
    assert torch.nn.utils.clip_grad_norm_(policy.parameters(), 0.1).item() == pytest.approx(norm, rel=1e-5)
    assert clip_gradients(policy, 1e9) == pytest.approx(0.1, rel=1e-4)


@with_each_optimizer
def test_a_step_follows_what_a_script_does_to_the_gradients(precision, optimizer_name):
    policy = tiny("++model.optim.weight_decay=0.1", precision=precision, optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    update(policy, optimizer)
    before = weights_of(policy)
    optimizer.zero_grad()
    optimizer.step()
    assert not changed_since(before, policy)
    seen = []
    policy.get_parameter(EMBEDDING).register_hook(seen.append)
    backward(policy)
    policy.get_parameter(MATRIX).grad = None
    optimizer.step()
    assert MATRIX not in changed_since(before, policy) and EMBEDDING in changed_since(before, policy)
    assert seen and all(gradient.any() for gradient in seen)


@pytest.mark.parametrize(
    "mode", [torch.no_grad, torch.inference_mode, lambda: torch.autocast(current_device().type, torch.bfloat16)]
)
def test_the_callers_autograd_mode_changes_nothing(mode):
    def train(policy):
        optimizer = policy.get_optimizer()
        return policy.respond(["one"], seed=1), update(policy, optimizer)

    plain = tiny(optimizer_name="distributed")
    with mode():
        policy = tiny(optimizer_name="distributed")
        first = train(policy)
    assert first == train(plain)
    assert train(policy) == train(plain)


@with_each_optimizer
def test_backward_through_forward_equals_get_loss_and_metrics(precision, optimizer_name):
    policy = tiny("model.rs.training.packing=False", precision=precision, optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    backward(policy)
    expected = gradients_of(policy)
    optimizer.zero_grad()
    tokens = random_batch()["response_tokens"].to(current_device())
    policy(tokens[:, :-1], None, None, tokens[:, 1:].contiguous()).mean().backward()
    assert_close(gradients_of(policy), expected, precision)


# Optimizers


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed", "torch"])
def test_bf16_learns_as_much_as_float32_from_tiny_updates(optimizer_name):
    falls = []
    for precision in ("float32", "bf16"):
        policy = tiny(precision=precision, optimizer_name=optimizer_name)
        optimizer = optimizer_of(policy, optimizer_name)
        for group in optimizer.param_groups:
            group.update(lr=1e-5, eps=1e-8)
        losses = [update(policy, optimizer) for _ in range(12)]
        falls.append(losses[0] - losses[-1])
    assert falls[1] == pytest.approx(falls[0], rel=0.2)


@with_each_optimizer
def test_weights_can_be_edited_frozen_and_unfrozen_at_any_time(precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    embedding = policy.get_parameter(EMBEDDING).requires_grad_(False)
    matrix = policy.get_parameter(MATRIX)
    optimizer = optimizer_of(policy, optimizer_name)
    before = weights_of(policy)
    update(policy, optimizer)
    assert EMBEDDING not in changed_since(before, policy)

    embedding.requires_grad_(True)
    matrix.requires_grad_(False)
    before = weights_of(policy)
    update(policy, optimizer)
    assert EMBEDDING in changed_since(before, policy) and MATRIX not in changed_since(before, policy)

    matrix.requires_grad_(True).data.mul_(0.5)
    embedding.data = 2 * embedding.data
    before = weights_of(policy)
    update(policy, optimizer)
    for name in (EMBEDDING, MATRIX):
        assert 0 < (weights_of(policy)[name] - before[name]).norm() < 0.05 * before[name].norm()


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed"])
def test_a_replaced_parameter_is_trained(optimizer_name):
    policy = tiny(optimizer_name=optimizer_name)
    update(policy, policy.get_optimizer())
    layer = policy.get_submodule(MATRIX.removesuffix(".weight"))
    layer.weight = torch.nn.Parameter(layer.weight.detach() / 2)
    before = weights_of(policy)
    update(policy, policy.get_optimizer())
    assert changed_since(before, policy) == before.keys()


def with_the_optimizer_of_a_run(optimizer_name):
    policy = tiny("~model.optim.sched", precision="bf16", optimizer_name=optimizer_name)
    init_using_ptl(policy.trainer, policy, None, [])
    return policy, policy.get_optimizer()


def test_the_state_dict_of_a_runs_optimizer_resumes_exactly_or_is_refused():
    policy, optimizer = with_the_optimizer_of_a_run("adamw")
    resumed, resumed_optimizer = with_the_optimizer_of_a_run("adamw")
    update(policy, optimizer)
    resumed.load_state_dict(copied_state(policy))
    resumed_optimizer.load_state_dict(copied_state(optimizer))
    update(policy, optimizer)
    update(resumed, resumed_optimizer)
    assert not changed_since(weights_of(policy), resumed)
    _, sharded = with_the_optimizer_of_a_run("distributed")
    with pytest.raises(ValueError, match="lacks Adam's moments"):
        sharded.load_state_dict(sharded.state_dict())


def copied_state(owner):
    return copy.deepcopy(owner.state_dict())


def with_small_steps(optimizer_name):
    """Return a bf16 policy and an optimizer whose updates are mostly too small to change a weight."""
    policy = tiny(precision="bf16", optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    for group in optimizer.param_groups:
        group.update(lr=1e-5, eps=1e-8, betas=(0.0, 0.0))
    return policy, optimizer


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed", "torch"])
def test_loading_the_first_weights_undoes_small_updates_but_a_swap_keeps_them(optimizer_name):
    policy, optimizer = with_small_steps(optimizer_name)
    first = copied_state(policy)

    def trial(swaps):
        policy.load_state_dict(first)
        for _ in range(3):
            update(policy, optimizer)
            for state in (first, copied_state(policy)) if swaps else ():
                policy.load_state_dict(state)
        return weights_of(policy)

    expected = trial(swaps=False)
    for swaps in (False, True):
        trial(swaps)
        assert not changed_since(expected, policy)


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed", "torch"])
def test_a_hook_after_the_step_sees_and_edits_the_new_weights(optimizer_name):
    policy = tiny(precision="bf16", optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    matrix = policy.get_parameter(MATRIX)
    seen = [matrix.detach().clone()]
    optimizer.register_step_post_hook(lambda *arguments: seen.append(matrix.detach().clone()))
    optimizer.register_step_post_hook(lambda *arguments: matrix.data.clamp_(max=0))
    update(policy, optimizer)
    assert not torch.equal(*seen) and torch.equal(matrix, seen[1].clamp(max=0))


@in_each_precision
@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed"])
def test_the_optimizer_of_a_run_follows_freezing_and_edits_but_cannot_grow(precision, optimizer_name):
    policy = tiny("~model.optim.sched", precision=precision, optimizer_name=optimizer_name)
    embedding = policy.get_parameter(EMBEDDING).requires_grad_(False)
    init_using_ptl(policy.trainer, policy, None, [])
    optimizer = policy.optimizers(use_pl_optimizer=False)
    update(policy, optimizer)
    policy.get_parameter(MATRIX).requires_grad_(False).mul_(0.5)
    norm = policy.get_parameter("model.decoder.final_layernorm.weight")
    norm.data.fill_(3.0)
    before = weights_of(policy)
    update(policy, optimizer)
    assert MATRIX not in changed_since(before, policy) and changed_since(before, policy) and norm.min() > 2.5
    embedding.requires_grad_(True)
    with pytest.raises(ConfigError, match=r"word_embeddings\.weight was frozen when this optimizer was set up"):
        backward(policy)


@with_each_optimizer
def test_schedulers_hooks_and_closures(precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    scheduler = lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=10)
    steps = []
    optimizer.register_step_post_hook(lambda *arguments: steps.append(optimizer.param_groups[0]["lr"]))

    def closure():
        optimizer.zero_grad()
        return backward(policy)

    losses = []
    for _ in range(3):
        losses.append(optimizer.step(closure))
        scheduler.step()
    assert steps == pytest.approx([0.004, 0.052, 0.1]) and losses[2] < losses[0]


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed"])
def test_a_schedule_in_the_config_is_followed_and_resumed(optimizer_name):
    def rates(policy, num_steps):
        optimizer = policy.get_optimizer()
        for _ in range(num_steps):
            yield optimizer.param_groups[0]["lr"]
            update(policy, optimizer)

    first, second = (tiny(f"++{COSINE}", optimizer_name=optimizer_name) for _ in range(2))
    assert list(rates(first, 3)) == pytest.approx([0.1 / 3, 0.2 / 3, 0.1])
    second.get_optimizer().load_state_dict(first.get_optimizer().state_dict())
    assert list(rates(second, 3)) == list(rates(first, 3)) == pytest.approx([0.08536, 0.05, 0.01464], rel=1e-3)
    with pytest.raises(ConfigError, match=r"model\.optim\.sched sets this optimizer's learning rate"):
        first.learn(["one"], ["two"], lr=0.5)


def test_a_schedule_without_a_length_is_named(log_lines):
    tiny().get_optimizer()
    assert not log_lines
    assert tiny("model.optim.sched.warmup_steps=5").get_optimizer().param_groups[0]["lr"] == 0.1
    assert "model.optim.sched has no max_steps" in log_lines[0]


# LoRA


@with_each_optimizer
def test_adapters_can_be_added_after_training(precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    stale = optimizer_of(policy, optimizer_name)
    update(policy, stale)
    policy.add_adapter(LoraPEFTConfig(policy.cfg))
    before = weights_of(policy)
    with pytest.raises(RuntimeError, match=r"call get_optimizer\(\) again|build a new one"):
        update(policy, stale)
    update(policy, optimizer_of(policy, optimizer_name))
    assert changed_since(before, policy) == {name for name in before if "linear_out" in name}


def test_the_mixin_adds_and_loads_adapters_of_experts(tmp_path):
    trained = tiny(LORA, "model.peft.lora_tuning.target_modules=[all]", model_type="qwen3_moe")
    update(trained, trained.get_optimizer())
    trained.save_to(tmp_path / "adapters.nemo")
    added, loaded = (tiny(model_type="qwen3_moe") for _ in range(2))
    added.add_adapter(LoraPEFTConfig(trained.cfg))
    loaded.load_adapters(tmp_path / "adapters.nemo")
    assert added.state_dict().keys() == trained.state_dict().keys() and not changed_since(weights_of(trained), loaded)


def test_adapters_load_only_onto_their_base_model(tmp_path):
    base = tiny()
    update(base, base.get_optimizer())  # so that bf16 has to round its weights
    base.save_to(tmp_path / "base.nemo")
    base.add_adapter(LoraPEFTConfig(base.cfg))
    with pytest.raises(ConfigError, match="is the base model"):
        base.save_to(tmp_path / "base.nemo")
    base.save_to(adapters := tmp_path / "adapters.nemo")
    load_policy(tmp_path / "base.nemo", "trainer.precision=bf16").load_adapters(adapters)
    tuned = load_policy(tmp_path / "base.nemo", "++model.optim.eps=1e-8")
    for _ in range(5):
        tuned.learn(["Hello"], ["there"], relative_lr=1e-4)
    other = tiny(seed=1)
    for load in (
        lambda: other.load_adapters(adapters),
        lambda: tuned.load_adapters(adapters),
        lambda: tiny(LORA, f"model.peft.restore_from_path={adapters}", seed=1),
    ):
        with pytest.raises(ConfigError, match=r"were trained on .*, whose weights differ by \d+\.\d+% from"):
            load()
    assert not other.use_peft


def test_an_edit_of_the_base_model_is_not_lost_in_saving_adapters(tmp_path):
    policy = tiny(LORA)
    policy.get_parameter(EMBEDDING).data[5] = 0
    for use in (lambda: backward(policy), lambda: policy.save_to(tmp_path / "adapters.nemo")):
        with pytest.raises(ConfigError, match="a base weight has changed"):
            use()


# Lightning and NeMo


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed"])
def test_the_ways_of_lightning_and_nemo_to_an_optimizer(optimizer_name):
    policy = tiny(optimizer_name=optimizer_name)
    with pytest.raises(NotImplementedError, match=r"call get_optimizer\(\)"):
        policy.setup_optimization()
    assert policy.configure_optimizers() is policy.get_optimizer() is policy.configure_optimizers()
    assert update(policy, policy.get_optimizer()) > backward(policy)


def new_trainer():
    return Trainer(strategy=NLPDDPStrategy(), devices=1, logger=False, max_steps=1, enable_checkpointing=False)


def test_restore_from_returns_the_class_that_it_is_called_on(tiny_nemo):
    class Mine(MegatronGPTRSModel):
        pass

    assert type(Mine.restore_from(str(tiny_nemo), trainer=new_trainer())) is Mine
    assert Mine.restore_from(str(tiny_nemo), return_config=True).num_layers == 4
    with pytest.raises(ConfigError, match=r"need trainer=Trainer.*load_policy"):
        Mine.restore_from(str(tiny_nemo))


@pytest.mark.filterwarnings("ignore")  # Lightning's advice on data loaders
@pytest.mark.parametrize("loop", ["fit", "validate", "test", "predict"])
def test_lightnings_loops_name_ours(tiny_nemo, loop):
    trainer = new_trainer()
    policy = MegatronGPTRSModel.restore_from(str(tiny_nemo), trainer=trainer)
    with pytest.raises(NotImplementedError, match=r"call nemo_aligner\.train"):
        getattr(trainer, loop)(policy, DataLoader([random_batch()]))


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (copy.deepcopy, "load the model again"),
        (pickle.dumps, "load the model again"),
        (lambda policy: policy.bfloat16(), "choose its precision when you load it"),
        (lambda policy: policy.to(torch.float16), "choose its precision when you load it"),
        (lambda policy: policy.register_forward_hook(print), r"a module of named_modules\(\)"),
        (torch.nn.parallel.DistributedDataParallel, "remove the wrapper"),
        (lambda policy: policy.manual_backward(None), "get_loss_and_metrics"),
        (lambda policy: policy.clip_gradients(None, 1.0), r"train_utils\.clip_gradients"),
        (lambda policy: type(policy).from_pretrained("a/b"), "load_policy"),
        (lambda policy: policy.to_onnx("model.onnx"), "save_pretrained"),
    ],
)
def test_what_cannot_work_names_what_does(call, advice):
    with pytest.raises((NotImplementedError, ConfigError), match=advice):
        call(tiny())


def test_forward_refuses_a_padding_mask():
    with pytest.raises(ValueError, match="pad on the right"):
        tiny()(torch.ones(1, 2).long(), attention_mask=torch.ones(1, 2))

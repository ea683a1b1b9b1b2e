"""`token_logprobs` in autograd and its further results, against plain PyTorch on transformers."""

import re

import pytest
import torch

from nemo_aligner.errors import ConfigError
from nemo_aligner.layers import logprobs as logprobs_module
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from tests.support import plain_losses as plain
from tests.support.habits import flat, gradients_of, optimizer_of, tiny, update, weights_of, with_each_optimizer
from tests.support.own_losses import Balance
from tests.support.plain_losses import LORA, SMALL_PACKS, uneven_batch
from tests.support.tiers import slow

PADDED = "model.rs.training.packing=False"
DROPOUT = ["++model.hidden_dropout=0.3", "++model.attention_dropout=0.3"]
CHECKPOINTING = [
    "++model.activations_checkpoint_granularity=full",
    "++model.activations_checkpoint_method=uniform",
    "++model.activations_checkpoint_num_layers=1",
]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("autograd")


@pytest.fixture(scope="module")
def teacher(root):
    return tiny(folder=root / "teacher", seed=1)


@pytest.fixture(scope="module")
def policy(root):
    return tiny(SMALL_PACKS, folder=root / "model")


@pytest.fixture(scope="module")
def lora(policy):
    return tiny(SMALL_PACKS, *LORA, "model.peft.lora_tuning.adapter_dropout=0.3")


def gradient_of(policy, compute_loss):
    policy.zero_grad()
    compute_loss().backward()
    return flat(gradients_of(policy))


@pytest.mark.parametrize("name", plain.NAMES)
def test_the_guides_losses_equal_transformers(root, policy, lora, teacher, name):
    assert max(plain.errors_of(name, lora if name == "dpo" else policy, teacher, root, root)) < 1e-4


def test_the_guides_losses_have_at_most_12_lines():
    functions = re.findall(r"^def .*?\n(?!    )", plain.SOURCE, re.DOTALL | re.MULTILINE)
    assert len(functions) == 4
    assert all(2 < function.count("\n") <= 12 for function in functions)


@pytest.mark.slow
@pytest.mark.parametrize("name", plain.NAMES)
def test_the_guides_losses_in_bf16(root, policy, teacher, name):
    in_bf16 = tiny(SMALL_PACKS, *(LORA if name == "dpo" else ()), precision="bf16", optimizer_name="distributed")
    in_bf16.get_optimizer()
    _, gradient_error = plain.errors_of(name, in_bf16, teacher, root, root)
    assert gradient_error < 0.05


@pytest.mark.parametrize(
    ("model_type", "packing"),
    [("llama", SMALL_PACKS), ("llama", PADDED), *slow([("gemma2", SMALL_PACKS), ("gemma2", PADDED)])],
)
def test_statistics_over_several_pieces_of_the_vocabulary(tmp_path, monkeypatch, model_type, packing):
    softcap = {"final_logit_softcapping": 2.0} if model_type == "gemma2" else {}
    policy = tiny(packing, folder=tmp_path / "model", model_type=model_type, **softcap)
    monkeypatch.setattr(logprobs_module, "MAX_CHUNK_ENTRIES", 1000)
    batch = uneven_batch()
    is_trained = batch["mask"][..., None]
    ids = torch.randint(320, (*batch["mask"].shape, 3), generator=torch.Generator().manual_seed(0))
    ids[..., 2] = ids[..., 1]
    model = plain.load(tmp_path / "model")
    everything = plain.all_logprobs(model, batch)
    top = everything.topk(60)  # more than a piece has
    expected = {
        "logprobs": plain.token_logprobs(model, batch),
        "entropy": torch.special.entr(everything.exp()).sum(-1) * batch["mask"],
        "id_logprobs": everything.gather(-1, ids) * is_trained,
        "top_logprobs": top.values * is_trained,
    }
    actual = policy.token_logprobs(batch, grad=True, entropy=True, ids=ids, top_k=60)
    for name, values in expected.items():
        torch.testing.assert_close(getattr(actual, name), values.float(), atol=2e-5, rtol=0)
    torch.testing.assert_close(everything.gather(-1, actual.top_ids) * is_trained, top.values * is_trained)
    sum(values.sin().mean() for values in expected.values()).backward()
    sum(getattr(actual, name).sin().mean() for name in expected).backward()
    gradients = plain.exported_gradients(policy, tmp_path / "gradients", None)
    assert plain.relative_error(gradients, plain.gradients_of_transformers(model)) < 1e-4


def test_ids_for_all_positions(policy):
    batch = uneven_batch()
    everywhere = torch.tensor([7, 9]).expand(*batch["mask"].shape, 2)
    expected = policy.token_logprobs(batch, ids=everywhere).id_logprobs
    assert torch.equal(policy.token_logprobs(batch, ids=[7, 9]).id_logprobs, expected)


def test_a_hook_that_bans_tokens_leaves_the_entropy_finite():
    policy = tiny()
    is_banned = torch.arange(320) >= 300
    policy.model.register_forward_hook(lambda module, inputs, x: x.masked_fill(is_banned.to(x.device), -torch.inf))
    gradient = gradient_of(policy, lambda: policy.token_logprobs(uneven_batch(), grad=True, entropy=True).entropy.sum())
    assert gradient.isfinite().all()
    assert gradient.any()


def test_values_without_adapters_are_the_base_models(policy, lora):
    batch = uneven_batch()
    with_adapters = lora.token_logprobs(batch)
    assert torch.equal(lora.token_logprobs(batch, adapters=False), policy.token_logprobs(batch))
    assert not torch.allclose(with_adapters, policy.token_logprobs(batch), atol=1e-2)
    assert torch.equal(lora.token_logprobs(batch), with_adapters)


@with_each_optimizer
def test_several_results_and_a_penalty_in_one_loss(precision, optimizer_name):
    policy = tiny(precision=precision, optimizer_name=optimizer_name)
    optimizer = optimizer_of(policy, optimizer_name)
    batches = [uneven_batch(0), uneven_batch(1, 4, 12)]
    weight = dict(policy.named_parameters())["model.decoder.final_layernorm.weight"]
    for batch in batches:
        policy.get_loss_and_metrics(batch, forward_only=False)
    weight.square().sum().backward()
    expected = flat(gradients_of(policy))
    optimizer.zero_grad()
    penalty = weight.square().sum().cpu()
    first, second = (-policy.token_logprobs(batch, grad=True).sum() / batch["mask"].sum() for batch in batches)
    (first + second + penalty).backward()
    assert (flat(gradients_of(policy)) - expected).norm() < (1e-5 if precision == "float32" else 1e-2) * expected.norm()
    before = flat(weights_of(policy))
    optimizer.step()
    assert (flat(weights_of(policy)) - before) @ expected < 0


def test_a_parameter_of_a_subclass_in_the_loss():
    policy = tiny(model_class=Balance)
    logprobs = policy.token_logprobs(uneven_batch(), grad=True).sum(1)
    (policy.log_z.cpu() + logprobs).square().mean().backward()
    assert policy.log_z.grad.item() == pytest.approx(2 * logprobs.mean().item())


def test_dropout_is_off_in_both_passes_but_activation_checkpointing_is_on(policy):
    batch = uneven_batch()
    expected = gradient_of(policy, lambda: policy.token_logprobs(batch, grad=True).square().sum())
    other = tiny(SMALL_PACKS, *DROPOUT, *CHECKPOINTING).train()
    logprobs = other.token_logprobs(batch, grad=True)
    with_gradients = []
    layer = other.model.decoder.layers[0]
    forward = type(layer).forward
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            type(layer), "forward", lambda *a, **k: with_gradients.append(torch.is_grad_enabled()) or forward(*a, **k)
        )
        torch.testing.assert_close(gradient_of(other, lambda: logprobs.square().sum()), expected, atol=1e-3, rtol=1e-4)
    assert with_gradients.count(False) == with_gradients.count(True) > 0
    assert all(module.training for module in other.modules())


def test_the_result_behaves_like_any_tensor(policy):
    batch = uneven_batch()
    expected = gradient_of(policy, lambda: policy.token_logprobs(batch, grad=True).sum())
    policy.zero_grad()
    logprobs = policy.token_logprobs(batch, grad=True)
    is_masked = batch["mask"] == 0
    batch["response_tokens"].fill_(5)  # a reused buffer
    batch["mask"].zero_()
    logprobs *= 0.5
    torch.autograd.grad(logprobs.sum(), logprobs)
    assert gradients_of(policy) == {}
    logprobs.sum().backward(retain_graph=True)
    logprobs.backward(torch.where(is_masked, torch.nan, 1.0))
    torch.testing.assert_close(flat(gradients_of(policy)), expected)
    for mode in (torch.no_grad, torch.inference_mode):
        with mode():
            assert not policy.token_logprobs(uneven_batch(), grad=True).requires_grad


def test_an_empty_batch_has_a_gradient_of_zero(policy):
    assert not gradient_of(policy, lambda: policy.token_logprobs([], grad=True, top_k=2).entropy.sum()).any()


def test_the_backward_pass_skips_sequences_without_a_gradient(policy, monkeypatch):
    logprobs = policy.token_logprobs(uneven_batch(), grad=True)
    packs = []
    forward = passes.forward_packed
    monkeypatch.setattr(passes, "forward_packed", lambda *given: packs.append(given[2]) or forward(*given))
    logprobs[3].sum().backward()
    assert [pack.num_rows for pack in packs] == [1]


@pytest.mark.parametrize("change", ["step", "hook"])
def test_backward_after_a_change_of_the_model_is_refused(change):
    policy = tiny()
    logprobs = policy.token_logprobs(uneven_batch(), grad=True)
    if change == "step":
        update(policy, policy.get_optimizer())
    else:
        policy.model.decoder.layers[0].mlp.register_forward_hook(lambda *arguments: None)
    with pytest.raises(RuntimeError, match="have changed since token_logprobs"):
        logprobs.sum().backward()


@pytest.mark.filterwarnings("ignore:Using backward")
def test_a_second_derivative_is_refused(policy):
    with pytest.raises(RuntimeError, match="no second derivative"):
        policy.token_logprobs(uneven_batch(), grad=True).sum().backward(create_graph=True)


@pytest.mark.parametrize(
    ("keywords", "error", "message"),
    [
        ({"adapters": False}, ConfigError, "load the model a second time"),
        ({"adapters": False, "grad": True}, ValueError, "leave out grad=True"),
        ({"top_k": 0}, ValueError, "from 1 to 320"),
        ({"top_k": True}, ValueError, "from 1 to 320"),
        ({"ids": [320]}, ValueError, "ids are 0 to 319"),
        ({"ids": torch.zeros(12, 19, dtype=torch.int64)}, ValueError, r"int64 \[12, 19, K\]"),
    ],
)
def test_wrong_keywords(policy, keywords, error, message):
    with pytest.raises(error, match=message):
        policy.token_logprobs(uneven_batch(), **keywords)


def sums_by_row(values, columns):
    return values.new_zeros(4).index_add(0, columns["row"], values)


class Adjacent(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        sums = sums_by_row(logprobs, columns)
        return (sums - sums[[1, 0, 3, 2]]).sigmoid()[columns["row"]]


class OnlyOnTheChosen(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        sums = sums_by_row(logprobs, columns)
        return torch.cat((sums[:2] - sums[2:], sums.new_zeros(2)))[columns["row"]]


class ByCumulativeSum(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        _, lengths = columns["row"].unique_consecutive(return_counts=True)
        sums = logprobs.cumsum(0)[lengths.cumsum(0) - 1].diff(prepend=logprobs.new_zeros(1))
        return sums.square().repeat_interleave(lengths)


def four_rows():
    return {"response_tokens": torch.arange(3, 27).view(4, 6), "mask": torch.ones(4, 5), "row": torch.arange(4)}


@pytest.mark.parametrize("model_class", [Adjacent, OnlyOnTheChosen])
def test_token_losses_that_compare_sequences_are_refused(model_class):
    with pytest.raises(ValueError, match=r"micro-batches split a batch.*token_logprobs\(batch, grad=True\)"):
        tiny(model_class=model_class).get_loss_and_metrics(four_rows(), forward_only=False)


def test_token_losses_may_sum_by_sequence():
    policy = tiny(model_class=ByCumulativeSum)
    loss, _ = policy.get_loss_and_metrics(four_rows(), forward_only=False)
    assert loss == pytest.approx(policy.token_logprobs(four_rows()).sum(1).square().mean().item(), rel=1e-5)


def test_a_tiny_batch_is_split_too():
    seen = []

    class Recording(MegatronGPTRSModel):
        def token_losses(self, logprobs, columns):
            seen.append(columns["row"].unique().tolist())
            return -logprobs

    tiny(model_class=Recording).get_loss_and_metrics(four_rows(), forward_only=False)
    assert seen == [[0], [1, 2, 3]]

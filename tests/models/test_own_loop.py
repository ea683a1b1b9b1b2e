"""The actor in a script's own loop: partial and changed configs, LoRA through the mixin, optimizers, wrong batches."""

import copy
from types import SimpleNamespace

import pytest
import torch
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from nemo.collections.nlp.parts.peft_config import IA3PEFTConfig, LoraPEFTConfig
from omegaconf import OmegaConf
from pytorch_lightning import Trainer
from transformers import LlamaForCausalLM

from nemo_aligner import load_policy
from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.batch_checks import checked_rows
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.run.loading import model_cache
from nemo_aligner.testing import save_tiny_model, tiny_policy
from nemo_aligner.utils.ppo_utils import create_mask
from nemo_aligner.utils.train_script_utils import init_peft
from nemo_aligner.utils.train_utils import clip_gradients
from nemo_aligner.utils.utils import load_and_override_model_config, load_from_nemo
from tests.support.training_steps import ROWS, hf_logprobs, make_batch, token_loss

BATCH = make_batch(ROWS)
PROMPTS = {"text": torch.tensor([[5, 6, 7]] * 4), "length": torch.tensor([3] * 4)}
LORA = {"peft_scheme": "lora", "lora_tuning": {"target_modules": ["all"], "adapter_dim": 4, "alpha": 12}}
BF16 = {"precision": "bf16", "megatron_amp_O2": True}
ADAM = {"lr": 1e-2, "eps": 1e-3, "weight_decay": 0.0, "betas": [0.9, 0.99]}


@pytest.fixture(scope="module")
def restore(tiny_nemo):
    def restored(archive=tiny_nemo, **settings):
        precision = "bf16-mixed" if "precision" in settings else 32
        trainer = Trainer(strategy=NLPDDPStrategy(), devices=1, logger=False, precision=precision)
        cfg = load_and_override_model_config(str(archive), OmegaConf.create(settings))
        return load_from_nemo(MegatronGPTRSModel, cfg, trainer, restore_path=str(archive))

    return restored


@pytest.fixture(scope="module")
def shared(restore):
    """For tests that change nothing."""
    return restore(rs={"length_params": {"max_length": 4}})


def update(model, optimizer) -> float:
    model.prepare_for_training()
    optimizer.zero_grad()
    model.prepare_for_training_step()
    loss, _ = model.get_loss_and_metrics(BATCH, forward_only=False)
    model.finish_training_step()
    clip_gradients(model, 1.0)
    optimizer.step()
    model.finish_training()
    return loss


def loss_of(model) -> float:
    return model.get_loss_and_metrics(BATCH, forward_only=True)[0]


def responses(model) -> list[list[int]]:
    batch = model.infer(PROMPTS)
    return [row[3:end].tolist() for row, end in zip(batch["response_tokens"], batch["response_lengths"], strict=True)]


# The config


def test_missing_settings_get_the_values_of_the_default_file(restore):
    model = restore(peft={"peft_scheme": "lora"})
    defaults = configuration("gpt_rs_actor", ["model.encoder_seq_length=128"]).model
    for key in ("rs.sampling_params", "rs.length_params", "rs.offload_adam_states", "peft.lora_tuning"):
        assert dict(_items(model.cfg, key)) == dict(_items(defaults, key))


def _items(cfg, key):
    value = OmegaConf.select(cfg, key)
    return value.items() if OmegaConf.is_dict(value) else [(key, value)]


def test_sampling_follows_changes_of_the_config(restore):
    model = restore(rs={"length_params": {"max_length": 6}})
    assert len({tuple(each) for each in responses(model)}) == 4
    model.cfg.rs.sampling_params.use_greedy, model.cfg.rs.length_params.max_length = True, 2
    first, *others = responses(model)
    assert len(first) == 2 and others == [first] * 3
    with model.sampling_by({"use_greedy": False}):
        model.cfg.rs.length_params.max_length = 3
        assert len({tuple(each) for each in responses(model)}) == 4
    assert [len(each) for each in responses(model)] == [3] * 4
    assert [len(each.response) for each in next(model.sample([{"text": "the"}]))] == [3]


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("sampling_params.temperature", 0.0, "temperature=0.0 must be greater"),
        ("sampling_params.temprature", 0.5, "did you mean temperature"),
        ("length_params.max_length", 0, "max_length=0 must be greater than 0"),
        ("training.packing", False, "model.rs.training has changed, but it is read only once"),
    ],
)
def test_a_change_that_cannot_apply_is_an_error(restore, key, value, message):
    model = restore()
    OmegaConf.update(model.cfg.rs, key, value, force_add=True)
    with pytest.raises(ConfigError, match=message):
        model.infer(PROMPTS)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"peft": {"peft_scheme": "lora", "lora_tuning": {"r": 8}}}, "lora_tuning.r is not a known key"),
        ({"peft": {"peft_scheme": "lora", "lora_tuning": {"target_modules": ["q_proj"]}}}, "must be 'attention_qkv'"),
        ({"tensor_model_parallel_size": 2}, "processes=1 must be a multiple of model.tensor_model_parallel_size=2"),
        ({"rs": {"max_length": 4}}, r"move it to model\.rs\.length_params\.max_length"),
        ({"rs": {"temperature": 0.5}}, r"move it to model\.rs\.sampling_params\.temperature"),
        ({"activations_checkpoint_granularity": "full"}, "model.activations_checkpoint_method=uniform or block"),
        ({"model": {"optim": {"lr": 0.1}}}, r"give only that section, cfg\.model"),
        ({"micro_batch_size": 3}, "model.global_batch_size=1 must be a multiple of model.micro_batch_size=3"),
    ],
)
def test_a_mistake_is_named_before_the_model_is_built(restore, settings, message):
    with pytest.raises(ConfigError, match=message):
        restore(**settings)


def test_a_partial_config_names_the_function_that_completes_it(tiny_nemo):
    trainer = Trainer(strategy=NLPDDPStrategy(), devices=1, logger=False)
    with pytest.raises(ConfigError, match="complete it with load_and_override_model_config"):
        load_from_nemo(MegatronGPTRSModel, OmegaConf.create({"seed": 1}), trainer, restore_path=str(tiny_nemo))


def test_built_adapters_and_optimizers_do_not_follow_the_config(restore, tmp_path):
    model = restore()
    model.add_adapter(LoraPEFTConfig(model.cfg))
    model.get_optimizer()
    model.cfg.optim.lr = 0.5
    with pytest.raises(ConfigError, match=r"model\.optim has changed, .* param_groups"):
        loss_of(model)
    model.cfg.peft.lora_tuning.alpha = 1
    with pytest.raises(ConfigError, match=r"model\.peft\.lora_tuning has changed"):
        model.save_to(tmp_path / "adapters.nemo")


def test_infer_needs_no_hook_and_leaves_the_mode_alone(restore):
    rs = {
        "sampling_params": {"use_greedy": True},
        "length_params": {"max_length": 8},
        "generation": {"backend": "nemo"},
    }
    expected, model = responses(restore(rs=rs)), restore(rs=rs, hidden_dropout=0.5)
    for is_training in (True, False):
        model.train(is_training)
        assert responses(model) == expected and model.training == is_training


def test_infer_does_not_disturb_an_unfinished_iterator(shared):
    def tokens(groups):
        return [group[0].response.tolist() for group in groups]

    prompts = [{"text": "the " * count} for count in range(1, 6)]
    expected, groups = (
        tokens(shared.sample(prompts, max_length=9, seed=0)),
        shared.sample(prompts, max_length=9, seed=0),
    )
    first = next(groups)
    assert max(map(len, responses(shared))) == 4
    assert tokens([first, *groups]) == expected


@pytest.mark.parametrize("change", ["learn", "load_state_dict"])
def test_new_weights_do_not_reach_an_unfinished_iterator(change):
    def sample():
        groups = policy.sample([f"q{number}" for number in range(40)], use_greedy=True, max_length=12)
        return (group[0].response.tolist() for group in groups)

    policy = tiny_policy(None, "model.rs.generation.max_rows_in_flight=8")
    expected, unfinished = list(sample()), sample()
    first = next(unfinished)
    if change == "learn":
        policy.learn(["hi"], ["yo"], lr=1e-2)
    else:
        policy.load_state_dict(tiny_policy(seed=1).state_dict())
    assert [first, *unfinished] == expected != list(sample())


# LoRA


@pytest.mark.parametrize("precision", [{}, BF16], ids=["float32", "bf16"])
def test_adapters_are_trained_saved_and_restored(restore, tmp_path, precision):
    model, archive = restore(optim={"name": "adamw", **ADAM}, **precision), tmp_path / "adapters.nemo"
    untrained = loss_of(model)
    model.add_adapter(LoraPEFTConfig(restore(peft=LORA).cfg))  # its own config says nothing of LoRA
    assert all(each.requires_grad == ("adapter" in name) for name, each in model.named_parameters())
    new = copy.deepcopy(model.state_dict())
    for _ in range(3):
        update(model, model.get_optimizer())
    trained = loss_of(model)
    assert trained < untrained - 0.5
    model.save_to(str(archive))

    from_file, from_config = (
        restore(**precision),
        restore(peft={**LORA, "restore_from_path": str(archive)}, **precision),
    )
    from_file.load_adapters(archive)
    with pytest.raises(ConfigError, match=r"has model\.peft\.restore_from_path, but the model has no adapters"):
        loss_of(from_config)
    from_config.add_adapter(LoraPEFTConfig(from_config.cfg))
    assert loss_of(from_file) == loss_of(from_config) == trained
    with pytest.raises(ConfigError, match="it has only LoRA adapters; restore their base model"):
        restore(archive)

    model.load_state_dict(new)
    model.get_optimizer().param_groups[0]["lr"] = 0.0
    assert update(model, model.get_optimizer()) == loss_of(model) == pytest.approx(untrained, rel=1e-2)
    model.load_adapters(archive)
    update(model, model.get_optimizer())
    assert loss_of(model) == trained  # the master weights have not brought back the earlier adapters


def test_lora_in_the_config_does_not_train_or_save_all_weights(restore, tmp_path):
    model = restore(peft=LORA)
    for call in (
        lambda: model.get_loss_and_metrics(BATCH, False),
        model.get_optimizer,
        lambda: model.save_to(tmp_path / "a"),
    ):
        with pytest.raises(
            ConfigError, match=r"peft_scheme=lora, but the model has no adapters; call model\.add_adapter"
        ):
            call()


def test_an_unfrozen_base_weight_is_not_silently_lost(restore, tmp_path):
    model = restore(peft=LORA)
    init_peft(model, model.cfg)
    next(each for name, each in model.named_parameters() if "embedding" in name).requires_grad_()
    for call in (
        lambda: model.get_loss_and_metrics(BATCH, False),
        model.get_optimizer,
        lambda: model.save_to(tmp_path / "a"),
    ):
        with pytest.raises(ConfigError, match=r"word_embeddings\.weight requires a gradient"):
            call()


@pytest.mark.parametrize("precision", [{}, BF16], ids=["float32", "bf16"])
@pytest.mark.parametrize("name", ["adamw", "mcore_distributed_optim"])
def test_frozen_adapter_weights_stay_frozen(restore, name, precision):
    model = restore(peft=LORA, optim={"name": name, **ADAM}, **precision)
    init_peft(model, model.cfg)
    for key, parameter in model.named_parameters():
        parameter.requires_grad_("linear_out" in key)
    before = copy.deepcopy(model.state_dict())
    for _ in range(2):
        update(model, model.get_optimizer())
    assert all(torch.equal(before[key], weight) == ("linear_in" in key) for key, weight in model.state_dict().items())


def test_a_folder_is_no_archive(shared, tmp_path):
    with pytest.raises(ConfigError, match="is a folder; give the archive's path"):
        shared.save_to(str(tmp_path))
    assert not list(tmp_path.parent.glob(".partial-*"))


def test_adapters_that_cannot_be_added(restore, tmp_path):
    model = restore(peft=LORA)
    with pytest.raises(ConfigError, match="takes one LoraPEFTConfig, not IA3PEFTConfig"):
        model.add_adapter(IA3PEFTConfig.__new__(IA3PEFTConfig))
    init_peft(model, model.cfg)
    with pytest.raises(RuntimeError, match="has LoRA adapters already"):
        model.add_adapter(LoraPEFTConfig(model.cfg))
    model.save_to(str(tmp_path / "adapters.nemo"))
    other = restore(peft=OmegaConf.merge(LORA, {"lora_tuning": {"alpha": 1}}))
    init_peft(other, other.cfg)
    with pytest.raises(ConfigError, match=r"it was trained with lora_tuning\.alpha=12"):
        other.load_adapters(tmp_path / "adapters.nemo")


# Optimizers


@pytest.mark.parametrize("name", ["torch", "adamw", "mcore_distributed_optim"])
def test_a_loop_with_a_scheduler_equals_torch(restore, tiny_hf, name):
    of_a_run = {"bucket_cap_mb": 200, "sched": {"name": "CosineAnnealing", "warmup_steps": 10}}
    model = restore(optim={"name": name.replace("torch", "adamw"), **ADAM, **of_a_run})
    optimizer = torch.optim.AdamW(model.parameters(), **ADAM) if name == "torch" else model.get_optimizer()
    reference = LlamaForCausalLM.from_pretrained(tiny_hf)
    adam = torch.optim.AdamW(reference.parameters(), **ADAM)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(each, 0.5) for each in (optimizer, adam)]
    for _ in range(4):
        model.prepare_for_inference()
        assert (model.learner.placement.copies is model.distributed_adam_offload_manager) == name.startswith("mcore")
        model.finish_inference()
        expected = token_loss(hf_logprobs(reference, BATCH["response_tokens"]), BATCH["mask"])
        assert update(model, optimizer) == pytest.approx(expected.item(), rel=1e-4)
        adam.zero_grad()
        expected.backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), 1.0)
        adam.step()
        for scheduler in schedulers:
            scheduler.step()


@pytest.mark.parametrize("packing", [True, False])
@pytest.mark.parametrize("name", ["adamw", "mcore_distributed_optim"])
def test_checkpointed_layers_train_after_a_frozen_embedding(restore, tiny_hf, name, packing):
    checkpointing = {"granularity": "full", "method": "uniform", "num_layers": 1}
    settings = {f"activations_checkpoint_{key}": value for key, value in checkpointing.items()}
    model = restore(optim={"name": name, **ADAM}, rs={"training": {"packing": packing}}, **settings)
    reference = LlamaForCausalLM.from_pretrained(tiny_hf)
    for embedding in (model.get_model_module_list()[0].embedding, reference.get_input_embeddings()):
        embedding.requires_grad_(False)
    adam = torch.optim.AdamW(reference.parameters(), **ADAM)
    for _ in range(3):
        expected = token_loss(hf_logprobs(reference, BATCH["response_tokens"]), BATCH["mask"])
        assert update(model, model.get_optimizer()) == pytest.approx(expected.item(), rel=1e-4)
        adam.zero_grad()
        expected.backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), 1.0)
        adam.step()


@pytest.mark.parametrize(("precision", "order"), [({}, 1), (BF16, 1), (BF16, -1)], ids=["float32", "bf16", "reversed"])
@pytest.mark.parametrize("name", ["adamw", "mcore_distributed_optim"])
def test_a_loop_resumes_from_state_dicts(restore, tmp_path, name, precision, order):
    first, second = (restore(optim={"name": name, **ADAM}, **precision) for _ in range(2))
    assert len(dict(first.named_parameters())) == 26
    for _ in range(2):
        update(first, first.get_optimizer())
    first.prepare_for_inference()  # which offloads the state
    torch.save((first.state_dict(), first.get_optimizer().state_dict()), tmp_path / "state.pt")
    first.finish_inference()
    weights, state = torch.load(tmp_path / "state.pt")
    for owner, saved in [(second, weights), (second.get_optimizer(), state)][::order]:
        owner.load_state_dict(saved)
    losses = [[update(model, model.get_optimizer()) for _ in range(3)] for model in (first, second)]
    assert losses[0] == losses[1]


def test_the_optimizer_state_of_another_rank_is_refused(restore):
    optimizer = restore(optim={"name": "mcore_distributed_optim"}).get_optimizer()
    with pytest.raises(ValueError, match="is that of rank 1 of 2, not of rank 0 of 1"):
        optimizer.load_state_dict(optimizer.state_dict() | {"rank": "rank 1 of 2"})


def test_the_model_resets_the_gradients_that_its_optimizer_holds(restore):
    model, norms = restore(**BF16), []
    model.get_optimizer()
    for _ in range(2):
        model.zero_grad()
        model.get_loss_and_metrics(BATCH, forward_only=False)
        norms.append(clip_gradients(model, 1e9))
    assert norms[0] == norms[1] > 0


@pytest.mark.parametrize("name", ["adamw", "mcore_distributed_optim"])
def test_an_optimizer_may_be_built_after_the_backward_pass(restore, name):
    early, late = (restore(optim={"name": name, **ADAM}) for _ in range(2))
    early.get_optimizer()
    for model in (early, late):
        model.get_loss_and_metrics(BATCH, forward_only=False)
        model.get_optimizer().step()
    assert loss_of(late) == pytest.approx(loss_of(early), rel=1e-6)


def test_apex_is_named_if_it_is_missing(restore, monkeypatch):
    monkeypatch.setattr("nemo_aligner.models.nlp.gpt.optimizer_setup.APEX", "no_such_extension")
    with pytest.raises(ConfigError, match="distributed_fused_adam needs Apex"):
        restore(optim={"name": "distributed_fused_adam"}).get_optimizer()


@pytest.mark.parametrize("name", ["adamw", "mcore_distributed_optim"])
def test_learn_and_a_torch_optimizer_can_take_turns_in_bf16(restore, name):
    model = restore(optim={"name": name, **ADAM}, **BF16)
    optimizer = torch.optim.AdamW(model.parameters(), **ADAM)
    for _ in range(2):
        assert model.learn([{"text": "the"}], [" fox"]) > model.learn([{"text": "the"}], [" fox"]) + 0.1
        assert update(model, optimizer) > update(model, optimizer) + 0.1


# Batches of the wrong form

LEFT_PADDED = {"response_tokens": torch.tensor([[0, 0, 5, 6]]), "mask": torch.tensor([[0, 0, 1]])}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"mask": torch.ones(4, 9)}, r"mask is \[4, 9\], but must be \[4, 8\]"),
        ({"mask": BATCH["mask"][:3]}, r"mask is \[3, 8\]"),
        ({"mask": BATCH["mask"] * torch.nan}, "not NaN, infinite or an id"),
        ({"mask": BATCH["mask"].long() * BATCH["response_tokens"][:, 1:]}, "not NaN, infinite or an id"),
        ({"mask": BATCH["mask"].tolist()}, "mask must be a tensor, not a list"),
        ({"response_tokens": BATCH["response_tokens"].float()}, r"must be int64 \[B, S\], not torch.float32"),
        ({"response_tokens": BATCH["response_tokens"] - 100}, "the token id -95, but the model's ids are 0 to 383"),
        ({"response_lengths": torch.tensor([9, 2, 5, 6])}, "row 1 of the batch's mask trains on padding"),
        (LEFT_PADDED, "row 0 of the batch's response_tokens is padded on the left"),
        ({"attention_mask": (torch.arange(9) >= torch.tensor([[0], [0], [1], [0]]))}, "row 2 .* padded on the left"),
        ({"attention_mask": (torch.arange(9) != 1).expand(4, 9)}, "attention_mask is 0 before a trained token"),
    ],
)
def test_a_malformed_training_batch(shared, changes, message):
    with pytest.raises(ValueError, match=message):
        shared.get_loss_and_metrics(BATCH | changes, forward_only=True)


def test_left_padding_with_zeros_is_found_if_the_tokenizer_pads_with_another_id():
    with pytest.raises(ValueError, match="padded on the left"):
        checked_rows(LEFT_PADDED, SimpleNamespace(eos_id=2, pad_id=2), vocab_size=10)


def test_an_attention_mask_may_hide_the_last_trained_token(shared):
    """Scripts make such a mask by comparing the ids with the padding token, which often is the EOS token too."""
    last = (BATCH["mask"] * torch.arange(1, 9)).amax(dim=1, keepdim=True).clamp(min=1)
    batch = BATCH | {"attention_mask": torch.arange(9) < last}
    assert shared.get_loss_and_metrics(batch, forward_only=True)[0] == loss_of(shared)


def test_other_dtypes_and_small_masks_give_the_same_loss(shared):
    for changes in (
        {"mask": BATCH["mask"].bool()},
        {"mask": BATCH["mask"] / 64},
        {"response_tokens": BATCH["response_tokens"].int()},
    ):
        assert shared.get_loss_and_metrics(BATCH | changes, forward_only=True)[0] == loss_of(shared)


@pytest.mark.parametrize(
    ("text", "length", "message"),
    [
        ([[5, 6]], [3], r"must count the tokens of each row of text \[1, 2\], but it is \[3\]"),
        ([[5, 6]], [-1], "must count the tokens"),
        ([[5, 6]], [2, 2], "must count the tokens"),
        ([[5, 6]], [[2]], r"length must be int64 \[B\]"),
        ([5, 6], [2], r"text must be int64 \[B, P\]"),
        ([[5, 6, 7], [0, 6, 7]], [3, 2], "row 1 of the batch's text is padded on the left"),
        ([[5, 6, 7], [0, 0, 7]], [3, 3], "row 1 of the batch's text is padded on the left"),
        ([[5, 999]], [2], "the token id 999"),
    ],
)
def test_malformed_prompts(shared, text, length, message):
    with pytest.raises(ValueError, match=message):
        shared.infer({"text": torch.tensor(text), "length": torch.tensor(length)})


def test_a_prompt_may_begin_with_the_padding_token_and_be_followed_by_anything(shared):
    batch = shared.infer(
        {"text": torch.tensor([[0, 6, 0], [5, 6, 7], [5, -100, -100]]), "length": torch.tensor([2, 2, 1])}
    )
    assert batch["prompt_lengths"].tolist() == [2, 2, 1]


def test_create_mask_rejects_lengths_of_another_form():
    with pytest.raises(ValueError, match="response_lengths must include the prompt"):
        create_mask(torch.zeros(1, 8), torch.tensor([5]), torch.tensor([3]))
    with pytest.raises(ValueError, match=r"two lengths \[B\], not \[\[2, 8\], \[2, 1\], \[2, 1\]\]"):
        create_mask(torch.zeros(2, 8), torch.ones(2, 1), torch.ones(2, 1))


def test_respond_leaves_the_random_stream_of_infer_alone():
    def samples(responds):
        policy.seed_sampling(3)
        for _ in range(3):
            if responds:
                policy.respond(["hi"], max_length=2)
            yield policy.infer({"text": torch.tensor([[5, 6]]), "length": torch.tensor([2])})[
                "response_tokens"
            ].tolist()

    policy = tiny_policy()
    first, second, third = expected = [*samples(responds=False)]
    assert [*samples(responds=True)] == expected and first != second != third


def test_adapters_do_not_replace_their_base_model(tmp_path):
    tiny_policy(folder=tmp_path)
    before = (base := tmp_path / "model.nemo").read_bytes()
    with pytest.raises(ConfigError, match="is the base model"):
        load_policy(base, "model.peft.peft_scheme=lora").save_to(str(base))
    assert base.read_bytes() == before


def test_settings_of_lora_need_lora():
    with pytest.raises(ConfigError, match=r"no effect without model\.peft\.peft_scheme=lora"):
        tiny_policy(None, "model.peft.lora_tuning.adapter_dim=4")


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["32", "bf16"])
def test_load_policy_converts_a_model_once(tmp_path, monkeypatch, precision):
    def counting(*arguments):
        conversions.append(arguments)
        return convert(*arguments)

    conversions, convert = [], model_cache.convert_apart
    monkeypatch.setattr(model_cache, "convert_apart", counting)
    load_policy(save_tiny_model(tmp_path), f"trainer.precision={precision}")
    assert len(conversions) == 1

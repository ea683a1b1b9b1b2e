"""Hybrid models, attention sinks and scaled queries in every mode of generation and training, against transformers.

`tests/convert/test_families.py` has their logits, greedy tokens, gradients and round trip.
"""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.export.peft_adapters import export_adapters
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation import micro_batch, scheduler
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from nemo_aligner.run.memory.model_size import cache_sizes
from tests.support import conversing
from tests.support.adapters import adapted, randomize_
from tests.support.engine import ragged_prompts, responses_of
from tests.support.families import convert_tiny
from tests.support.family_checks import check_lora, check_shared_prompts, logprobs_of
from tests.support.pacing import pace
from tests.support.tiers import by_tier
from tests.support.tiny import load_actor, prompt_batch, prompts_of

NAMES = ["qwen3_5_moe", "nemotron_h", "gpt_oss", "gemma4_small", "lfm3", "qwen3_5", "nemotron_h_latent", "ministral3"]
NAMES += ["gemma4_moe", "gemma4_unified", "lfm2", "granite4_moe", "granite4_mamba", "granite4", "granite_moe"]


@pytest.fixture(scope="module", params=by_tier(NAMES, quick=NAMES[:1], slow=[*NAMES[1:4], "granite4_moe"]))
def converted(request, tmp_path_factory):
    folder, reference, actor = convert_tiny(request.param, tmp_path_factory.mktemp(request.param))
    actor._length_params["max_length"] = 12
    return folder, reference, actor


@pytest.fixture
def like_a_gpu(converted, monkeypatch):
    """The actor with few slots, small pages, padded prefills in pieces, and a device that runs ahead of the host."""
    actor = converted[2]
    pace(monkeypatch)
    monkeypatch.setattr(scheduler, "MAX_TOKENS_PER_PREFILL", 23)
    monkeypatch.setattr(actor.sampler, "generator", RolloutGenerator(actor, GenerationSettings("engine", 5)))
    actor.prepare_for_inference()
    yield actor
    actor.finish_inference()


@torch.no_grad()
def test_rollouts_that_share_prompts_move_and_are_preempted(converted, like_a_gpu, monkeypatch):
    actor, preempted, make_room = like_a_gpu, [], scheduler.Scheduler.make_room
    monkeypatch.setitem(actor._sampling_params, "use_greedy", False)
    monkeypatch.setitem(actor._sampling_params, "end_strings", list("abcd"))

    def sometimes_no_room(self, num_steps):
        if len(preempted) < 3 and len(self.running) > 1 and self.running.num_generated(self.running[-1]) > 2:
            preempted.append(self.running[-1])
        return not any(row in self.running and row.slot > 0 for row in preempted[-1:]) and make_room(self, num_steps)

    preempt, num_rows_postponed = scheduler.Scheduler.preempt, []

    def counted(self, waiting, **options):
        before = len(self.running)
        preempt(self, waiting, **options)
        if len(self.running) < before:
            num_rows_postponed.append(1)
            preempted[-1:] = [None] * bool(preempted)

    monkeypatch.setattr(scheduler.Scheduler, "make_room", sometimes_no_room)
    monkeypatch.setattr(scheduler.Scheduler, "preempt", counted)
    rollouts = [each for batch in actor.roll_out([prompts_of([[7], *ragged_prompts(5, 60)])], 3) for each in batch]
    assert num_rows_postponed and len({len(each.response) for each in rollouts}) > 2
    for each in rollouts:
        expected = logprobs_of(converted[1], each.tokens)[len(each.prompt.tokens) - 1 :].sum()
        assert each.logprob == pytest.approx(expected.item(), abs=2e-4)


@torch.no_grad()
def test_tool_turns_after_end_tokens_and_stop_strings(converted, like_a_gpu, monkeypatch):
    monkeypatch.setattr(conversing, "END_IDS", (0, *range(150, 180)))
    episodes = conversing.converse(like_a_gpu, conversing.Echo(2), conversing.needs_of(conversing.prompts(2), 2))
    turns = [each.response[start:end].tolist() for each in episodes for start, end in each.turns[:-1]]
    has_stop_string = {not set("aeiou").isdisjoint(like_a_gpu.tokenizer.tokenizer.decode(x, True)) for x in turns}
    assert has_stop_string == {False, True}
    for each in episodes:
        logprobs = logprobs_of(converted[1], each.tokens)[len(each.before) - 1 :]
        expected = sum(logprobs[start:end].sum().item() for start, end in each.turns)
        assert each.logprob == pytest.approx(expected, abs=5e-4)


def test_the_modules_decode_the_same_and_so_does_an_engine_with_little_memory(converted, monkeypatch):
    actor, batch, found = converted[2], prompt_batch(ragged_prompts(6), 0, 12), []
    actor.prepare_for_inference()
    little = 200_000 * (3 if cache_sizes(actor.cfg)[0] > 128 else 1)  # room for at least one sequence
    for backend, memory in (("engine", 2**30), ("nemo", 2**30), ("engine", little)):
        monkeypatch.setattr(micro_batch, "usable_memory", lambda device, memory=memory: memory)
        monkeypatch.setattr(actor.sampler, "generator", RolloutGenerator(actor, GenerationSettings(backend)))
        found.append(responses_of(actor.infer(batch)))
    assert found[0] == found[1] == found[2]
    cache = actor.sampler.generator._engine.micro_batches[0]._cache
    assert cache.num_bytes + (cache.states.num_bytes if cache.states else 0) <= little
    actor.finish_inference()


def test_training_on_shared_prompts(converted):
    check_shared_prompts(converted[2], converted[1])


@pytest.mark.slow
def test_lora(converted, tmp_path):
    folder, reference, actor = converted
    check_lora(folder, tmp_path)
    if FAMILIES[reference.config.model_type].not_in_peft and actor.cfg.get("num_moe_experts"):
        with pytest.raises(ConfigError, match="merge them instead"):
            export_adapters(tmp_path / "adapters.nemo", tmp_path / "peft")
        randomize_(actor := adapted(folder / "model.nemo", alpha=12, target_modules=["attention_qkv"]))
        actor.save_to(str(tmp_path / "adapters.nemo"))
        shutil.rmtree(tmp_path / "merged")
        export(folder / "model.nemo", tmp_path / "merged", lora_path=tmp_path / "adapters.nemo")
    export_adapters(tmp_path / "adapters.nemo", tmp_path / "peft")
    config = json.loads((tmp_path / "peft/adapter_config.json").read_text())
    adapters, merged = (
        load_file(tmp_path / "peft/adapter_model.safetensors"),
        load_file(tmp_path / "merged/model.safetensors"),
    )
    for name, weight in load_file(folder / "hf/model.safetensors").items():
        name = name.replace("language_model.", "")
        module = "base_model.model." + name.replace("backbone", "model").removesuffix(".weight")
        if name.endswith(".weight") and f"{module}.lora_A.weight" in adapters:
            a, b = (adapters.pop(f"{module}.lora_{part}.weight") for part in "AB")
            weight = weight + config["lora_alpha"] / config["r"] * b @ a
        torch.testing.assert_close(merged[name], weight)
    assert not adapters


def test_resetting_attention_between_documents_is_refused_only_with_recurrent_layers(converted):
    folder, _, actor = converted
    if actor.cfg.get("recurrence") is None:
        assert load_actor(folder / "model.nemo", **{"data.reset_attention_mask": True}).resets["reset_attention_mask"]
    else:
        with pytest.raises(ConfigError, match="reset_attention_mask=True is not supported"):
            load_actor(folder / "model.nemo", **{"data.reset_attention_mask": True})

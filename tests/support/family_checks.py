"""Comparisons of a family's tiny model with transformers, for a CPU or a GPU."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.convert.fused_experts import unfused, with_published_root
from nemo_aligner.convert.name_map import turned
from nemo_aligner.convert.tensor_map import TensorMap
from nemo_aligner.layers.packed_forward import packed_forward
from nemo_aligner.layers.packing import pack_batch
from nemo_aligner.layers.spec import fuses_all_layers
from tests.support.adapters import adapted, randomize_
from tests.support.prefixes import check_sampling
from tests.support.rounding import TINY_BACKWARD, assert_only_rounding
from tests.support.tiny import prompts_of


def check_loss_and_gradients(converted, batch=None):
    """`batch`: `response_tokens` and `mask`; by default random ones."""
    _, reference, actor = converted
    (gpt_model,) = actor.get_model_module_list()
    assert actor.trains_on_packs and fuses_all_layers(gpt_model)
    generator = torch.Generator().manual_seed(1)
    tokens_BS = torch.randint(1, 300, (4, 40), generator=generator)
    mask_BS = (torch.rand(4, 39, generator=generator) < 0.5).float()
    if batch is not None:
        tokens_BS, mask_BS = batch["response_tokens"], batch["mask"]
    reference.zero_grad()
    logprobs_BS = reference(tokens_BS).logits[:, :-1].log_softmax(-1).gather(-1, tokens_BS[:, 1:, None]).squeeze(-1)
    expected_loss = -(logprobs_BS * mask_BS).sum() / mask_BS.sum()
    expected_loss.backward()
    gradients = {name: parameter.grad for name, parameter in reference.named_parameters()}
    family_here = FAMILIES[reference.config.model_type]
    gradients = {
        with_published_root(part, family_here): gradient[index]
        for name, gradient in gradients.items()
        for part, index in unfused(name, gradient.shape, family_here, actor.cfg.num_layers)
    }

    actor.prepare_for_training()
    for parameter in actor.parameters():
        parameter.grad = None
    actor.prepare_for_training_step()
    loss, _ = actor.get_loss_and_metrics({"response_tokens": tokens_BS, "mask": mask_BS}, forward_only=False)
    actor.finish_training_step()
    assert loss == pytest.approx(expected_loss.item(), rel=1e-5)
    tensor_map, is_recurrent = TensorMap(family_here, actor.cfg), any("A_log" in name for name in gradients)
    for name, parameter in gpt_model.named_parameters():
        expected = tensor_map.pack(name, [turned(gradients.pop(each), each) for each in tensor_map.hf_names(name)])
        found, padding = parameter.grad[: len(expected)], parameter.grad[len(expected) :]
        # the gradients of recurrent layers are sums of large terms that nearly cancel
        assert_only_rounding(found.cpu(), expected, TINY_BACKWARD * (10 if is_recurrent else 1), name)
        assert expected.any() or ".local_experts." in name, name  # no token may have chosen an expert
        assert not padding.any()
    assert not gradients


def logprobs_of(reference, tokens: torch.Tensor) -> torch.Tensor:
    return reference(tokens[None]).logits[0, :-1].log_softmax(-1).gather(1, tokens[1:, None]).squeeze(1)


def rows_with_shared_prompts() -> list[tuple[torch.Tensor, torch.Tensor]]:
    """The last prompt begins like the one before it."""
    generator, rows = torch.Generator().manual_seed(0), []
    for prompt_length, response_lengths in ((70, (30, 1, 9)), (5, (20,)), (66, (3, 50)), (75, (4,))):
        prompt = torch.randint(1, 300, (prompt_length,), generator=generator)
        if prompt_length == 75:
            prompt[:60] = rows[-1][0][:60]
        for length in response_lengths:
            tokens = torch.cat([prompt, torch.randint(1, 300, (length,), generator=generator)])
            rows.append((tokens, (torch.arange(len(tokens) - 1) >= prompt_length - 1).float()))
    return rows


def check_shared_prompts(actor, reference) -> None:
    """Fused layers on a pack with shared prompts: transformers' log-probabilities, the modules' gradients."""
    (model,), rows = actor.get_model_module_list(), rows_with_shared_prompts()
    (pack,) = pack_batch(rows, 1, max_tokens=1000, share_up_to=1000)
    assert fuses_all_layers(model.train()) and sum(start > 0 for start in pack.sequences.starts) == 4
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    device = next(model.parameters()).device
    logprobs = packed_forward(model, pack.to(device))
    with torch.no_grad():
        expected = torch.cat([logprobs_of(reference, tokens)[mask > 0] for tokens, mask in rows])
    torch.testing.assert_close(logprobs.cpu(), expected, rtol=0, atol=1e-4)
    total = 0
    for tokens, mask in ((tokens.to(device), mask.to(device)) for tokens, mask in rows):
        logits = model(tokens[None], torch.arange(len(tokens), device=device)[None], None)[0, :-1]
        total = total + (logits.log_softmax(-1).gather(1, tokens[1:, None]).squeeze(1) * mask).sum()
    gradients = (torch.autograd.grad(x, list(trained.values())) for x in (logprobs.sum(), total))
    for name, ours, plain in zip(trained, *gradients, strict=True):
        assert (ours - plain).norm() <= 1e-4 * plain.norm(), name
        assert plain.any() or "local_experts" in name, name


def check_lora(folder, output):
    """Returns the actor with adapters on all layers, which computes what the merged model does in transformers."""
    actor = adapted(folder / "model.nemo", alpha=12)
    randomize_(actor, scale=0.05)
    actor.save_to(str(output / "adapters.nemo"))
    export(folder / "model.nemo", output / "merged", lora_path=output / "adapters.nemo")
    merged = AutoModelForCausalLM.from_pretrained(output / "merged", attn_implementation="eager").eval()
    if merged.config.model_type == "gpt_oss":  # transformers 5.17 ignores the config's limit
        for layer in merged.model.layers:
            layer.mlp.experts.limit = merged.config.swiglu_limit
    check_shared_prompts(actor, merged)
    actor.prepare_for_inference()
    for each in next(iter(actor.roll_out([prompts_of([[5, 6, 7], list(range(1, 70))])], 1))):
        expected = logprobs_of(merged, each.tokens)[len(each.prompt.tokens) - 1 :].sum()
        assert each.logprob == pytest.approx(expected.item(), abs=2e-4)
    actor.finish_inference()
    check_sampling(actor, merged, "like a GPU")
    return actor

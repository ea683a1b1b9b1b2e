"""The losses of the guide, and the same in plain PyTorch on transformers."""

import re
from types import SimpleNamespace

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from tests.support.launch import REPOSITORY

GUIDE = (REPOSITORY / "docs/guides/own_loss.md").read_text(encoding="utf-8")
SOURCE = re.search(r"cat > losses.py <<'END'\n(.*?)END\n", GUIDE, re.DOTALL)[1]
guide = SimpleNamespace()
exec(SOURCE, vars(guide))

NAMES = ["dpo", "gspo", "entropy", "distillation"]
LORA = ["model.peft.peft_scheme=lora", "model.peft.lora_tuning.target_modules=[all]"]
LORA += ["model.peft.lora_tuning.adapter_dim=4", "model.peft.lora_tuning.row_init_method=xavier"]
SMALL_PACKS = "model.rs.training.max_tokens_per_pack=48"
EPSILON = 0.1  # clips some of the sequences


def uneven_batch(seed=0, num_rows=12, width=20):
    """Return rows of different lengths. Neighbours share a prompt, and the last row has a gap, as a tool's reply is."""
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(3, 300, (num_rows, width), generator=generator)
    tokens[1::2, :6] = tokens[::2, :6]
    ends = torch.randint(9, width, (num_rows, 1), generator=generator)
    positions = torch.arange(width - 1)
    mask = ((positions >= 5) & (positions < ends)).float()
    mask[-1:, 6] = 0
    rewards = torch.rand(num_rows, generator=generator)
    drift = 0.4 * torch.randn(num_rows, width - 1, generator=generator) * mask
    return {"response_tokens": tokens, "mask": mask, "rewards": rewards, "drift": drift}


def loss_of_policy(name, policy, batch, teacher=None):
    if name == "dpo" and policy.use_peft:
        return guide.dpo(policy, batch)
    if name == "dpo":  # the teacher is the reference policy

        def token_logprobs(batch, adapters=True, **keywords):
            return (policy if adapters else teacher).token_logprobs(batch, **keywords)

        return guide.dpo(SimpleNamespace(token_logprobs=token_logprobs), batch)
    if name == "gspo":
        return guide.gspo(policy, batch, policy.token_logprobs(batch) + batch["drift"], n=4, epsilon=EPSILON)
    if name == "entropy":
        return guide.with_entropy_bonus(policy, batch, weight=1.0)
    return guide.distillation(policy, batch, teacher, k=5)


def all_logprobs(model, batch):
    return model(batch["response_tokens"]).logits[:, :-1].cpu().double().log_softmax(-1)


def token_logprobs(model, batch):
    return all_logprobs(model, batch).gather(-1, batch["response_tokens"][:, 1:, None])[..., 0] * batch["mask"]


def loss_of_transformers(name, model, batch, base=None, teacher=None):
    is_trained = batch["mask"] == 1
    logprobs = token_logprobs(model, batch)
    if name == "dpo":
        margins = (logprobs - token_logprobs(base, batch).detach()).sum(1)
        return torch.nn.functional.softplus(0.1 * (margins[1::2] - margins[::2])).mean()
    if name == "gspo":
        groups = batch["rewards"].split(4)
        advantages = torch.cat([(group - group.mean()) / (group.std() + 1e-6) for group in groups])
        ratios = ((logprobs - logprobs.detach() - batch["drift"]).sum(1) / is_trained.sum(1)).exp()
        clipped = torch.where(advantages > 0, ratios.clamp(max=1 + EPSILON), ratios.clamp(min=1 - EPSILON))
        return -(clipped * advantages).mean()
    distribution = torch.distributions.Categorical(logits=all_logprobs(model, batch))
    if name == "entropy":
        return -(logprobs + distribution.entropy())[is_trained].mean()
    top = all_logprobs(teacher, batch).detach().topk(5)
    student = distribution.logits.gather(-1, top.indices)[is_trained]
    return torch.nn.functional.kl_div(student, top.values.softmax(-1)[is_trained], reduction="batchmean")


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def with_adapters(base, adapters):
    return PeftModel.from_pretrained(load(base), adapters, is_trainable=True).eval()


def exported_gradients(policy, folder, base):
    """Return the policy's gradients by their names in transformers or PEFT, by exporting them in place of weights."""
    trained = [parameter for parameter in policy.parameters() if parameter.requires_grad]
    weights = [parameter.detach().clone() for parameter in trained]
    with torch.no_grad():
        for parameter in trained:
            parameter.copy_(parameter.grad)
        policy.save_pretrained(folder, merge_adapters=not policy.use_peft)
        for parameter, weight in zip(trained, weights, strict=True):
            parameter.copy_(weight)
    model = with_adapters(base, folder) if policy.use_peft else load(folder)
    return {name: parameter.detach() for name, parameter in model.named_parameters() if parameter.requires_grad}


def gradients_of_transformers(model):
    """Return the gradients by name. Megatron has one LoRA matrix A for q, k and v, and one for gate and up."""
    gradients = {name: parameter.grad for name, parameter in model.named_parameters() if parameter.requires_grad}
    fused = {}
    for name in filter(lambda name: "lora_A" in name, gradients):
        fused.setdefault(re.sub(r"\b[qkv]_proj|(gate|up)_proj", "fused", name), []).append(name)
    for names in fused.values():
        gradients |= dict.fromkeys(names, sum(gradients[name] for name in names))
    return gradients


def relative_error(actual, expected):
    assert actual.keys() == expected.keys()
    differences = torch.stack([(actual[name] - expected[name]).norm() for name in expected])
    return (differences.norm() / torch.stack([gradient.norm() for gradient in expected.values()]).norm()).item()


def errors_of(name, policy, teacher, root, scratch, replica=0, num_replicas=1):
    """Return the relative errors of this replica's loss and of the gradient.

    `root` has the folders `model` and `teacher` for transformers, and `scratch` receives exports.
    """
    model = load(root / "model")
    if policy.use_peft:
        policy.save_pretrained(scratch / "adapters", merge_adapters=False)
        model = with_adapters(root / "model", scratch / "adapters")
    batches = [uneven_batch(number, 12 - 4 * number, 20 - 3 * number) for number in range(num_replicas)]
    others = {"base": load(root / ("model" if policy.use_peft else "teacher")), "teacher": load(root / "teacher")}
    expected = [loss_of_transformers(name, model, batch, **others) for batch in batches]
    torch.stack(expected).mean().backward()
    policy.zero_grad()
    loss = loss_of_policy(name, policy, batches[replica], teacher)
    loss.backward()
    gradients = exported_gradients(policy, scratch / "gradients", root / "model")
    return abs(loss.item() / expected[replica].item() - 1), relative_error(gradients, gradients_of_transformers(model))

"""Tiny policies in each precision and with each optimizer, and the plain PyTorch loop that scripts write."""

import itertools

import pytest
import torch

from nemo_aligner.testing import tiny_policy

DTYPES = {"float32": torch.float32, "bf16": torch.bfloat16}
# With this eps, an update is about proportional to the gradient, so that rounding errors do not become full steps.
ADAM = {"lr": 0.1, "eps": 1.0, "betas": (0.9, 0.98), "weight_decay": 0.0}
OPTIMIZERS = {"adamw": "adamw", "distributed": "mcore_distributed_optim", "torch": "adamw"}
EMBEDDING = "model.embedding.word_embeddings.weight"
MATRIX = "model.decoder.layers.0.mlp.linear_fc2.weight"

in_each_precision = pytest.mark.parametrize("precision", DTYPES)
with_each_optimizer = pytest.mark.parametrize(
    ("precision", "optimizer_name"), list(itertools.product(DTYPES, OPTIMIZERS))
)


def tiny(*overrides, precision="float32", optimizer_name="adamw", model_class=None, **options):
    settings = [f"++model.optim.{key}={ADAM[key]}" for key in ("lr", "eps", "weight_decay")]
    settings.append(f"model.optim.name={OPTIMIZERS[optimizer_name]}")
    options = {"num_hidden_layers": 2, "initializer_range": 0.08, **options}
    return tiny_policy(model_class, *settings, *overrides, dtype=DTYPES[precision], **options)


def optimizer_of(policy, optimizer_name):
    return torch.optim.AdamW(policy.parameters(), **ADAM) if optimizer_name == "torch" else policy.get_optimizer()


def random_batch(seed=0, num_rows=4, width=12):
    tokens = torch.randint(3, 256, (num_rows, width), generator=torch.Generator().manual_seed(seed))
    return {"response_tokens": tokens, "mask": torch.ones(num_rows, width - 1)}


def backward(policy, seed=0):
    return policy.get_loss_and_metrics(random_batch(seed), forward_only=False)[0]


def update(policy, optimizer, seed=0):
    optimizer.zero_grad()
    loss = backward(policy, seed)
    optimizer.step()
    return loss


def weights_of(policy):
    return {name: weight.detach().cpu().clone() for name, weight in policy.named_parameters()}


def gradients_of(policy):
    return {name: weight.grad.cpu().clone() for name, weight in policy.named_parameters() if weight.grad is not None}


def changed_since(weights, policy):
    """Return the names of the parameters that differ from an earlier result of `weights_of`."""
    return {name for name, weight in weights_of(policy).items() if not torch.equal(weight, weights[name])}


def flat(tensors):
    return torch.cat([tensor.flatten().float() for tensor in tensors.values()])

"""A model in transformers that is trained with plain PyTorch, with LoRA adapters as changes of its weights."""

import re

import torch

from tests.support.combinations.models import ADAM


class Reference:
    """Follows a policy's updates in float32.

    Attributes:
        weights: by their names in transformers.
        adapters: by the place of a layer's first weight: the places of its weights, and the matrices A and B.
    """

    def __init__(self, model, case):
        self.model = model
        self.case = case
        self.weights = {name: weight.detach().clone().requires_grad_() for name, weight in model.named_parameters()}
        self.ends = torch.tensor([weight.numel() for weight in self.weights.values()]).cumsum(0)
        self.adapters = {}
        self.scale = 1.0
        self.optimizer = None

    def name_at(self, place):
        return list(self.weights)[int(torch.searchsorted(self.ends, place, right=True))]

    def flat(self):
        return torch.cat([weight.flatten() for weight in self.weights.values()])

    def leaves(self):
        return [*self.weights.values(), *(matrix for _, *matrices in self.adapters.values() for matrix in matrices)]

    def logits(self, tokens, flat, adapters):
        for places, a, b in adapters.values():
            flat = flat.index_add(0, places.flatten(), (self.scale * b @ a).flatten())
        parts = flat.tensor_split(self.ends[:-1])
        weights = {name: part.view_as(old) for (name, old), part in zip(self.weights.items(), parts, strict=True)}
        return torch.func.functional_call(self.model, weights, (tokens,), {"use_cache": False}).logits

    def logprobs(self, tokens):
        logits = self.logits(tokens, self.flat(), self.adapters)
        return logits[:, :-1].log_softmax(-1).gather(-1, tokens[:, 1:, None])[..., 0]

    def loss(self, batches):
        batch = {key: torch.cat([replica[key] for replica in batches]) for key in batches[0]}
        logprobs = self.logprobs(batch["response_tokens"])
        losses = -logprobs * (2 if self.case["loss"] == "all_logits" else 1)
        if "rewards" in batch:
            losses = losses * batch["rewards"][:, None] * batch["of_token"] * (1 - logprobs.exp()) ** 2
        if "weights" in batch:
            losses = losses * batch["weights"][:, None]
        return (losses * batch["mask"]).sum() / batch["mask"].sum()

    def get_optimizer(self):
        if self.optimizer is None:
            exempt = {weight for name, weight in self.weights.items() if self._has_no_decay(name, weight)}
            groups = [
                {"params": [leaf for leaf in self.leaves() if leaf not in exempt]},
                {"params": [leaf for leaf in self.leaves() if leaf in exempt], "weight_decay": 0.0},
            ]
            self.optimizer = torch.optim.AdamW(groups, **ADAM)
        return self.optimizer

    def _has_no_decay(self, name, weight):
        if self.case["optimizer"] == "own":
            return False
        is_norm_or_bias = re.search(r"norm|ln_|bias$", name) is not None
        if self.case["optimizer"] == "adamw":
            return is_norm_or_bias or re.search(r"A_log|sinks|\.D$|\.conv(1d)?\.weight", name) is not None
        return is_norm_or_bias or weight.ndim == 1

    def step(self, max_norm):
        """Clip, update, and return the gradient's norm."""
        norm = torch.nn.utils.clip_grad_norm_(self.leaves(), max_norm)
        self.get_optimizer().step()
        self.optimizer.zero_grad()
        return norm.item()

"""Subclasses with their own losses, and the same losses in plain PyTorch on transformers."""

import torch

from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from tests.support.training_steps import hf_logprobs, make_batch

# The first three share a prompt that is long enough to be packed once; one row is not trained on.
ROWS = [
    ([*range(40, 60)], [8, 9, 10, 0]), ([*range(40, 60)], [11, 0]), ([*range(40, 60)], [12, 13, 14]),
    ([13], [14, 0]), ([50, 51], None), ([15, 16], [17, 18, 19, 20, 21]), ([20] * 5, [21]),
]  # fmt: skip


class Focal(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        weights = (1 - logprobs.exp() ** 0.1) ** 2  # the power spreads the tiny probabilities of a random model
        return -weights * logprobs, {"focal_weight": weights}


class Clipped(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        ratio, advantages = (logprobs - columns["old_logprobs"]).exp(), columns["advantages"]
        is_clipped = (ratio - 1).abs() > 0.2
        losses = -torch.minimum(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages)
        return losses, {"clipped": is_clipped.float().mean()}


class Balance(MegatronGPTRSModel):
    """A loss with a learned scalar, as trajectory balance has."""

    def __init__(self, cfg, trainer):
        super().__init__(cfg, trainer)
        self.log_z = torch.nn.Parameter(torch.zeros(()))

    def token_losses(self, logprobs, columns):
        return (self.log_z + logprobs) ** 2


def batch_with_columns(hf_model) -> dict[str, torch.Tensor]:
    """Ratios of e^-0.5, 1 and e^0.5 with advantages of both signs, so that each branch of the clipping is taken."""
    batch = make_batch(ROWS, width=25)
    shifts = torch.randint(-1, 2, batch["mask"].shape, generator=torch.Generator().manual_seed(0)) / 2
    with torch.no_grad():
        old_logprobs = hf_logprobs(hf_model, batch["response_tokens"]).float() + shifts
    return batch | {"old_logprobs": old_logprobs, "advantages": torch.tensor([1.5, -1, 0.5, 2, 9, -0.25, 3])}


def reference(model_class, hf_model, batch) -> tuple[torch.Tensor, dict[str, float]]:
    """The loss of a padded batch, and all metrics."""
    logprobs, mask = hf_logprobs(hf_model, batch["response_tokens"]), batch["mask"]
    if model_class is Focal:
        weights = (1 - (logprobs / 10).exp()).square()
        values = {"loss": -weights * logprobs, "focal_weight": weights}
    else:
        ratio, advantages = (logprobs - batch["old_logprobs"]).exp(), batch["advantages"][:, None]
        pessimistic = torch.where(advantages > 0, ratio.clamp(max=1.2), ratio.clamp(min=0.8))
        values = {"loss": -pessimistic * advantages, "clipped": (ratio < 0.8) | (ratio > 1.2)}
    means = {name: (value * mask).sum() / mask.sum() for name, value in (values | {"nll": -logprobs}).items()}
    return means["loss"], {name: mean.item() for name, mean in means.items()}

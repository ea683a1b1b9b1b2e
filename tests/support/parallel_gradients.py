"""Collects the gradients of a model that is split over ranks."""

import re

import torch

from nemo_aligner.layers.mixture_layer import mixtures_of


def local_gradients(model) -> dict[str, torch.Tensor]:
    """This rank's gradients under global layer numbers, with the gate and up halves of a gated MLP separated."""
    gradients = {}
    for chunk in model.get_model_module_list():
        first_layer = chunk.decoder.layers[0].layer_number - 1
        for name, parameter in chunk.named_parameters():
            if ".layers." in name:
                head, number, tail = name.split(".layers.")[0], *name.split(".layers.")[1].split(".", 1)
                name = f"{head}.layers.{int(number) + first_layer}.{tail}"
            if expert := re.search(r"local_experts\.(\d+)", name):
                number = mixtures_of([chunk])[0].local_expert_indices[int(expert[1])]
                name = name.replace(expert[0], f"local_experts.{number}")
            if ".linear_fc1." in name and model.cfg.activation.endswith("glu"):
                gradients[f"{name}.gate"], gradients[f"{name}.up"] = parameter.grad.chunk(2)
            elif name == "output_layer.weight" and model.cfg.share_embeddings_and_output_weights:
                gradients["embedding.word_embeddings.weight"] = parameter.grad  # the first stage's parameter
            else:
                gradients[name] = parameter.grad
    return gradients


def merged_gradients(outcomes: list[dict], expected: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Gradients of the whole model from those of all ranks: shards concatenated, copies checked to be equal.

    `expected` tells by its shapes which are shards.
    """
    shards = {}
    for outcome in outcomes:
        for name, gradient in outcome["gradients"].items():
            copies = shards.setdefault(name, {})
            gradient = torch.tensor(gradient)
            if outcome["tp_rank"] in copies:
                torch.testing.assert_close(gradient, copies[outcome["tp_rank"]], rtol=1e-6, atol=1e-9, msg=name)
            copies[outcome["tp_rank"]] = gradient
    return {
        name: merge(name, [copies[rank] for rank in sorted(copies)], expected[name].shape)
        for name, copies in shards.items()
    }


def merge(name: str, shards: list[torch.Tensor], shape: torch.Size) -> torch.Tensor:
    split = [dim for dim, (here, whole) in enumerate(zip(shards[0].shape, shape, strict=True)) if here != whole]
    if split:
        return torch.cat(shards, dim=split[0])
    for shard in shards:
        torch.testing.assert_close(shard, shards[0], rtol=1e-6, atol=1e-9, msg=name)
    return shards[0]

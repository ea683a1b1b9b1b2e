"""Keeps weights that are NaN or infinite from replacing a saved model."""

from collections.abc import Iterable

import torch

from nemo_aligner.common.device import current_device
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import NotFinite


@torch.no_grad()
def check_finite(named_parameters: Iterable[tuple[str, torch.Tensor]]) -> None:
    """Raise NotFinite on all ranks if a parameter of any rank is NaN or infinite. Collective."""
    parameters = {name: parameter for name, parameter in named_parameters if parameter.numel() > 0}
    extremes = [torch.stack(parameter.aminmax()).float().to(current_device()) for parameter in parameters.values()]
    are_finite = torch.stack(extremes).isfinite().all(dim=1).tolist()
    if over_ranks("MIN", int(all(are_finite))):
        return
    name = next((name for name, is_finite in zip(parameters, are_finite, strict=True) if not is_finite), None)
    raise NotFinite(
        f"{name or 'a parameter of another rank'} has NaN or infinite weights, so the model is not saved; go back to "
        "the last saved one, and lower the learning rate"
    )

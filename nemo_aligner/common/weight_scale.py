"""Measures how large a model's weights are, which decides the learning rate that suits it.

Adam's step does not depend on the size of a weight, so one rate moves a model with small weights much further.

A conversion records the result in the archive's config as `weight_rms`, and models that are trained from that archive
keep the value. An archive without it is read at each start, to be measured.
"""

import math
import re
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable

import torch

WEIGHT_RMS = "weight_rms"  # in the config of a converted archive, so that a run need not read the weights twice
USUAL_RMS = 0.02  # assumed where the weights cannot be measured
_IN_A_LAYER = re.compile(r"(?:^|\.)(?:layers|h|blk)\.(\d+)\.(?!.*adapter).*weight$")
_NUM_LAYERS = 5


def weight_rms(names: Iterable[str], read: Callable[[str], torch.Tensor]) -> float | None:
    """Return the root mean square of a layer's weight matrices: the median of five evenly spaced layers, `coarse`.

    All matrices of a layer count together, so the result does not depend on how they are fused. Embeddings, norms,
    biases and LoRA adapters do not count. The result is None if these layers have no finite, nonzero weights.

    Args:
        names: the model's tensors, as megatron-core, transformers or GGUF names them.
        read: returns the tensor of a name, in any floating-point dtype.
    """
    by_layer = defaultdict(list)
    for name in names:
        if found := _IN_A_LAYER.search(name):
            by_layer[int(found[1])].append(name)
    layers, count = sorted(by_layer), min(_NUM_LAYERS, len(by_layer))
    chosen = (layers[(2 * part + 1) * len(layers) // (2 * count)] for part in range(count))
    values = [value for layer in chosen if 0 < (value := _rms(map(read, by_layer[layer]))) < math.inf]
    return coarse(statistics.median_low(values)) if values else None


def coarse(number: float) -> float:
    """Round a positive number to a mantissa that is a multiple of 0.5, such as 0.189 to 0.2 and 0.016 to 0.015.

    A model and its fine-tuned or quantized copies then usually get the same learning rate.
    """
    mantissa, exponent = f"{number:e}".split("e")
    return float(f"{round(2 * float(mantissa)) / 2}e{exponent}")


def _rms(tensors: Iterable[torch.Tensor]) -> float:
    squares, count = 0.0, 0
    for matrix in (tensor.detach() for tensor in tensors if tensor.dim() > 1):
        for part in matrix.flatten().split(2**18):  # so that the cast stays in the processor's cache
            squares += part.float().square().sum().item()
        count += matrix.numel()
    return math.sqrt(squares / count) if count else 0.0

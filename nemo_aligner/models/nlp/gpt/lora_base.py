"""Tells whether LoRA adapters belong to a base model, by a sample of its weights that their config records.

A checksum would not do, because a bf16 copy of the right model must pass.
"""

from collections.abc import Iterator, Mapping

import torch
from megatron.core import parallel_state
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.protocol import Policy

type Sample = dict[str, list[float]]  # a matrix's name -> the beginning of its first row

_KEY = "base_sample"  # in the config: a line for each matrix, with its name and its values
# Tensor parallelism splits these by rows, so its first rank has the whole first row.
_MATRICES = ("self_attention.linear_qkv.weight", "mlp.linear_fc1.weight")
_NUM_VALUES = 32
# Rounding to bf16 moves no weight by more than 0.008 of its size, while training moves the small weights by far more.
_RELATIVE_TOLERANCE = 0.01
_ABSOLUTE_TOLERANCE = 1e-7  # above the spacing of float16's smallest numbers


def _sampled_matrices(num_layers: int) -> Iterator[tuple[int, str]]:
    for layer in sorted({0, num_layers // 2, num_layers - 1}):
        for matrix in _MATRICES:
            yield layer, matrix


def sample_of_archive(stored: StoredTensors, num_layers: int) -> Sample:
    names = (f"decoder.layers.{layer}.{matrix}" for layer, matrix in _sampled_matrices(num_layers))
    return {name: stored.read(name)[0, :_NUM_VALUES].tolist() for name in names if name in stored.names}


def sample_of_policy(policy: Policy) -> Sample:
    """Return the sample of the policy's base weights, in any parallel layout. Collective over the replica."""
    chunks = policy.get_model_module_list()
    layers = {layer.layer_number - 1: layer for chunk in chunks for layer in chunk.decoder.layers}
    own: Sample = {}
    for number, matrix in _sampled_matrices(policy.cfg.num_layers):
        weights = dict(layers[number].named_parameters()) if number in layers else {}
        if matrix in weights and parallel_state.get_tensor_model_parallel_rank() == 0:
            own[f"decoder.layers.{number}.{matrix}"] = weights[matrix][0, :_NUM_VALUES].tolist()
    if not parallel_state.is_initialized():
        return own
    replica = parallel_state.get_model_parallel_group()
    samples = [own] * replica.size()
    torch.distributed.all_gather_object(samples, own, group=replica)
    return {name: values for sample in samples for name, values in sample.items()}


def record_base(policy: Policy) -> None:
    """Put the sample of the policy's base weights into its config. Collective over the replica."""
    sample = sorted(sample_of_policy(policy).items())
    lines = [" ".join([name, *(f"{value:.4g}" for value in values)]) for name, values in sample]
    OmegaConf.update(policy.cfg, _KEY, lines, merge=False, force_add=True)


def check_same_base(adapters: DictConfig, model: DictConfig, sample: Mapping[str, list[float]], where: str) -> None:
    """Raise ConfigError if the adapters' config records other base weights than `sample`, which is that of `model`."""
    recorded: list[float] = []
    found: list[float] = []
    for line in adapters.get(_KEY) or ():
        name, *values = line.split()
        if name in sample:
            recorded += map(float, values)
            found += sample[name]
    expected = torch.tensor(recorded)
    actual = torch.tensor(found)
    if not torch.allclose(actual, expected, rtol=_RELATIVE_TOLERANCE, atol=_ABSOLUTE_TOLERANCE):
        difference = torch.dist(actual, expected) / expected.norm()
        raise ConfigError(
            f"{where}: its adapters were trained on {_name_of(adapters)}, whose weights differ by "
            f"{difference:.2%} from those of this model, {_name_of(model)}; give their own base model"
        )


def check_base_is_saved(policy: Policy) -> None:
    """Raise ConfigError if the policy's adapters belong to trained weights that exist only in memory."""
    if policy.use_peft and not policy.learner.is_base_saved:
        raise ConfigError(
            "the model was trained before it got its LoRA adapters, and those weights are in no file, so the adapters "
            "alone could not be used again; save the model before add_adapter, or now merged, with save_pretrained"
        )


def _name_of(cfg: DictConfig) -> str:
    return OmegaConf.select(cfg, "hf_base_model.name") or "an unnamed model"

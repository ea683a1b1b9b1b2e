"""Switch a NeMo GPT model to inference and back."""

import contextlib
from collections.abc import Iterator, Sequence

import torch
from megatron.core import ModelParallelConfig
from megatron.core.transformer.attention import Attention
from megatron.core.transformer.transformer_block import TransformerBlock
from nemo.collections.nlp.parts.utils_funcs import torch_dtype_from_precision
from omegaconf import DictConfig, open_dict

from nemo_aligner.common.log import log
from nemo_aligner.layers.mixture_layer import mixtures_of
from nemo_aligner.models.nlp.gpt.module_tree import all_modules
from nemo_aligner.models.nlp.gpt.protocol import Policy

# What training may switch on, with its "off" value: in the config, in Megatron's configs, in the modules.
OFF_IN_INFERENCE = {
    "activations_checkpoint_granularity": None,
    "activations_checkpoint_method": None,
    "activations_checkpoint_num_layers": None,
    "activations_checkpoint_layers_per_pipeline": None,
    "sequence_parallel": False,
}
_OFF_IN_MEGATRON_CONFIGS = {
    "recompute_granularity": None, "recompute_method": None, "recompute_num_layers": None, "sequence_parallel": False,
}  # fmt: skip
_OFF_IN_MODULES = {"checkpoint_core_attention": False, "sequence_parallel": False, "reduce_scatter_embeddings": False}
# Keys of the model config that MegatronGPTModel reads without a default, and that an archive may lack.
_READ_WITHOUT_DEFAULT = {
    "optim": {"name": "adamw"},
    **OFF_IN_INFERENCE,
}


def fill_missing_keys(cfg: DictConfig) -> None:
    """Add to `cfg`, in place, the keys that NeMo expects when it builds the model and when it switches modes."""
    with open_dict(cfg):
        for key, value in _READ_WITHOUT_DEFAULT.items():
            cfg.setdefault(key, value)


def switch_off_O2_in_float32(cfg: DictConfig) -> None:
    """Float32 weights are their own master weights; NeMo's O2 would fail as there are no half-precision weights."""
    if cfg.get("megatron_amp_O2", False) and torch_dtype_from_precision(cfg.precision) == torch.float32:
        log.info(f"model.megatron_amp_O2=True has nothing to do with precision {cfg.precision}; it is switched off")
        with open_dict(cfg):
            cfg.megatron_amp_O2 = False


class Modes:
    """A snapshot of which modules are in training mode, as a script may set that for each of them."""

    def __init__(self, modules: Sequence[torch.nn.Module]):
        self._modes = [(module, module.training) for module in modules]

    def switch_to_eval(self) -> None:
        for module, _ in self._modes:
            vars(module)["training"] = False  # ten times as fast as a module's own `__setattr__`

    def restore(self) -> None:
        for module, is_training in self._modes:
            vars(module)["training"] = is_training


@contextlib.contextmanager
def evaluating(modules: Sequence[torch.nn.Module]) -> Iterator[None]:
    """Put the modules into eval mode within the context, and afterwards each into the mode that it had."""
    modes = Modes(modules)
    modes.switch_to_eval()
    try:
        yield
    finally:
        modes.restore()


@contextlib.contextmanager
def without_dropout(modules: Sequence[torch.nn.Module]) -> Iterator[None]:
    """Be in eval mode within the context, but keep activation checkpointing, which Megatron ties to training mode."""
    with evaluating(modules):
        for module in modules:
            if isinstance(module, TransformerBlock | Attention):
                module.training = True
        yield


class InferenceMode:
    """Switches a model's activation checkpointing and sequence parallelism off for inference, and restores them after.

    NeMo's own methods for this miss that megatron-core's embeddings scatter their output, and save "off" as the state
    to restore when called twice in a row.

    Attributes:
        modules: those of the model when inference began.
    """

    def __init__(self, policy: Policy):
        self._policy = policy
        self._before: list[tuple[object, str, object]] | None = None  # owner, attribute, value; None in training
        self.modules: list[torch.nn.Module] = []

    @property
    def is_entered(self) -> bool:
        return self._before is not None

    def enter(self) -> None:
        """Prepare for inference. A second call before `leave` changes nothing."""
        if self._before is not None:
            return
        self._before = []
        self.modules = all_modules(self._policy)
        for owner, off in self._switches():
            for name, value in off.items():
                if hasattr(owner, name):
                    self._before.append((owner, name, getattr(owner, name)))
                    setattr(owner, name, value)

    def gather_experts(self) -> None:
        """All-gather expert-parallel MoE weights, and keep the copies until `leave`. Collective."""
        for mixture in mixtures_of(self._policy.get_model_module_list()):
            mixture.gather()

    def leave(self) -> None:
        """Restore what `enter` switched off, and free the copies of experts."""
        for owner, name, value in self._before or ():
            setattr(owner, name, value)
        self._before = None
        for mixture in mixtures_of(self._policy.get_model_module_list()):
            mixture.drop_gathered()

    def _switches(self) -> Iterator[tuple[object, dict]]:
        modules = [module for chunk in self._policy.get_model_module_list() for module in chunk.modules()]
        configs = [self._policy.model_parallel_config, *(getattr(module, "config", None) for module in modules)]
        distinct = {id(config): config for config in configs if isinstance(config, ModelParallelConfig)}
        yield self._policy.cfg, OFF_IN_INFERENCE
        yield from ((config, _OFF_IN_MEGATRON_CONFIGS) for config in distinct.values())
        yield from ((module, _OFF_IN_MODULES) for module in modules)

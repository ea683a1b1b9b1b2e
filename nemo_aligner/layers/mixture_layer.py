"""The module that owns the parameters of a mixture of experts."""

from dataclasses import replace

import torch
from megatron.core import parallel_state
from megatron.core.models.gpt import GPTModel
from megatron.core.transformer.moe.moe_layer import MoELayer
from megatron.core.transformer.transformer_config import TransformerConfig

from nemo_aligner.layers.activation import activation_of
from nemo_aligner.layers.adapters import Lora, adapter_name
from nemo_aligner.layers.experts import Experts, Linears, mixture


class MixtureOfExperts(MoELayer):
    """megatron-core's layer, with its parameters, that needs no GPU and no sequence parallelism."""

    _gathered: Experts | None = None

    def forward(self, hidden_SBH: torch.Tensor) -> tuple[torch.Tensor, None]:
        """Of tokens [S, B, H], or [S/TP, B, H] with sequence parallelism."""
        self._wait_for_parameters()
        mixed_MH = mixture(hidden_SBH.flatten(0, 1), self.weights(), self.config.sequence_parallel)
        return mixed_MH.view_as(hidden_SBH), None

    def weights(self) -> Experts:
        config = self.config
        return self._gathered or Experts(
            self.router.weight, self._linears("linear_fc1"), self._linears("linear_fc2"), activation_of(config),
            config.moe_router_topk, config.moe_router_pre_softmax,
        )  # fmt: skip

    def _linears(self, name: str) -> Linears:
        mlps = self.experts.local_experts
        key = adapter_name(mlps[0], name)
        adapters = () if key is None else tuple(Lora.of(mlp.adapter_layer[key]) for mlp in mlps)
        return Linears(tuple(getattr(mlp, name).weight for mlp in mlps), adapters)

    @torch.no_grad()
    def gather(self) -> None:
        """With expert parallelism, hold copies of all experts until `train`. Collective over their ranks.

        Each replica then generates at its own pace, without waiting for the others in every layer.
        """
        own = self.weights()
        if own.are_split:
            self._gathered = replace(own, fc1=_gathered(own.fc1), fc2=_gathered(own.fc2))

    def train(self, mode: bool = True) -> "MixtureOfExperts":
        self._gathered = None if mode else self._gathered
        return super().train(mode)

    def _wait_for_parameters(self) -> None:
        """Optimizers may still be gathering them.

        Who needs them waits in hooks of their modules (megatron-core), or on accessing a parameter (Apex).
        """
        for module in self.modules():
            for hook in module._forward_pre_hooks.values() if module is not self else ():
                hook(module, ())
            for parameter in module.parameters(recurse=False):
                parameter.data_ptr()


def _gathered(own: Linears) -> Linears:
    group = parallel_state.get_expert_model_parallel_group()
    all_EOI = own.weights[0].new_empty(group.size() * len(own.weights), *own.weights[0].shape)
    torch.distributed.all_gather_into_tensor(all_EOI, torch.stack(own.weights), group)
    return Linears(all_EOI.unbind())


def is_of_parallel_expert(parameter: torch.Tensor) -> bool:
    return not getattr(parameter, "allreduce", True)  # megatron-core's mark


def mixtures_of(chunks: list[torch.nn.Module]) -> list[MixtureOfExperts]:
    """Those of a stage's `GPTModel`s."""
    layers = (layer for chunk in chunks if isinstance(chunk, GPTModel) for layer in chunk.decoder.layers)
    return [layer.mlp for layer in layers if isinstance(layer.mlp, MixtureOfExperts)]


def check_gathered(chunks: list[torch.nn.Module]) -> None:
    """Refuse to generate with experts of other replicas, which would wait for ever once one of them has ended."""
    if any(mixture.weights().are_split for mixture in mixtures_of(chunks)):
        raise RuntimeError("rollouts with expert parallelism need prepare_for_inference() on all ranks first")


# Settings that would change the result or the gradient here, and the values without effect.
_UNSUPPORTED = {
    "moe_aux_loss_coeff": 0, "moe_z_loss_coeff": None, "moe_input_jitter_eps": None,
    "moe_expert_capacity_factor": None, "moe_grouped_gemm": False, "moe_extended_tp": False,
}  # fmt: skip


def check_experts(config: TransformerConfig) -> None:
    """
    Raises:
        ValueError: naming the setting that these modules do not support.
    """
    for key, value in _UNSUPPORTED.items():
        if getattr(config, key) not in (value, None):
            raise ValueError(f"model.{key}={getattr(config, key)}: a mixture of experts supports only {value}")
    if config.moe_router_load_balancing_type == "sinkhorn":
        raise ValueError("model.moe_router_load_balancing_type=sinkhorn is not supported; use none")
    if config.add_bias_linear and getattr(config, "mlp_bias", None) is not False:
        raise ValueError("model.bias: experts with biases are not supported; set model.mlp_bias=False")

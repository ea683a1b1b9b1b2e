"""The module that owns the parameters of a mixture-of-experts (MoE) layer."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.models.gpt import GPTModel
from megatron.core.transformer.mlp import MLP
from megatron.core.transformer.moe.moe_layer import MoELayer
from megatron.core.transformer.moe.router import TopKRouter
from megatron.core.transformer.transformer_config import TransformerConfig

from nemo_aligner.layers.activation import activation_of, clamped_swiglu
from nemo_aligner.layers.adapters import Lora, adapter_name
from nemo_aligner.layers.config import ADDED_SETTINGS, with_settings
from nemo_aligner.layers.experts import Experts, Linears, SharedExpert, mixture
from nemo_aligner.layers.norm import Norm
from nemo_aligner.layers.normed_experts import NormedExperts
from nemo_aligner.layers.routing import SigmoidRouting
from nemo_aligner.layers.sharded_module import wait_for_parameters

_NORMS = "routed_norm", "routed_post_norm", "shared_norm", "shared_post_norm"  # of `NormedExperts`


class SigmoidRouter(TopKRouter):
    """An MoE router with a bias for the choice of experts, as sigmoid routing needs it.

    The bias is not trained, and stays in float32, because rounding it changes which experts are chosen.
    """

    def __init__(self, config: TransformerConfig):
        super().__init__(config)
        self.register_buffer("e_score_correction_bias", torch.zeros(config.num_moe_experts, dtype=torch.float32))

    def _apply(self, function: Callable, recurse: bool = True) -> "SigmoidRouter":
        exact = self._buffers["e_score_correction_bias"]
        super()._apply(function, recurse)
        self._buffers["e_score_correction_bias"] = exact.to(self.weight.device)
        return self


class MixtureOfExperts(MoELayer):
    """An MoE layer with the parameters of megatron-core's, which needs neither a GPU nor sequence parallelism.

    Its submodules only hold parameters. `GPTConfig` describes the submodules that megatron-core does not have.
    """

    _gathered: Experts | None = None

    def __init__(self, config: TransformerConfig, submodules: Any, *args: Any, **kwargs: Any):
        latent_size, shared_size = _setting(config, "expert_latent_size"), _setting(config, "shared_expert_size")
        sized = with_settings(config, hidden_size=latent_size, ffn_hidden_size=_setting(config, "expert_ffn_size"))
        super().__init__(sized, submodules, *args, **kwargs)
        self.config = config
        if _setting(config, "sigmoid_routing") or latent_size:
            self.router = (SigmoidRouter if config.sigmoid_routing else TopKRouter)(config)
        if _setting(config, "router_bias"):
            self.router.bias = torch.nn.Parameter(torch.zeros(config.num_moe_experts, dtype=config.params_dtype))
            self.router.bias.sequence_parallel = config.sequence_parallel  # like its weight

        def projection(num_inputs: int, num_outputs: int) -> torch.nn.Linear:
            return torch.nn.Linear(num_inputs, num_outputs, bias=False, dtype=config.params_dtype)

        self.to_latent = self.from_latent = self.shared_expert = self.shared_expert_gate = None
        if latent_size:
            self.to_latent = projection(config.hidden_size, latent_size)
            self.from_latent = projection(latent_size, config.hidden_size)
        if shared_size:
            self.shared_expert = MLP(with_settings(config, ffn_hidden_size=shared_size), submodules)
            self.shared_expert.linear_fc1.bias = self.shared_expert.linear_fc2.bias = None
            self.shared_expert_gate = projection(config.hidden_size, 1) if config.shared_expert_gate else None
        if _setting(config, "expert_norms"):
            self._add_norms()
        for name, parameter in self.experts.named_parameters():
            if name.endswith("linear_fc2.bias"):
                parameter.sequence_parallel = False  # `mixture` sums its gradient over the ranks

    def _add_norms(self) -> None:
        config = self.config
        for name in _NORMS:
            self.add_module(name, Norm(config, config.hidden_size, config.layernorm_epsilon))
        for name, size in (("scale", config.hidden_size), ("per_expert_scale", config.num_moe_experts)):
            scale = torch.nn.Parameter(torch.ones(size, dtype=config.params_dtype))
            scale.sequence_parallel = config.sequence_parallel  # like the router's weight
            self.router.register_parameter(name, scale)

    def forward(self, hidden_SBH: torch.Tensor) -> tuple[torch.Tensor, None]:
        """Return the MoE output for hidden states [S, B, H], and None in place of an output bias.

        With sequence parallelism, the hidden states and the output are [S/TP, B, H].
        """
        wait_for_parameters(*(module for module in self.modules() if module is not self))
        mixer, hidden_MH, is_split = self.mixer(), hidden_SBH.flatten(0, 1), self.config.sequence_parallel
        if isinstance(mixer, NormedExperts):
            return mixer.output(hidden_MH, sequence_parallel=is_split).view_as(hidden_SBH), None
        return mixture(hidden_MH, mixer, is_split).view_as(hidden_SBH), None

    def mixer(self) -> Experts | NormedExperts:
        if not _setting(self.config, "expert_norms"):
            return self.weights()
        norms = {name: getattr(self, name).weights() for name in _NORMS}
        return NormedExperts(self.weights(), self.router.scale, **norms)

    def weights(self) -> Experts:
        if self._gathered is not None:
            return self._gathered
        config, router, shared = self.config, self.router, None
        routing, clamps = _setting(config, "sigmoid_routing"), _setting(config, "clamped_swiglu")
        if self.shared_expert is not None:
            shared = SharedExpert(*_linears([self.shared_expert]), getattr(self.shared_expert_gate, "weight", None))
        return Experts(
            router.weight,
            *_linears(self.experts.local_experts),
            activation=activation_of(config) if clamps is None else clamped_swiglu(*clamps),
            top_k=config.moe_router_topk,
            has_shares_of_all=config.moe_router_pre_softmax,
            router_bias=router.bias if _setting(config, "router_bias") else None,
            sigmoid_routing=routing and SigmoidRouting(router.e_score_correction_bias, **routing),
            latent=(self.to_latent.weight, self.from_latent.weight) if self.to_latent and self.from_latent else None,
            shared=shared,
            scales=getattr(router, "per_expert_scale", None),
        )

    @torch.no_grad()
    def gather(self) -> None:
        """All-gather copies of all experts' weights, and keep the copies until `drop_gathered`.

        Without expert parallelism, nothing happens. All expert-parallel ranks must call this. Each replica then
        generates at its own pace, without waiting for the others in every layer.
        """
        own = self.weights()
        if own.are_split:
            self._gathered = replace(own, fc1=_gathered(own.fc1), fc2=_gathered(own.fc2))

    def drop_gathered(self) -> None:
        self._gathered = None


def _setting(config: TransformerConfig, name: str) -> Any:
    return getattr(config, name, ADDED_SETTINGS[name])


def _linears(mlps: Sequence[MLP]) -> tuple[Linears, Linears]:
    def of(name: str) -> Linears:
        layers, key = [getattr(mlp, name) for mlp in mlps], adapter_name(mlps[0], name)
        adapters = () if key is None else tuple(Lora.of(mlp.adapter_layer[key]) for mlp in mlps)
        biases = () if layers[0].bias is None else tuple(layer.bias for layer in layers)
        return Linears(tuple(layer.weight for layer in layers), adapters, biases)

    return of("linear_fc1"), of("linear_fc2")


def _gathered(own: Linears) -> Linears:
    group = parallel_state.get_expert_model_parallel_group()

    def of_all(tensors: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        whole = tensors[0].new_empty(group.size() * len(tensors), *tensors[0].shape)
        torch.distributed.all_gather_into_tensor(whole, torch.stack(tensors), group)
        return whole.unbind()

    return Linears(of_all(own.weights), (), of_all(own.biases) if own.biases else ())


def is_of_parallel_expert(parameter: torch.Tensor) -> bool:
    return not getattr(parameter, "allreduce", True)  # megatron-core's mark


def mixtures_of(chunks: list[torch.nn.Module]) -> list[MixtureOfExperts]:
    """Return the MoE layers in the `GPTModel`s among a pipeline stage's model chunks."""
    layers = (layer for chunk in chunks if isinstance(chunk, GPTModel) for layer in chunk.decoder.layers)
    return [layer.mlp for layer in layers if isinstance(layer.mlp, MixtureOfExperts)]


# Settings that would change the result or the gradient here, and the values without effect.
_UNSUPPORTED = {
    "moe_aux_loss_coeff": 0, "moe_z_loss_coeff": None, "moe_input_jitter_eps": None,
    "moe_expert_capacity_factor": None, "moe_grouped_gemm": False, "moe_extended_tp": False,
}  # fmt: skip


def check_experts(config: TransformerConfig) -> None:
    """Check that the MoE modules support the config's settings.

    Raises:
        ValueError: naming the setting that these modules do not support.
    """
    for key, value in _UNSUPPORTED.items():
        if getattr(config, key) not in (value, None):
            raise ValueError(f"model.{key}={getattr(config, key)}: a mixture of experts supports only {value}")
    if config.moe_router_load_balancing_type == "sinkhorn":
        raise ValueError("model.moe_router_load_balancing_type=sinkhorn is not supported; use none")

"""Mixtures of experts, for training and generation.

Every tensor-parallel rank has a share of each expert, as of a dense MLP. With expert parallelism each replica trains
some of the experts, and tokens travel to theirs.

Legend: M tokens, H hidden size, E experts, K experts of a token, C = M * K choices, F width of an expert's MLP on this
rank; I inputs and O outputs of a matrix, R rank of its adapter.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel import (
    all_to_all,
    copy_to_tensor_model_parallel_region,
    gather_from_sequence_parallel_region,
    gather_from_tensor_model_parallel_region,
    reduce_from_tensor_model_parallel_region,
    reduce_scatter_to_sequence_parallel_region,
)
from torch.nn import functional as F

from nemo_aligner.layers.activation import Activation, activate
from nemo_aligner.layers.adapters import Lora
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.ops import Branch
from nemo_aligner.layers.sublayer import Context, Mixer


@dataclass(frozen=True)
class Linears:
    """The same linear layer of all experts: the weight [O, I] of each, and its LoRA adapter, if they have any."""

    weights: tuple[torch.Tensor, ...]
    adapters: tuple[Lora, ...] = ()


@dataclass(frozen=True)
class Experts(Mixer):
    """The router [E, H], and the experts that are on this rank.

    The weights of a token's `top_k` experts add up to one, or, if it `has_shares_of_all`, to their probability.
    """

    router: torch.Tensor
    fc1: Linears
    fc2: Linears
    activation: Activation
    top_k: int
    has_shares_of_all: bool

    @property
    def are_split(self) -> bool:
        """Whether other replicas have some of them."""
        return len(self.fc1.weights) < len(self.router)

    def compute(self, x_MH: torch.Tensor, context: Context) -> torch.Tensor:
        if context.trains:
            return mixture(x_MH, self)
        mixed_MH = mixture_in_parts(x_MH, self)
        if parallel_state.get_tensor_model_parallel_world_size() == 1:
            return mixed_MH
        return reduce_from_tensor_model_parallel_region(Branch(mixed_MH).with_bias(mixed_MH.dtype))


def mixture(hidden_MH: torch.Tensor, experts: Experts, sequence_parallel: bool = False) -> torch.Tensor:
    """The weighted outputs of each token's experts, [M, H], with autograd. Collective over the ranks that have some."""
    weights_MK, chosen_MK = _route(hidden_MH, experts)
    if sequence_parallel:
        hidden_MH, weights_MK, chosen_MK = map(gather_from_sequence_parallel_region, (hidden_MH, weights_MK, chosen_MK))
        return reduce_scatter_to_sequence_parallel_region(_mix(hidden_MH, weights_MK, chosen_MK, experts))
    hidden_MH, weights_MK = map(copy_to_tensor_model_parallel_region, (hidden_MH, weights_MK))
    return reduce_from_tensor_model_parallel_region(_mix(hidden_MH, weights_MK, chosen_MK, experts))


@with_kernel
def mixture_in_parts(hidden_MH: torch.Tensor, experts: Experts) -> torch.Tensor:
    """This tensor-parallel rank's part of `mixture`, without autograd: [M, H], or from the kernels [K, M, H]."""
    weights_MK, chosen_MK = _route(hidden_MH, experts)
    return _mix(hidden_MH, weights_MK, chosen_MK, experts)


def _route(hidden_MH: torch.Tensor, experts: Experts) -> tuple[torch.Tensor, torch.Tensor]:
    """The weights and the numbers of each token's experts, both [M, K]."""
    scores_ME = F.linear(hidden_MH, experts.router).float()
    if experts.has_shares_of_all:
        weights_MK, chosen_MK = scores_ME.softmax(dim=-1).topk(experts.top_k)
    else:
        scores_MK, chosen_MK = scores_ME.topk(experts.top_k)
        weights_MK = scores_MK.softmax(dim=-1)
    return weights_MK.to(hidden_MH.dtype), chosen_MK


def _mix(hidden_MH: torch.Tensor, weights_MK: torch.Tensor, chosen_MK: torch.Tensor, experts: Experts) -> torch.Tensor:
    order_C, counts_E = by_experts(chosen_MK.flatten(), len(experts.router))
    outputs = _outputs_of_all_ranks if experts.are_split else _outputs
    output_CH = outputs(hidden_MH[order_C // experts.top_k], counts_E, experts)
    # not added up in place: a GPU does that in any order, and rounds each time
    return (_put_back(output_CH, order_C).unflatten(0, chosen_MK.shape) * weights_MK[:, :, None]).sum(dim=1)


@with_kernel
def by_experts(chosen_C: torch.Tensor, num_experts: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The places of the choices in the order of their experts, int64 [C], and how many each has, int64 [E]."""
    return chosen_C.argsort(stable=True), chosen_C.bincount(minlength=num_experts)


def _put_back(x_CH: torch.Tensor, order_C: torch.Tensor) -> torch.Tensor:
    return torch.empty_like(x_CH).index_copy_(0, order_C, x_CH)


def _outputs_of_all_ranks(x_CH: torch.Tensor, counts_E: torch.Tensor, experts: Experts) -> torch.Tensor:
    """Expert parallelism: `_outputs` of rows that go to the ranks of their experts, and come back."""
    group, num_here = parallel_state.get_expert_model_parallel_group(), len(experts.fc1.weights)
    arriving_E = all_to_all(group, counts_E)  # from each rank, for each expert here
    num_sent, num_received = (counts.view(-1, num_here).sum(1).tolist() for counts in (counts_E, arriving_E))
    x_CH = all_to_all(group, x_CH, num_received, num_sent)
    order_C, counts_E = by_experts(torch.repeat_interleave(arriving_E) % num_here, num_here)
    return all_to_all(group, _put_back(_outputs(x_CH[order_C], counts_E, experts), order_C), num_sent, num_received)


def _outputs(x_CH: torch.Tensor, counts_E: torch.Tensor, experts: Experts) -> torch.Tensor:
    """Of rows in the order of their experts."""
    activated_CF = activate(_linear(x_CH, counts_E, experts.fc1, is_row_parallel=False), experts.activation)
    return _linear(activated_CF, counts_E, experts.fc2, is_row_parallel=True)


def _linear(x_CI: torch.Tensor, counts_E: torch.Tensor, linears: Linears, is_row_parallel: bool) -> torch.Tensor:
    y_CO = grouped_product(x_CI, counts_E, linears.weights)
    return y_CO + _of_adapters(x_CI, counts_E, linears.adapters, is_row_parallel) if linears.adapters else y_CO


def _of_adapters(
    x_CI: torch.Tensor, counts_E: torch.Tensor, adapters: Sequence[Lora], is_row_parallel: bool
) -> torch.Tensor:
    """This rank's part of what NeMo's `ParallelLinearAdapter`s compute, which would take a call for each expert."""
    first = adapters[0]
    low_CR = grouped_product(F.dropout(x_CI, first.input_dropout), counts_E, [each.a for each in adapters])
    whole = reduce_from_tensor_model_parallel_region if is_row_parallel else gather_from_tensor_model_parallel_region
    low_CR = copy_to_tensor_model_parallel_region(whole(low_CR))
    y_CO = grouped_product(low_CR, counts_E, [each.b for each in adapters])
    if is_row_parallel:  # each rank has some of the outputs, and what the ranks have is added up
        before = parallel_state.get_tensor_model_parallel_rank()
        after = parallel_state.get_tensor_model_parallel_world_size() - before - 1
        y_CO = F.pad(y_CO, (before * y_CO.size(1), after * y_CO.size(1)))
    return F.dropout(y_CO, first.output_dropout) * first.scale


@with_kernel
def grouped_product(x_CI: torch.Tensor, counts_E: torch.Tensor, matrices: Sequence[torch.Tensor]) -> torch.Tensor:
    """The first `counts_E[0]` rows times the first matrix [O, I], and so on: [C, O], with autograd."""
    # those without a row count too, as optimizers wait for a gradient of every parameter
    return torch.cat(list(map(F.linear, x_CI.split(counts_E.tolist()), matrices)))

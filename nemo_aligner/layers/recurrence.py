"""What a Gated DeltaNet, Mamba-2 or short convolution layer computes between its input and output projections.

The first two apply a short causal convolution to queries, keys and values, then linear attention
(`linear_attention.py`), then a gated norm. The input projection is laid out group by group, like a QKV projection, so
that tensor parallelism splits it by rows. A group has its query [K], key [K], values [R * V], gates [R * V], and one or
two rates [R] for its heads.

Legend: T tokens, Q sequences, B sequences of a step, G groups of R value heads, N = G * R, K channels of a key, V of a
value, P columns of the projection, C columns that are convolved, W width of the convolution.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from megatron.core.tensor_parallel import copy_to_tensor_model_parallel_region
from torch.nn import functional as F

from nemo_aligner.layers.linear_attention import delta_rule, delta_rule_step_, state_space, state_space_step_
from nemo_aligner.layers.segments import Segments


class State(NamedTuple):
    """The state that a recurrent layer keeps for sequences. Both tensors have the same leading dimensions.

    Attributes:
        window: [..., W - 1, C], the convolution's last inputs, in the model's dtype.
        matrix: [..., N, K, V], float32.
    """

    window: torch.Tensor
    matrix: torch.Tensor


@dataclass(frozen=True)
class StateSpec:
    """The sizes of the `State` that a recurrent mixer keeps for each sequence, on this tensor-parallel rank."""

    num_groups: int
    num_heads: int
    key_dim: int
    value_dim: int
    conv_size: int

    @property
    def num_convolved(self) -> int:
        return 2 * self.num_groups * self.key_dim + self.num_heads * self.value_dim

    def zeros(self, sizes: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> State:
        """Return the all-zero state before the first token, with the leading dimensions `sizes`."""
        return State(
            torch.zeros(*sizes, self.conv_size - 1, self.num_convolved, dtype=dtype, device=device),
            torch.zeros(*sizes, self.num_heads, self.key_dim, self.value_dim, dtype=torch.float32, device=device),
        )

    def num_bytes(self, dtype: torch.dtype) -> int:
        """Return the size in bytes of one sequence's state in one layer."""
        return sum(x.nbytes for x in self.zeros((), dtype, torch.device("meta")))


def num_projected(sizes: Mapping[str, Any]) -> int:
    """Return the output width of a recurrent layer's input projection, over all tensor-parallel ranks.

    `sizes` is `GPTConfig.recurrence`.
    """
    num_values = sizes["num_heads"] * sizes["value_dim"]
    if sizes["kind"] == "short_conv":
        return 3 * num_values
    num_rates = sizes["num_heads"] * (1 if sizes["kind"] == "mamba2" else 2)
    return 2 * sizes["num_groups"] * sizes["key_dim"] + 2 * num_values + num_rates


@dataclass(frozen=True)
class Recurrence:
    """A layer with a causal convolution of each channel: `conv_weight` is [C, 1, W], and `conv_bias` [C] or None."""

    spec: StateSpec
    conv_weight: torch.Tensor
    conv_bias: torch.Tensor | None

    def scan(self, projected_TP: torch.Tensor, segments: Segments, state: State | None) -> tuple[torch.Tensor, State]:
        """Run the recurrence over sequences laid end to end, and return the outputs [T, N * V] and the final states.

        The result is differentiable.

        Args:
            state: the states [Q, ...] before these tokens, which are not modified; None at the sequences' start.
        """
        raise NotImplementedError

    def step_(self, projected_BP: torch.Tensor, state: State, is_active_B: torch.Tensor) -> torch.Tensor:
        """Process one token of each sequence, and return the outputs [B, N * V], without host synchronization.

        `state` is updated in place for active sequences. The state of the others stays exactly as it is, and their
        outputs are meaningless.
        """
        raise NotImplementedError

    def _convolve(self, signal_TC: torch.Tensor, segments: Segments, state: State | None) -> tuple[torch.Tensor, State]:
        """Return the causal convolution of sequences, float32 [T, C], and a new state.

        The new state's `window` holds each sequence's last inputs, from which the convolution can continue.
        """
        state = state or self.spec.zeros((len(segments),), signal_TC.dtype, signal_TC.device)
        windows = segments.windows(self.spec.conv_size)
        inputs = torch.cat([state.window.flatten(0, 1), signal_TC]).index_select(0, windows.sources)
        num_windows = len(inputs) - self.spec.conv_size + 1
        first, *later = self.conv_weight[:, 0].float().unbind(1)
        convolved = inputs[:num_windows] * first
        for offset, weight_C in enumerate(later, start=1):
            convolved = torch.addcmul(convolved, inputs[offset : offset + num_windows], weight_C)
        window = inputs.index_select(0, windows.last).view_as(state.window)
        return self._with_bias(convolved.index_select(0, windows.first_T)), State(window, state.matrix)

    def _convolve_step_(self, signal_BC: torch.Tensor, state: State, is_active_B: torch.Tensor) -> torch.Tensor:
        inputs_BWC = torch.cat([state.window, signal_BC[:, None]], dim=1)
        torch.where(is_active_B[:, None, None], inputs_BWC[:, 1:], state.window, out=state.window)
        return self._with_bias((inputs_BWC * self.conv_weight[:, 0].t().float()).sum(1))

    def _with_bias(self, convolved_TC: torch.Tensor) -> torch.Tensor:
        return convolved_TC if self.conv_bias is None else convolved_TC + self.conv_bias


@dataclass(frozen=True)
class ShortConvolution(Recurrence):
    """LFM2's gated convolution (arXiv:2511.23404): `output_gate * convolution(input_gate * x)`.

    A group of the projection has these three, [V] each: the input gate, the output gate, x. There are no keys, so the
    state's matrix is empty.
    """

    def scan(self, projected_TP: torch.Tensor, segments: Segments, state: State | None) -> tuple[torch.Tensor, State]:
        signal_TC, gate_TC = self._split(projected_TP)
        convolved_TC, state = self._convolve(signal_TC, segments, state)
        return (convolved_TC * gate_TC).to(signal_TC.dtype), state

    def step_(self, projected_BP: torch.Tensor, state: State, is_active_B: torch.Tensor) -> torch.Tensor:
        signal_BC, gate_BC = self._split(projected_BP)
        return (self._convolve_step_(signal_BC, state, is_active_B) * gate_BC).to(signal_BC.dtype)

    def _split(self, projected_TP: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the convolution's input, with the input gate applied, and the output gate, [T, C] each."""
        input_gate, output_gate, x = projected_TP.unflatten(1, (self.spec.num_groups, 3, -1)).unbind(2)
        return (input_gate * x).flatten(1), output_gate.flatten(1)


@dataclass(frozen=True)
class LinearRecurrence(Recurrence):
    """A recurrence of a causal convolution, linear attention with a decaying state, and a gated norm.

    The decay of a head is `-exp(log_rate) * softplus(rate + rate_bias)` in log space.

    Attributes:
        log_rate, rate_bias: [N]; `A_log` and `dt_bias` in the papers' code.
    """

    log_rate: torch.Tensor
    rate_bias: torch.Tensor
    norm_weight: torch.Tensor
    eps: float

    def scan(self, projected_TP: torch.Tensor, segments: Segments, state: State | None) -> tuple[torch.Tensor, State]:
        signal_TC, gate_TNV, rates = self._split(projected_TP)
        convolved_TC, state = self._convolve(signal_TC, segments, state)
        heads = self._heads(convolved_TC, signal_TC.dtype)
        with torch.autocast(signal_TC.device.type, enabled=False):  # the state must stay in float32
            output_TNV, matrix = self._attend(*heads, rates, state.matrix, segments)
        return self._gated(output_TNV, heads[2], gate_TNV).to(signal_TC.dtype), State(state.window, matrix)

    def step_(self, projected_BP: torch.Tensor, state: State, is_active_B: torch.Tensor) -> torch.Tensor:
        signal_BC, gate_BNV, rates = self._split(projected_BP)
        heads = self._heads(self._convolve_step_(signal_BC, state, is_active_B), signal_BC.dtype)
        output_BNV = self._attend_step_(*heads, rates, state.matrix, is_active_B[:, None])
        return self._gated(output_BNV, heads[2], gate_BNV).to(signal_BC.dtype)

    def _split(self, projected_TP: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Split the input projection of T tokens into the convolution's input, the output gates and the rates.

        No activation is applied. There are N value heads of V channels each.

        Returns:
            The queries, keys and values to convolve, [T, channels].
            The output gates, float32 [T, N, V].
            The rates, float32 [1 or 2, T, N]. The last sets how fast a head's state decays. Gated DeltaNet has another
            before it, whose sigmoid (beta) is how strongly a token is written into the state.
        """
        spec = self.spec
        heads_per_group, num_convolved = spec.num_heads // spec.num_groups, spec.num_convolved // spec.num_groups
        ends = num_convolved, num_convolved + heads_per_group * spec.value_dim
        signal, gate, rates = projected_TP.unflatten(1, (spec.num_groups, -1)).tensor_split(ends, dim=2)
        rates = rates.unflatten(2, (-1, heads_per_group)).permute(2, 0, 1, 3)
        gate, rates = (x.to(torch.float32, memory_format=torch.contiguous_format) for x in (gate, rates))
        return signal.flatten(1), gate.reshape(-1, spec.num_heads, spec.value_dim), rates.flatten(2)

    def _heads(self, convolved_TC: torch.Tensor, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Apply SiLU to the convolution's output, and split it into queries and keys [T, G, K] and values [T, N, V]."""
        spec = self.spec
        activated_TC = F.silu(convolved_TC).to(dtype)
        ends = spec.key_dim, 2 * spec.key_dim
        query, key, value = activated_TC.unflatten(1, (spec.num_groups, -1)).tensor_split(ends, dim=2)
        return query, key, value.reshape(-1, spec.num_heads, spec.value_dim)

    def _time_step(self, rate_TN: torch.Tensor) -> torch.Tensor:
        return F.softplus(rate_TN + self.rate_bias)

    def _log_decay(self, time_step_TN: torch.Tensor) -> torch.Tensor:
        return time_step_TN * -self.log_rate.float().exp()

    def _attend(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        segments: Segments,
    ) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
        raise NotImplementedError

    def _attend_step_(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        is_active_B1: torch.Tensor,
    ) -> torch.Tensor:  # fmt: skip
        raise NotImplementedError

    def _gated(self, output_TNV: torch.Tensor, value_TNV: torch.Tensor, gate_TNV: torch.Tensor) -> torch.Tensor:
        """Apply the gated norm to linear attention's output, and return float32 [T, N * V]."""
        raise NotImplementedError


@dataclass(frozen=True)
class GatedDeltaNet(LinearRecurrence):
    """The recurrence of a Gated DeltaNet layer.

    A head's two rates determine beta and the decay. All heads, on all ranks, share `norm_weight` [V].
    """

    def _attend(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        segments: Segments,
    ) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
        log_decay_TN = self._log_decay(self._time_step(rates[1]))
        return delta_rule(query, key, value, log_decay_TN, rates[0].sigmoid(), matrix, segments)

    def _attend_step_(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        is_active_B1: torch.Tensor,
    ) -> torch.Tensor:  # fmt: skip
        rates = torch.where(is_active_B1, rates, -torch.inf)  # beta and the time step become 0
        log_decay_BN = self._log_decay(self._time_step(rates[1]))
        return delta_rule_step_(query, key, value, log_decay_BN, rates[0].sigmoid(), matrix)

    def _gated(self, output_TNV: torch.Tensor, value_TNV: torch.Tensor, gate_TNV: torch.Tensor) -> torch.Tensor:
        weight_V = copy_to_tensor_model_parallel_region(self.norm_weight.float())
        return (F.rms_norm(output_TNV.float(), weight_V.shape, weight_V, self.eps) * F.silu(gate_TNV)).flatten(1)


@dataclass(frozen=True)
class Mamba2(LinearRecurrence):
    """The recurrence of a Mamba-2 layer.

    Queries, keys and values are the paper's C, B and x; `skip` [N] is its D. `norm_weight` is [N * V].
    """

    skip: torch.Tensor

    def _attend(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        segments: Segments,
    ) -> tuple[torch.Tensor, torch.Tensor]:  # fmt: skip
        step_TN = self._time_step(rates[0])
        return state_space(query, key, value * step_TN[:, :, None], self._log_decay(step_TN), matrix, segments)

    def _attend_step_(
        self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, rates: torch.Tensor, matrix: torch.Tensor,
        is_active_B1: torch.Tensor,
    ) -> torch.Tensor:  # fmt: skip
        step_BN = self._time_step(rates[0]) * is_active_B1
        return state_space_step_(query, key, value * step_BN[:, :, None], self._log_decay(step_BN), matrix)

    def _gated(self, output_TNV: torch.Tensor, value_TNV: torch.Tensor, gate_TNV: torch.Tensor) -> torch.Tensor:
        gated_TNV = (output_TNV + value_TNV * self.skip.float()[:, None]) * F.silu(gate_TNV)
        by_group = gated_TNV.reshape(len(gated_TNV), self.spec.num_groups, -1)
        return F.rms_norm(by_group, by_group.shape[2:], None, self.eps).flatten(1) * self.norm_weight

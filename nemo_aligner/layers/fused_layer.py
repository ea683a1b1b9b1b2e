"""A transformer layer over a pack as one autograd function: the forward pass of `forward.py`, and its backward pass.

Computes the same as megatron-core's `TransformerLayer` with our spec, which takes some hundred Python calls per layer,
forward and backward, that keep a GPU waiting; this takes some thirty. It also saves fewer activations: norms and the
MLP's activation are recomputed in the backward pass, and RoPE is applied in place.

Legend: T tokens, H hidden size, N heads, G key/value groups, X heads of a group in the QKV projection (its queries, its
key, its value), D channels per head, P width of that projection, A rotary angles, F width of the MLP; of a linear
layer I inputs and O outputs; Z partial sums.
"""

import torch
from megatron.core.tensor_parallel import reduce_from_tensor_model_parallel_region as over_ranks

from nemo_aligner.compat.torch.cpu_linear import matmul
from nemo_aligner.layers.forward import Kept, through_layer
from nemo_aligner.layers.heads import cos_and_sin, heads_gradient_, prepare_heads
from nemo_aligner.layers.ops import ColumnSums, activation_gradient, add_norm, norm_gradient, put_column_sums_
from nemo_aligner.layers.packed_attention import PackedSequences, attention_of_heads
from nemo_aligner.layers.weight_gradients import weight_gradient
from nemo_aligner.layers.weights import NormWeights, weights_of_layer


def fused_layer(
    module: torch.nn.Module, hidden_TH: torch.Tensor, angles_TA: torch.Tensor | None, sequences: PackedSequences
) -> torch.Tensor:
    """The output [T, H] of a layer that passes `can_fuse`; `angles_TA` are the rotary angles, None without RoPE."""
    layer, fuse = weights_of_layer(module), module.config.gradient_accumulation_fusion
    rope_T2A = None if angles_TA is None else cos_and_sin(angles_TA)
    return _FusedLayer.apply(layer, fuse, rope_T2A, sequences, hidden_TH.contiguous(), *layer.matrices, *layer.vectors)


class _FusedLayer(torch.autograd.Function):
    @staticmethod
    def forward(ctx, layer, fuse, rope_T2A, sequences, hidden_TH, *parameters):
        # With `overlap_param_sync`, Apex waits for a parameter's values when the parameter is accessed.
        for parameter in parameters:
            if parameter is not None:
                parameter.data_ptr()

        def attend(qkv_TGXD: torch.Tensor) -> torch.Tensor:
            heads_TGXD = prepare_heads(qkv_TGXD, layer, rope_T2A)
            context_TND, ctx.of_attention = attention_of_heads(heads_TGXD, sequences, layer.attention)
            return context_TND.flatten(1)

        *stream, kept, ctx.of_experts = through_layer(layer, hidden_TH, None, attend, trains=True)
        ctx.save_for_backward(rope_T2A, *kept)
        ctx.layer, ctx.fuse = layer, fuse
        return add_norm(*stream, None)[0]

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, grad_TH):
        rope_T2A, *saved = ctx.saved_tensors
        layer, kept, of_attention, of_experts = ctx.layer, Kept(*saved), ctx.of_attention, ctx.of_experts
        del ctx.of_attention, ctx.of_experts  # they hold activations, and the autograd graph lives on

        def of_weight(linear, grad_TO, x_TI):
            return weight_gradient(linear.weight, grad_TO, x_TI, ctx.fuse) if linear.weight.requires_grad else None

        grad_TH, (after_attention, after_mlp), scale = grad_TH.contiguous(), layer.joining_norms, layer.residual_scale
        sums = ColumnSums(layer.vectors, grad_TH)
        of_qkv_b, of_proj_b, of_fc1_b, of_fc2_b, *of_norms = sums.parts
        of_input_norm, of_mlp_norm, of_head_norms = of_norms[:2], of_norms[2:4], of_norms[4:8]
        if after_mlp is None and scale is None:  # the kernel of the norm between these biases has their gradients
            of_mlp_norm += [of_fc2_b, of_proj_b]

        branch_TH = _of_branch(grad_TH, kept.of_mlp_MH, after_mlp, scale, *of_norms[10:], of_fc2_b)
        if of_experts is not None:
            branch_TH, *of_mlp = of_experts(branch_TH)
            _, grad_TH = _of_stream(kept.middle_MH, layer.mlp_norm, branch_TH, grad_TH, *of_mlp_norm)
        else:
            activated_TF, grad_TF = activation_gradient(
                kept.inner_MF, matmul(branch_TH, layer.fc2.weight), layer.activation, of_fc1_b
            )
            of_fc2 = of_weight(layer.fc2, branch_TH, activated_TF)
            del activated_TF
            branch_TH = over_ranks(matmul(grad_TF, layer.fc1.weight))
            normed_TH, grad_TH = _of_stream(kept.middle_MH, layer.mlp_norm, branch_TH, grad_TH, *of_mlp_norm)
            of_mlp = [of_weight(layer.fc1, grad_TF, normed_TH), of_fc2]
            del grad_TF, normed_TH

        branch_TH = _of_branch(grad_TH, kept.of_attention_MH, after_attention, scale, *of_norms[8:10], of_proj_b)
        of_proj = of_weight(layer.proj, branch_TH, kept.context_MX)
        (grad_TGXD,) = of_attention(matmul(branch_TH, layer.proj.weight).unflatten(1, (-1, layer.heads[2])))
        grad_TGXD = grad_TGXD.contiguous()
        heads_gradient_(grad_TGXD, kept.qkv_MX.view_as(grad_TGXD), layer, rope_T2A, of_qkv_b, *of_head_norms)
        grad_TP = grad_TGXD.flatten(1)
        branch_TH = over_ranks(matmul(grad_TP, layer.qkv.weight))
        normed_TH, grad_TH = _of_stream(kept.hidden_MH, layer.attention_norm, branch_TH, grad_TH, *of_input_norm)
        of_qkv = of_weight(layer.qkv, grad_TP, normed_TH)
        return None, None, None, None, grad_TH, of_qkv, of_proj, *of_mlp, *sums.finish(ctx.fuse)


def _of_branch(
    grad_TH: torch.Tensor, output_TH: torch.Tensor, norm: NormWeights | None, scale: float | None, *sums: torch.Tensor
) -> torch.Tensor:
    """The gradient of the output of attention or MLP, from that of the residual stream which it has joined."""
    if norm is None and scale is None:
        return grad_TH
    of_scale_ZH, of_shift_ZH, of_bias_ZH = sums
    grad_TH = grad_TH.clone() if scale is None else grad_TH * scale
    if norm is None:
        put_column_sums_(of_bias_ZH, grad_TH)
        return grad_TH
    return norm_gradient(output_TH, norm, grad_TH, None, of_scale_ZH, of_shift_ZH, None, of_bias_ZH)[1]


def _of_stream(
    x_TH: torch.Tensor, norm: NormWeights | None, of_read_TH: torch.Tensor, grad_TH: torch.Tensor, *sums: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """What a branch has read of the residual stream `x_TH`, and the stream's gradient; as `norm_gradient`."""
    return (x_TH, of_read_TH.add_(grad_TH)) if norm is None else norm_gradient(x_TH, norm, of_read_TH, grad_TH, *sums)

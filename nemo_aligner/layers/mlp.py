"""The MLP mixer. Its backward pass recomputes the activation.

Legend: T tokens, H hidden size, F width of the MLP, E = F, or 2 F if it is gated.
"""

from dataclasses import dataclass

import torch

from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.gradients import Gradients
from nemo_aligner.layers.linear import Linear, LinearBackward
from nemo_aligner.layers.ops import activated, activation_gradient
from nemo_aligner.layers.sublayer import Backward, Context, InputGradient, Mixer


@dataclass(frozen=True)
class DenseMLP(Mixer):
    fc1: Linear
    fc2: Linear
    activation: Activation

    @property
    def output_bias(self) -> torch.Tensor | None:
        return self.fc2.bias

    @property
    def vectors(self) -> list[torch.Tensor | None]:
        return [self.fc1.bias]

    def forward(self, x_TH: torch.Tensor, context: Context) -> tuple[torch.Tensor, Backward | None]:
        if not context.trains:
            return self.fc2.forward(self.fc1.forward(x_TH, self.activation)[0])[0], None
        inner_TE, fc1_low = self.fc1.forward(x_TH)
        output, fc2_low = self.fc2.forward(activated(inner_TE, self.activation))

        def backward(grad_TH: torch.Tensor, gradients: Gradients) -> InputGradient:
            of_fc2 = LinearBackward(self.fc2, fc2_low, grad_TH, gradients)
            activated_TF, grad_TE = activation_gradient(
                inner_TE, of_fc2.input_gradient(), self.activation, gradients.sums(self.fc1.bias)
            )
            of_fc2.add_weight_gradients(activated_TF)
            del activated_TF
            of_fc1 = LinearBackward(self.fc1, fc1_low, grad_TE, gradients)
            return InputGradient(of_fc1.input_gradient(), of_fc1.add_weight_gradients)

        return output, backward

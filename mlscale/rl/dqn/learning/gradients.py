"""Vector-Jacobian products of networks, and a fused Adam that takes explicit gradients.

MLPs use manual backpropagation and other networks use autograd. For a small MLP, autograd's time is
mostly bookkeeping, and manual backpropagation takes about half as long.

Shape suffixes: B batch size; I inputs; O outputs; H hidden units.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from torch import Tensor, nn

type BackwardFn = Callable[[Tensor], list[Tensor]]
"""Maps the loss gradient with respect to the outputs (B, O) to the parameter gradients."""
ADAM_BETA1 = 0.9
ADAM_BETA2 = 0.999


class DifferentiableNetwork(Protocol):
    """A network with an explicit backward function, instead of an implicit autograd graph."""

    def __call__(self, x_BI: Tensor) -> Tensor:
        """Compute the outputs (B, O) without tracking gradients."""

    def forward_with_backward(self, x_BI: Tensor) -> tuple[Tensor, BackwardFn]:
        """Compute the outputs (B, O) and a function that backpropagates a gradient from them."""


def make_differentiable(network: nn.Module) -> DifferentiableNetwork:
    """Wrap a network with the fastest supported backward pass: manual for MLPs, else autograd.

    The wrapper shares the network's parameters, so it sees in-place updates.
    """
    from torch import nn

    if type(network) is nn.Sequential and [type(layer) for layer in network] == [
        nn.ReLU if index % 2 else nn.Linear for index in range(len(network) | 1)
    ]:
        return _ManualBackpropMlp(network)
    return _AutogradNetwork(network)


class _AutogradNetwork:
    """Differentiates an arbitrary network with autograd."""

    def __init__(self, network: nn.Module) -> None:
        self._network = network
        self._parameters = list(network.parameters())

    def __call__(self, x_BI: Tensor) -> Tensor:
        import torch

        with torch.no_grad():
            y_BO: Tensor = self._network(x_BI)
        return y_BO

    def forward_with_backward(self, x_BI: Tensor) -> tuple[Tensor, BackwardFn]:
        import torch

        with torch.enable_grad():
            y_BO: Tensor = self._network(x_BI)

        def backward(gradient_BO: Tensor) -> list[Tensor]:
            return list(torch.autograd.grad(y_BO, self._parameters, gradient_BO))

        return y_BO.detach(), backward


class _ManualBackpropMlp:
    """Differentiates a ReLU MLP with manually written backpropagation.

    Source: Rumelhart, Hinton and Williams 1986, equations 4 to 7, for ReLU.
    """

    def __init__(self, network: nn.Sequential) -> None:
        parameters = [parameter.detach() for parameter in network.parameters()]
        weights = parameters[::2]
        biases = parameters[1::2]
        self._layers = [
            (bias_O, weight_OI.t()) for weight_OI, bias_O in zip(weights, biases, strict=True)
        ]
        self._weights = weights

    def __call__(self, x_BI: Tensor) -> Tensor:
        import torch

        *hidden, (bias_O, weight_IO) = self._layers
        for bias_H, weight_IH in hidden:
            x_BI = torch.addmm(bias_H, x_BI, weight_IH).relu_()
        return torch.addmm(bias_O, x_BI, weight_IO)

    def forward_with_backward(self, x_BI: Tensor) -> tuple[Tensor, BackwardFn]:
        import torch

        *hidden, (bias_O, weight_IO) = self._layers
        inputs = [x_BI]
        for bias_H, weight_IH in hidden:
            inputs.append(torch.addmm(bias_H, inputs[-1], weight_IH).relu_())
        y_BO = torch.addmm(bias_O, inputs[-1], weight_IO)
        return y_BO, lambda gradient_BO: self._backward(inputs, gradient_BO)

    def _backward(self, inputs: list[Tensor], gradient_BO: Tensor) -> list[Tensor]:
        import torch

        relu_backward = torch.ops.aten.threshold_backward
        gradients = []
        for index in reversed(range(len(inputs))):
            gradients += [gradient_BO.sum(0), torch.mm(gradient_BO.t(), inputs[index])]
            if index:
                gradient_BH = torch.mm(gradient_BO, self._weights[index])
                gradient_BO = relu_backward(gradient_BH, inputs[index], 0)
        return gradients[::-1]


class FusedAdam:
    """Adam as a single fused kernel call, with almost no Python overhead.

    Equivalent to `torch.optim.Adam(fused=True)`, but takes the gradients as an argument. It updates
    the parameters of `network` in place.

    Source: Kingma and Ba 2015, algorithm 1.
    """

    def __init__(self, network: nn.Module, lr: float, eps: float = 1e-8) -> None:
        import torch

        self._parameters = [parameter.detach() for parameter in network.parameters()]
        self._exp_avgs = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._exp_avg_sqs = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._steps = torch.zeros(len(self._parameters), device=self._parameters[0].device)
        self._step_views = list(self._steps.unbind())  # one in-place add increments all
        self._lr = lr
        self._eps = eps

    def step(self, gradients: Sequence[Tensor], lr: float | Tensor | None = None) -> None:
        """Take one Adam step, given one gradient per parameter; `lr` overrides the default rate."""
        import torch

        self._steps.add_(1)
        lr = self._lr if lr is None else lr
        if not hasattr(torch, "_fused_adam_"):  # a private function, which may be removed
            self._step_unfused(gradients, lr)
            return
        torch._fused_adam_(
            self._parameters,
            [gradient.contiguous() for gradient in gradients],  # the CPU kernel ignores strides
            self._exp_avgs,
            self._exp_avg_sqs,
            [],
            self._step_views,
            lr=lr,
            beta1=ADAM_BETA1,
            beta2=ADAM_BETA2,
            weight_decay=0.0,
            eps=self._eps,
            amsgrad=False,
            maximize=False,
        )

    def _step_unfused(self, gradients: Sequence[Tensor], lr: float | Tensor) -> None:
        step = self._step_views[0]
        step_size = lr / (1 - ADAM_BETA1**step)
        correction = (1 - ADAM_BETA2**step).sqrt()
        for parameter, gradient, exp_avg, exp_avg_sq in zip(
            self._parameters, gradients, self._exp_avgs, self._exp_avg_sqs, strict=True
        ):
            exp_avg.lerp_(gradient, 1 - ADAM_BETA1)
            exp_avg_sq.mul_(ADAM_BETA2).addcmul_(gradient, gradient, value=1 - ADAM_BETA2)
            parameter.sub_(step_size * exp_avg / (exp_avg_sq.sqrt() / correction + self._eps))

    def state_dict(self, name: str) -> dict[str, Tensor]:
        """Return the Adam moments and step counts under the key prefix `name/`."""
        return {
            f"{name}/{index}/{key}": value
            for key, values in self._state().items()
            for index, value in enumerate(values)
        }

    def load_state_dict(self, name: str, tensors: dict[str, Tensor]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""
        for key, values in self._state().items():
            for index, value in enumerate(values):
                value.copy_(tensors[f"{name}/{index}/{key}"])

    def _state(self) -> dict[str, list[Tensor]]:
        return {
            "step": self._step_views,
            "exp_avg": self._exp_avgs,
            "exp_avg_sq": self._exp_avg_sqs,
        }


def clip_grad_norm(gradients: list[Tensor], max_norm: float) -> None:
    """Clip gradients in place to a maximum global L2 norm.

    Source: Pascanu, Mikolov and Bengio 2013, algorithm 1.
    """
    import torch

    norm = torch.stack(torch._foreach_norm(gradients)).norm()
    torch._foreach_mul_(gradients, norm.reciprocal_().mul_(max_norm).clamp_(max=1.0))

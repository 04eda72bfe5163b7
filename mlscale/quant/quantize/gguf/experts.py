"""Hessians of routed experts: weighted by the router, and completed from their layer's inputs.

An expert's error reaches the model multiplied by its routing weight, so each token counts with the
square of that weight. An expert with fewer tokens than the model is wide would have a singular
Hessian. It borrows the rest by running on a sample of all tokens of its layer, which also gives the
inputs of its down projection.

Shape letters: T tokens; R tokens of one expert; K experts per token; H hidden size; I inputs.
"""

from __future__ import annotations

import contextlib
import inspect
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.quant.runtime.experts import ExpertLinear
from mlscale.quant.runtime.standalone import run_expert

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.linears import LinearRef


MIN_TOKENS_PER_FEATURE = 1
"""An expert borrows if it has fewer tokens than this multiple of the hidden size."""


class ExpertInputs:
    """Weights and counts the inputs of the experts among some layers, during one calibration pass.

    Args:
        model: The model, with unfused experts.
        linears: The layers whose Hessians the pass computes.
        num_tokens: Number of tokens in the pass.

    Attributes:
        counts: Number of tokens that were routed to each layer of an expert.
    """

    def __init__(self, model: nn.Module, linears: Sequence[LinearRef], num_tokens: int) -> None:
        self._modules = {
            linear.name: model.get_submodule(name)
            for linear in linears
            if isinstance(linear.module, ExpertLinear) and (name := linear.experts_module_name)
        }
        self._num_tokens = num_tokens
        self._routing: dict[nn.Module, tuple[Tensor, ...]] = {}
        self._samples: dict[nn.Module, list[Tensor]] = defaultdict(list)
        self._totals: dict[str, Tensor | float] = defaultdict(float)
        self.counts: Counter[str] = Counter()

    @contextlib.contextmanager
    def record(self) -> Iterator[None]:
        """Observe the routing and sample the inputs of each experts module."""
        with contextlib.ExitStack() as hooks:
            for module in set(self._modules.values()):
                hooks.enter_context(
                    module.register_forward_pre_hook(self._observe, with_kwargs=True)
                )
            yield

    def weigh_rows(self, product: MatmulCall) -> Tensor:
        """Return the inputs (R, I) of a layer, times their routing weights if it is an expert's."""
        linear, x_RI = product.linear, product.rows
        if linear.expert is None:
            return x_RI
        self.counts[linear.name] += len(x_RI)
        weight_R = x_RI.new_ones(len(x_RI))
        if linear.name in self._modules and (routing := self._routing[self._modules[linear.name]]):
            index_TK, weight_TK = routing
            weight_R = weight_TK[index_TK == _get_index(linear)].float()
        self._totals[linear.name] += weight_R.square().sum()
        return x_RI * weight_R[:, None]

    @torch.inference_mode()
    def compute_mean(self, linear: LinearRef, sum_II: Tensor | None) -> tuple[Tensor | None, bool]:
        """Return the mean Hessian of an expert's layer if it has any, and whether it borrowed."""
        total = float(self._totals[linear.name])
        own_II = sum_II / total if sum_II is not None and total > 0 else None
        module = self._modules.get(linear.name)
        if module is None or not self._samples[module]:
            return own_II, False
        min_tokens = MIN_TOKENS_PER_FEATURE * self._samples[module][0].shape[1]
        own_fraction = self.counts[linear.name] / min_tokens
        if own_II is not None and own_fraction >= 1:
            return own_II, False
        inputs: list[Tensor] = []
        with linear.module.register_forward_pre_hook(lambda _, args: inputs.append(args[0])):
            run_expert(module, _get_index(linear), torch.cat(self._samples[module]))
        layer_II = inputs[0].T @ inputs[0] / len(inputs[0])
        return layer_II if own_II is None else layer_II.lerp_(own_II, own_fraction), True

    def _observe(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        _, x_TH, *routing = (
            inspect.signature(type(module).forward).bind(module, *args, **kwargs).args
        )
        self._routing[module] = tuple(routing)
        if not routing:  # Llama 4 passes each token once per expert, times its routing weight
            x_TH = x_TH[x_TH.ne(0).any(1)]
        step = max(1, self._num_tokens // x_TH.shape[1])
        self._samples[module].append(x_TH[min(step, len(x_TH)) // 2 :: step].float().clone())


def _get_index(linear: LinearRef) -> int:
    return int(str(linear.expert).rpartition(".")[2])

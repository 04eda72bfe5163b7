"""Heatmaps of the input magnitudes of selected layers.

Shape letters: N positions; I features; T, C rows and columns of a heatmap.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH
from mlscale.quant.analysis.block_replay import StopForward
from mlscale.quant.analysis.intercept import MatmulCall, intercept_matmuls
from mlscale.quant.analysis.layer_inputs import LayerInput
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import ActivationHeatmap
from mlscale.quant.calibration.examples import to_truncated_batch

MAX_HEATMAP_TOKEN_CELLS = 64
MAX_HEATMAP_CHANNEL_CELLS = 256
HEATMAP_SIGNIFICANT_DIGITS = 4


def record_heatmaps(prober: Prober, names: Collection[str]) -> dict[str, ActivationHeatmap]:
    """Return heatmaps of the given layers' input magnitudes on the first example."""
    recorder = HeatmapRecorder(names)
    with (
        contextlib.suppress(StopForward),
        torch.inference_mode(),
        intercept_matmuls(prober.model, prober.coverage.linears, recorder),
    ):
        prober.lazy_logits_forward(
            to_truncated_batch(prober.examples.inputs[0], UNLIMITED_CONTEXT_LENGTH)
        )
    return recorder.by_name


class HeatmapRecorder:
    """Matmul handler that records a heatmap of the first input to each selected layer.

    Attributes:
        by_name: Heatmaps by layer name.
    """

    def __init__(self, names: Collection[str]) -> None:
        self._names = frozenset(names)
        self.by_name: dict[str, ActivationHeatmap] = {}

    def __call__(self, product: MatmulCall) -> Tensor:
        """Record the input heatmap if needed and return the unquantized output.

        Raises:
            StopForward: All heatmaps have been recorded.
        """
        name = product.linear.name
        if name in self._names and name not in self.by_name and len(product.inputs):
            self.by_name[name] = pool_activation_heatmap(product.inputs)
        if len(self.by_name) == len(self._names):
            raise StopForward
        return product.exact()


def pool_activation_heatmap(x_NI: Tensor | LayerInput) -> ActivationHeatmap:
    """Max-pool the magnitudes of a layer input (N, I) into a heatmap of bounded size.

    Returns:
        A dict with `tokens_per_cell`, `channels_per_cell` and `values`, a nested (T, C) list.
    """
    inputs = LayerInput(x_NI) if isinstance(x_NI, Tensor) else x_NI
    tokens = math.ceil(len(inputs) / MAX_HEATMAP_TOKEN_CELLS)
    channels = math.ceil(inputs.shape[-1] / MAX_HEATMAP_CHANNEL_CELLS)
    starts = range(0, len(inputs), tokens)
    pooled_TI = torch.stack([inputs.compute_maxima(start, start + tokens) for start in starts])
    pooled_TC = F.max_pool2d(pooled_TI[None], (1, channels), ceil_mode=True)[0]
    values = [
        [float(f"{value:.{HEATMAP_SIGNIFICANT_DIGITS}g}") for value in row]
        for row in pooled_TC.tolist()
    ]
    return {"tokens_per_cell": tokens, "channels_per_cell": channels, "values": values}

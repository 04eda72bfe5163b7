"""Forward-only passes through the pipeline, for evaluation and prediction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.tasks.evaluation import LossAccumulator
from mlscale.core.training.modes import evaluation_mode
from mlscale.core.training.precision import autocast
from mlscale.core.trees import map_tensors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from torch import Tensor

    from mlscale.core.tasks.batch import Batch
    from mlscale.interlock.runtime.transport import Transport
    from mlscale.interlock.stage import PipelineStage
    from mlscale.interlock.user_loop.batches import BatchFormat


def run_forward_passes(
    stage: PipelineStage,
    transport: Transport,
    micro_batches: Iterable[Batch],
    on_outputs: Callable[[Tensor, Any, float], object],
) -> None:
    """Stream the first stage's micro-batches through all stages, in evaluation mode.

    Args:
        stage: This rank's stage.
        transport: The connection to the other stages.
        micro_batches: Read only on the first stage.
        on_outputs: Called on the last stage with the logits, the targets and their number.
    """
    rank = stage.number
    items: Iterable[Any] = (
        iter(lambda: transport.receive(rank - 1), None)
        if rank
        else (
            (map_tensors(torch.clone, batch.inputs), batch.targets, batch.num_targets)
            for batch in micro_batches
        )
    )
    with evaluation_mode([stage.body]), torch.no_grad():
        for inputs, targets, num_targets in items:
            with autocast(stage.dtype, stage.device):
                outputs = stage.body(inputs)
            if stage.route.is_last:
                on_outputs(outputs, targets, num_targets)
            else:
                transport.send(rank + 1, (outputs, targets, num_targets))
    if not stage.route.is_last:
        transport.send(rank + 1, None)


class EvaluationTotals:
    """Accumulates the loss, and the accuracy of a classifier, on the device."""

    def __init__(self, batch_format: BatchFormat) -> None:
        self._format, self._losses = batch_format, LossAccumulator(batch_format.objective)

    def update(self, logits: Tensor, targets: Any, num_targets: float) -> None:
        """Add one micro-batch."""
        loss = self._format.compute_loss(logits, targets) if num_targets else logits.new_zeros(())
        self._losses.update(loss, logits, targets, num_targets)

    def compute(self) -> dict[str, float]:
        """Return the means over all targets, or an empty dict if there were none."""
        return {key.removeprefix("test_"): value for key, value in self._losses.compute().items()}

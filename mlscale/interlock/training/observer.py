"""Per-epoch evaluation and logging of the full network, assembled from its pipeline stages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import save

from mlscale.core.checkpoints import load_checkpoint
from mlscale.core.tasks.base import evaluate_models
from mlscale.core.training.optimizers import PARAMETER_KEY_PREFIX
from mlscale.interlock.training.learner import BUFFER_KEY_PREFIX, get_stage_checkpoint_dir

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.runs import Run
    from mlscale.interlock.training.learner import PipelineSetup


class PipelineEvaluator:
    """Evaluates the full network after each epoch and logs the result.

    Attributes:
        checkpoints: The run's checkpoint directory.
        traces: The directory for the stages' timeline traces.
        bodies: Each stage's slice of the evaluated network, which receives the trained weights.
    """

    def __init__(self, pipeline: PipelineSetup, run: Run, checkpoints: Path, traces: Path) -> None:
        self._pipeline, self._run = pipeline, run
        self.checkpoints, self.traces = checkpoints, traces
        self._model, self.bodies = pipeline.build_network()

    def show_progress(self, epoch: int, batch: int) -> None:
        """Update the progress display after a batch."""
        epochs_done = epoch + (batch + 1) / self._pipeline.num_batches
        self._run.reporter.progress(
            epochs_done, self._pipeline.config.epochs, f"batch {batch + 1:,}"
        )

    def load_checkpoints(self, epochs: int) -> None:
        """Load every stage's weights from its checkpoint after the given number of epochs."""
        for stage_index, body in enumerate(self.bodies):
            tensors, _ = load_checkpoint(
                get_stage_checkpoint_dir(self.checkpoints, stage_index), epochs
            )
            with torch.no_grad():
                for prefix, named_tensors in (
                    (PARAMETER_KEY_PREFIX, body.named_parameters()),
                    (BUFFER_KEY_PREFIX, body.named_buffers()),
                ):
                    for name, tensor in named_tensors:
                        tensor.copy_(tensors[f"{prefix}/body.{name}"])

    def log_epoch(self, epoch: int, reports: Sequence[Mapping[str, Any]]) -> None:
        """Evaluate the network on the test set and log the epoch.

        Args:
            epoch: The zero-based epoch.
            reports: One report per stage in order, or a single report if one process runs all.
        """
        task, model, last = self._pipeline.task, self._model.eval(), reports[-1]
        with torch.no_grad():
            losses, accuracies = evaluate_models(task, task.test, lambda x_B: iter([model(x_B)]))
        record = {"epoch": epoch + 1, "loss": last["loss"]}
        if "seconds" in last:
            record["seconds"] = max(report["seconds"] for report in reports)
        if last.get("busy") is not None:  # GPipe and 1F1B report neither utilization nor traffic
            record["busy"] = sum(report["busy"] for report in reports) / len(reports)
        if last.get("bytes_sent") is not None:
            record["megabytes_sent"] = sum(report["bytes_sent"] for report in reports) / 1e6
        metrics = {"test_loss": losses[0], "accuracy": accuracies[0], **task.derived(losses[0])}
        self._run.log({**record, **metrics})

    def to_safetensors(self) -> bytes:
        """Serialize the network, without auxiliary heads, in safetensors format."""
        state = self._model.state_dict()
        return save({name: tensor.contiguous() for name, tensor in state.items()})

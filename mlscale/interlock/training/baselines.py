"""The GPipe and 1F1B baselines from torch.distributed.pipelining (end-to-end backpropagation)."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Tensor

    from mlscale.interlock.training.learner import PipelineSetup, StageTrainer

BASELINE_SCHEDULES = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}


class BaselinePipelineStage:
    """Trains one stage with PyTorch's GPipe or 1F1B schedule.

    Args:
        pipeline: The task and the split points.
        learner: This process's stage.
        examples: Example input and output of the stage for one micro-batch. Without them, PyTorch
            infers the shapes with an extra forward pass, which updates batch norm statistics.
    """

    def __init__(
        self, pipeline: PipelineSetup, learner: StageTrainer, examples: tuple[Tensor, Tensor]
    ) -> None:
        config, stage = pipeline.config, learner.stage
        self._pipeline, self._learner = pipeline, learner
        inputs, outputs = (example.detach().clone() for example in examples)
        pipeline_stage = PipelineStage(
            stage.body,
            stage.number,
            config.stages,
            torch.device(learner.device),
            input_args=inputs.requires_grad_(stage.number > 0),
            output_args=outputs.requires_grad_(),
        )
        self._schedule = BASELINE_SCHEDULES[config.strategy](
            pipeline_stage, n_microbatches=config.micro_batches, loss_fn=pipeline.task.loss
        )

    def train(self, epoch: int) -> Iterator[dict[str, Any] | None]:
        """Train one epoch, yielding None after each batch and a report at the end."""
        start_s, batch_losses = time.perf_counter(), []
        stage = self._learner.stage
        for batch in range(self._pipeline.num_batches):
            losses: list[Tensor] = []
            inputs, targets = self._get_batch(epoch, batch)
            if stage.number == 0:
                self._schedule.step(inputs)
            elif stage.route.is_last:
                self._schedule.step(target=targets, losses=losses)
            else:
                self._schedule.step()
            stage.losses = [loss.detach() for loss in losses]
            batch_losses.append(self._learner.step(epoch, batch))
            yield None
        yield {
            "loss": sum(batch_losses) / len(batch_losses) if stage.route.is_last else None,
            "seconds": time.perf_counter() - start_s,
            "busy": None,
            "bytes_sent": None,
        }

    def _get_batch(self, epoch: int, batch: int) -> tuple[Tensor, Tensor]:
        micro_batches = [
            self._learner.get_micro_batch(epoch, batch, index)
            for index in range(self._pipeline.config.micro_batches)
        ]
        inputs, targets = zip(*micro_batches, strict=True)
        return torch.cat(inputs), torch.cat(targets)

"""GPipe and 1F1B as torch has them: ordinary pipelines, which wait for the last loss."""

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

    from mlscale.interlock.training.learner import Learner, Pipeline

SCHEDULES = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}


class OrdinaryPipeline:
    """A stage of an ordinary pipeline.

    Args:
        pipeline: What all stages have in common.
        learner: The own stage.
        examples: Of a micro-batch's inputs and outputs. Left to find out their shapes, torch would
            take a forward pass more, which the statistics of batch norm count.
    """

    def __init__(
        self, pipeline: Pipeline, learner: Learner, examples: tuple[Tensor, Tensor]
    ) -> None:
        config, stage = pipeline.config, learner.stage
        self._pipeline, self._learner = pipeline, learner
        inputs, outputs = (one.detach().clone() for one in examples)
        part = PipelineStage(
            stage.body,
            stage.number,
            config.stages,
            torch.device(learner.device),
            input_args=inputs.requires_grad_(stage.number > 0),
            output_args=outputs.requires_grad_(),
        )
        self._schedule = SCHEDULES[config.strategy](
            part, n_microbatches=config.micro_batches, loss_fn=pipeline.task.loss
        )

    def train(self, epoch: int) -> Iterator[dict[str, Any] | None]:
        """Train for an epoch; yield None after each batch, and a report at the end."""
        began_s, own = time.perf_counter(), []
        stage = self._learner.stage
        for batch in range(self._pipeline.num_batches):
            losses: list[Tensor] = []
            inputs, targets = self._batch(epoch, batch)
            if stage.number == 0:
                self._schedule.step(inputs)
            elif stage.route.is_last:
                self._schedule.step(target=targets, losses=losses)
            else:
                self._schedule.step()
            stage.losses = [loss.detach() for loss in losses]
            own.append(self._learner.step(epoch, batch))
            yield None
        yield {
            "loss": sum(own) / len(own) if stage.route.is_last else None,
            "seconds": time.perf_counter() - began_s,
            "busy": None,
            "bytes_sent": None,
        }

    def _batch(self, epoch: int, batch: int) -> tuple[Tensor, Tensor]:
        parts = [
            self._learner.examples(epoch, batch, part)
            for part in range(self._pipeline.config.micro_batches)
        ]
        inputs, targets = zip(*parts, strict=True)
        return torch.cat(inputs), torch.cat(targets)

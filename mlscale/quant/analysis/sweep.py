"""Measure layer sensitivity by quantizing one layer at a time, with one resumable record each.

The same batch is run once per layer. The blocks before the quantized layer are unaffected, so their
outputs are computed once and replayed, provided that this gives an identical model output.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import torch
from torch import nn

from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import spearman_correlation
from mlscale.quant.analysis.block_replay import (
    BlockRecord,
    copy_record,
    find_replayable_stacks,
    record_blocks,
)
from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.intercept import MatmulHandler, intercept_matmuls
from mlscale.quant.analysis.model_error import make_error_accumulator
from mlscale.quant.analysis.output_error import ErrorAccumulator
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import ErrorAdditivityTable, LayerRow
from mlscale.quant.calibration.examples import CalibrationBatch, ModelInputs
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.structure.linears import LinearRef


def run_sensitivity_sweep(
    prober: Prober,
    calibration: CalibrationStats,
    rows: Sequence[LayerRow],
    run: Run,
    num_sequences: int,
) -> ErrorAdditivityTable:
    """Measure the error of quantizing each layer on its own and store it in its row as `kl`.

    Layers that already have a record in the run are not measured again.

    Returns:
        The `additivity` table, which compares the sum of the single-layer errors with the error of
        quantizing all layers.
    """
    # Load earlier measurements and prepare the batches.
    error_by_layer = {
        record["linear"]: record["quantization_error"]
        for record in run.records
        if "linear" in record
    }
    subset, _ = prober.examples.split(num_sequences)
    runners = [
        SweepRunner(prober.model, prober.wiring.blocks, prober.forward, batch)
        for batch in subset.batches(subset.num_positions)
    ]
    handler = calibration.make_quantizing_handler(PRIMARY_SCHEME)

    def measure_error(linears: Sequence[LinearRef]) -> float:
        accumulator = make_error_accumulator(prober.kind)
        for runner in runners:
            runner.accumulate_error(accumulator, linears, handler)
        return accumulator.quantization_error

    # Quantize each layer on its own, then all layers together.
    for number, row in enumerate(rows, start=1):
        name = row["name"]
        if name not in error_by_layer:
            error_by_layer[name] = measure_error([prober.linears[name]])
            run.log({"linear": name, "quantization_error": error_by_layer[name]})
        run.reporter.progress(number, len(rows), f"sweep: {name}")
        row["kl"] = error_by_layer[name]
    joint_error = measure_error(prober.coverage.linears)
    measured = [row for row in rows if row["calls"]]
    scores = [row["rank_score"] for row in measured]
    errors = [error_by_layer[row["name"]] for row in measured]
    return {
        "sequences": len(subset.inputs),
        "sum_over_layers": sum(error_by_layer[row["name"]] for row in rows),
        "together": joint_error,
        "rank_correlation": spearman_correlation(scores, errors),
        "reuses_layers": all(runner.replays_blocks for runner in runners),
    }


class SweepRunner:
    """Runs one batch repeatedly, with different layers quantized.

    Args:
        model: Model to run.
        blocks: Names of the model's blocks, in execution order.
        forward: Runs the model on batched inputs (B, ...).
        batch: Batch to run.

    Attributes:
        reference_output: Output of the unquantized model.
        replays_blocks: Whether the outputs of earlier blocks are replayed instead of recomputed.
    """

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[str],
        forward: Callable[[ModelInputs], ForwardOutput],
        batch: CalibrationBatch,
    ) -> None:
        self._model = model
        self._forward = forward
        self._batch = batch
        self._blocks = list(blocks)
        self._modules = [model.get_submodule(name) for name in blocks]
        self._stacks = find_replayable_stacks(
            [self._modules] if blocks else [], lambda: forward(batch.inputs).values
        )
        self.replays_blocks = bool(self._stacks)
        self._records: list[BlockRecord] = []
        with (
            torch.inference_mode(),
            record_blocks(self._modules, lambda _, item: self._records.append(copy_record(item))),
        ):
            self.reference_output = forward(batch.inputs)

    def accumulate_error(
        self, accumulator: ErrorAccumulator, linears: Sequence[LinearRef], handler: MatmulHandler
    ) -> None:
        """Run the batch with `linears` routed through `handler` and accumulate the error."""
        block_indices = [self._find_block_index(linear.name) for linear in linears]
        num_skipped = min(block_indices, default=0) if self.replays_blocks else 0
        with (
            torch.inference_mode(),
            self._skip_blocks(num_skipped),
            intercept_matmuls(self._model, linears, handler),
        ):
            quantized = self._forward(self._batch.inputs)
        accumulator.add(self._batch, self.reference_output, quantized)

    def _find_block_index(self, name: str) -> int:
        """Return the index of the block that contains a layer, or 0 if none does."""
        matches = [
            index for index, block in enumerate(self._blocks) if name.startswith(f"{block}.")
        ]
        return matches[0] if matches else 0

    def _skip_blocks(self, num_blocks: int) -> AbstractContextManager[None]:
        """Replay the cached outputs of the first `num_blocks` blocks instead of running them."""
        if not num_blocks:
            return contextlib.nullcontext()
        last = num_blocks - 1
        return self._stacks[0].replay(self._modules[last], copy_record(self._records[last]))

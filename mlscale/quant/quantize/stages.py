"""The share of its time that `mlscale quant quantize` spends in each stage, to report progress.

Every stage takes time in proportion to the number of weights. Its cost is therefore given as the
number of tokens whose forward pass takes as long on a CPU. A GPU shortens the work on tokens far
more than reading, writing and rounding the weights.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import NamedTuple

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.planning.workload import MAX_VERIFICATION_TOKENS
from mlscale.quant.quantize.config import QuantizeConfig

PASS_COST = 50
"""Reading the weights once, whatever the number of tokens."""
ROUNDING_COST = 250
GPTQ_COST = 5000
"""Factoring the Hessians, searching the scales and selecting the levels."""
HESSIAN_PASSES = 3
"""GPTQ runs each block before and after it is quantized, and accumulates its Hessians."""
WRITING_COST = 100
RELOADING_COST = 500
VERIFICATION_PASSES = 2
GPU_TOKEN_COST = 0.02


class StageShares(NamedTuple):
    """The fraction of the time that each stage takes, in the order in which they run."""

    original: float
    quantization: float
    comparison: float
    writing: float
    verification: float


def estimate_stage_shares(
    config: QuantizeConfig,
    device_type: str,
    *,
    num_held_out_tokens: int,
    num_calibration_tokens: int,
) -> StageShares:
    """Estimate how the time divides, given the numbers of tokens."""
    token_cost = 1.0 if device_type == "cpu" else GPU_TOKEN_COST
    evaluation = PASS_COST + token_cost * num_held_out_tokens
    quantization = float(ROUNDING_COST)
    if config.uses_gptq:  # round-to-nearest is evaluated as a baseline
        quantization += GPTQ_COST + HESSIAN_PASSES * token_cost * num_calibration_tokens
        quantization += evaluation
    elif config.is_calibrated or config.has_target:
        quantization += token_cost * num_calibration_tokens
    verified_tokens = min(config.seq_len, MAX_VERIFICATION_TOKENS)
    verification = RELOADING_COST + VERIFICATION_PASSES * token_cost * verified_tokens
    costs = (evaluation, quantization, PASS_COST + evaluation, WRITING_COST, verification)
    return StageShares(*(cost / sum(costs) for cost in costs))


class Stages:
    """Divides the progress of an export into its stages, except for ONNX, which reports its own.

    Args:
        config: Quantization config.
        progress: The counter.
        prober: Holds the model and the calibration data.
        held_out: The examples on which both models run. Without any, they run on one other.
    """

    def __init__(
        self,
        config: QuantizeConfig,
        progress: ProgressCounter,
        prober: Prober,
        held_out: CalibrationData,
    ) -> None:
        sample = held_out if held_out.inputs else prober.examples.split(1)[0]
        self.progress = progress
        self._prober = prober
        self._num_batches = len(prober.list_batches(sample))
        self._is_enabled = config.format != "onnx"
        self.shares = estimate_stage_shares(
            config,
            prober.device.type,
            num_held_out_tokens=sample.num_positions,
            num_calibration_tokens=prober.examples.num_positions,
        )

    def begin(self, share: float, min_steps: int = 1) -> None:
        """Begin the next stage."""
        if self._is_enabled:
            self.progress.begin_stage(share, min_steps)

    def run_pass(self, share: float) -> AbstractContextManager[None]:
        """Begin a stage that runs the model on the examples, and count its blocks in a context."""
        self.begin(share)
        model, blocks = self._prober.model, self._prober.wiring.blocks
        if not self._is_enabled:
            return self.progress.track_blocks(model, blocks)
        return self.progress.count_blocks(model, blocks, self._num_batches)

"""Select the examples on which the recommendation is measured.

With `--keep-budget`, the first examples, up to about 512 tokens, rank the layers. Up to 16 of the
remaining examples measure the error. `--target-kl` and `--min-sqnr-db` select the layers on all
examples. Whenever no example remains, the probe reads up to four more from the data. If it has no
more, the second half of the examples is measured, and only the first half selects the layers.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import NamedTuple

import torch

from mlscale.core.errors import UserError
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.calibration.examples import CalibrationData, ModelInputs
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.evidence import predicts_per_token
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.terminal import MIN_PREDICTIONS

NUM_ADDITIONAL_EXAMPLES = 4
MAX_HELD_OUT_EXAMPLES = 16


class EvaluationData(NamedTuple):
    """The examples on which the recommendation is measured.

    Attributes:
        examples: The calibration data, or a longer selection from its source.
        indices: The entries of `examples.inputs` to use.
        is_held_out: False if they are also needed to choose the layers.
    """

    examples: CalibrationData
    indices: range
    is_held_out: bool = True

    def select_others(self) -> CalibrationData:
        """Return the examples that are not measured, on which a scheme may be calibrated."""
        indices = range(len(self.examples.inputs))
        return self.examples.select([index for index in indices if index not in self.indices])

    def list_numbers(self) -> range:
        """Return the numbers that the selected examples have in the batches of `examples`."""
        start = self.examples.split(self.indices.start)[0].num_examples
        return range(start, start + self.examples.select(self.indices).num_examples)


def select_evaluation_data(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    examples: CalibrationData,
    num_used: int,
    probed: ModelComparison,
) -> EvaluationData:
    """Return examples after the first `num_used`, loading further ones if there are none.

    `probed` is the end-to-end error on `examples`.
    """
    data = _select_unused(config, checkpoint, examples, num_used)
    return _extend_with_reserve(data, num_used, probed)


def _select_unused(
    config: ProbeConfig, checkpoint: Checkpoint, examples: CalibrationData, num_used: int
) -> EvaluationData:
    indices = range(len(examples.inputs))
    if unused := indices[num_used:][:MAX_HELD_OUT_EXAMPLES]:
        return EvaluationData(examples, unused)
    is_pipe = config.text == "-" or Path(config.text).is_fifo()
    if not (config.model_factory or is_pipe) and len(indices) == config.num_sequences:
        count = config.num_sequences + min(config.num_sequences, NUM_ADDITIONAL_EXAMPLES)
        try:
            longer = load_calibration_data(
                dataclasses.replace(config, num_sequences=count), checkpoint
            )
        except UserError:  # e.g. an invalid record after the requested ones
            longer = examples
        added = longer.inputs[len(indices) :]
        if added and not any(
            are_inputs_equal(new, old) for new in added for old in examples.inputs
        ):
            return EvaluationData(longer, range(len(indices), len(longer.inputs)))
    first_half, _ = examples.split_in_half()
    second_half = indices[len(first_half.inputs) :]
    return EvaluationData(examples, second_half[:MAX_HELD_OUT_EXAMPLES], is_held_out=False)


def have_same_inputs(first: CalibrationData, second: CalibrationData) -> bool:
    """Return whether two selections from one source consist of the same examples."""
    is_same_size = len(first.inputs) == len(second.inputs)
    return is_same_size and all(map(are_inputs_equal, first.inputs, second.inputs))


def are_inputs_equal(first: ModelInputs, second: ModelInputs) -> bool:
    """Return whether two examples or batches from one source have the same values."""
    return all(name in second and torch.equal(first[name], second[name]) for name in first)


def _extend_with_reserve(
    data: EvaluationData, num_used: int, probed: ModelComparison
) -> EvaluationData:
    """Return enough batches of a factory for `quant quantize` to rely on, or all that it has."""
    examples = data.examples
    variation = probed.variation.summarize()
    if not isinstance(examples, UserBatches) or variation is None:
        return data
    num_selected = examples.select(data.indices).num_examples
    if num_selected >= MIN_PREDICTIONS or predicts_per_token(examples, variation):
        return data
    stop = num_used
    count = 0
    while stop < len(examples.calls) and count < MIN_PREDICTIONS:
        count += examples.calls[stop].size
        stop += 1
    if count <= num_selected:
        return data
    if stop > len(examples.inputs):
        examples = examples.with_reserve()
    return data._replace(examples=examples, indices=range(num_used, stop), is_held_out=True)

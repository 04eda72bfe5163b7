"""Enough examples to judge a model that makes one prediction for each.

Four sequences give a language model a thousand predictions, but four images give a classifier four,
and the first four of a sorted directory have one class. Such a model is therefore compared on up to
256 examples from all over the user's data. Those that chose a weight, a scale or a layer are
excluded: with `--scheme smoothquant` and 50 images, the 16 of calibration, which leaves 34.

A custom module with a larger output, such as an image, gets just enough batches for a verdict.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.data.source import hash_arrays
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.dataset_reader import mark_sampling
from mlscale.quant.calibration.examples import (
    BATCH_INDEX_KEY,
    CalibrationData,
    ModelInputs,
    describe_sequences,
    to_truncated_batch,
)
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.spread_batches import read_spread_batches
from mlscale.quant.evidence import find_weak_evidence, get_data_flag, is_default_data
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.config import (
    DEFAULT_NUM_EVAL_SEQUENCES,
    MAX_EVAL_EXAMPLES,
    QuantizeConfig,
)
from mlscale.quant.quantize.evaluation import Comparison
from mlscale.quant.terminal import MIN_PREDICTIONS

if TYPE_CHECKING:
    from mlscale.quant.quantize.formats.base import ExportFormat


def load_compared_examples(
    export_format: ExportFormat, prober: Prober, loaded: CalibrationData, held_out: CalibrationData
) -> CalibrationData | None:
    """Return the examples on which the result compares the two models; None for a detector.

    Args:
        export_format: Holds the config, the checkpoint and the run.
        prober: Holds the unquantized model and the calibration data.
        loaded: The calibration data and `held_out` together, in the order of the data.
        held_out: The examples to use if the model or the data allows no others.

    Raises:
        UserError: One of the further examples is unreadable.
    """
    config = export_format.config
    run = export_format.run
    if not export_format.has_comparable_outputs:
        return None
    spread = _load_more(config, export_format.checkpoint, prober, loaded, held_out, run)
    if spread is not None and spread.inputs:
        for note in spread.notes:
            run.note(note)
        return spread
    if config.num_held_out and not held_out.inputs:
        run.note("no error is measured, because calibration uses all of the data; provide more")
    elif len(held_out.inputs) < config.num_held_out:
        run.note(describe_stage("evaluation", held_out, config.num_held_out))
    return held_out


def select_held_out_examples(
    export_format: ExportFormat, prober: Prober, loaded: CalibrationData, held_out: CalibrationData
) -> tuple[CalibrationData, CalibrationData | None]:
    """Return the examples on which `--target-kl` is searched, and those of the result's metrics.

    They differ, because on the former the error meets the target by construction. The arguments are
    those of `load_compared_examples`.
    """
    compared = load_compared_examples(export_format, prober, loaded, held_out)
    if not export_format.config.target_kl or compared is not held_out:
        return held_out, compared
    used = {id(inputs) for inputs in (*prober.examples.inputs, *held_out.inputs)}
    unused = [index for index, inputs in enumerate(loaded.inputs) if id(inputs) not in used]
    if len(unused) >= len(held_out.inputs):
        return loaded.select(unused[-len(held_out.inputs) :]), held_out
    compared, searched = held_out.split_in_half()
    outcome = f"the error is measured on {describe_sequences(compared.inputs)}"
    export_format.run.note(
        f"the data is short, so --target-kl is searched on {describe_sequences(searched.inputs)}, "
        f"and {outcome if compared.inputs else 'no error is measured'}"
    )
    return searched, compared


def describe_stage(stage: str, examples: CalibrationData, num_requested: int) -> str:
    """Return a note on how many examples calibration or evaluation uses."""
    note = f"{stage} uses {describe_sequences(examples.inputs)}"
    if len(examples.inputs) < num_requested:
        note += f" instead of {num_requested:,}, because the data is too short"
    return note


def note_weak_evidence(
    config: QuantizeConfig, examples: CalibrationData, comparison: Comparison, run: Run
) -> str:
    """Return why a small held-out error says little, or "", and note how to measure it better."""
    if comparison.model_row is None:
        return ""
    if comparison.variation is None:  # a language model, which predicts every token
        count = format_count(examples.num_positions, "token")
        is_weak = examples.num_positions < MIN_PREDICTIONS
        return f"it was measured on only {count}" if is_weak else ""
    reason = find_weak_evidence(config, examples, comparison.variation)
    if reason and not comparison.degradation and not config.task:
        source = "--model-factory" if config.model_factory else get_data_flag(examples)
        source = "--inputs" if config.inputs else source
        run.note(
            "for a held-out error that you can rely on, measure it on at least "
            f"{MIN_PREDICTIONS} typical inputs with {source} and --num-eval-sequences"
        )
    return reason


def _load_more(
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    loaded: CalibrationData,
    held_out: CalibrationData,
    run: Run,
) -> CalibrationData | None:
    is_pipe = config.text == "-" or Path(config.text).is_fifo()
    if config.num_eval_sequences is not None or is_default_data(config) or is_pipe:
        return None
    is_per_example = _predicts_once_per_example(prober)
    is_too_short = (
        isinstance(held_out, UserBatches)
        and not held_out.takes_tokens
        and held_out.num_examples < MIN_PREDICTIONS
    )
    if not (is_per_example or is_too_short):
        return None
    chosen = _list_choosing_inputs(config, prober.examples, loaded, held_out)
    run.reporter.progress(0, None, "reading the evaluation examples")
    try:
        if isinstance(loaded, UserBatches):
            excluded = {int(inputs[BATCH_INDEX_KEY]) for inputs in chosen}
            # Batches are never split, so the last one may have to exceed the minimum.
            enough = MIN_PREDICTIONS + loaded.calls[0].size - 1
            count = MAX_EVAL_EXAMPLES if is_per_example else enough
            spread = read_spread_batches(loaded, checkpoint.model, excluded, count, config.seed)
            return spread if is_per_example or spread.num_examples > held_out.num_examples else None
        return _load_spread(config, checkpoint, loaded, chosen)
    except UserError as error:
        skip = f"--num-eval-sequences {DEFAULT_NUM_EVAL_SEQUENCES} reads only the first examples"
        raise UserError(error.message, f"{error.hint}; {skip}" if error.hint else skip) from error


def _predicts_once_per_example(prober: Prober) -> bool:
    if prober.kind == "words":
        return False
    examples = prober.examples
    first = examples.inputs[0]
    size = examples.get_call(first).size if isinstance(examples, UserBatches) else 1
    with torch.no_grad():
        values = prober.forward(to_truncated_batch(first, 16)).values
    return values.dim() == 2 and len(values) == size


def _list_choosing_inputs(
    config: QuantizeConfig,
    calibration: CalibrationData,
    loaded: CalibrationData,
    held_out: CalibrationData,
) -> list[ModelInputs]:
    """Return the examples that choose a weight, a scale or a layer, here or in a probe."""
    if not config.eval_offset and any(name.endswith(".json") for name in config.keep):
        return list(loaded.inputs)  # a probe ranks the layers on the first examples
    chosen = list(loaded.inputs[: config.eval_offset])
    if config.is_calibrated:
        chosen += calibration.inputs
    if config.target_kl:
        chosen += held_out.inputs
    return chosen


def _load_spread(
    config: QuantizeConfig,
    checkpoint: Checkpoint,
    loaded: CalibrationData,
    chosen: Sequence[ModelInputs],
) -> CalibrationData | None:
    """Load examples from all over the data; None if they cannot be told from the chosen ones."""

    def load(count: int, **changes: Any) -> CalibrationData:
        settings: Any = dataclasses.replace(config, num_sequences=count, **changes)
        return load_calibration_data(settings, checkpoint)

    if chosen and loaded.num_packed_records is not None:
        if not loaded.num_packed_records:  # plain text, whose sequences can overlap in part
            return None
        # The count of records is approximate, because tokens can merge across their boundaries.
        chosen_ids = set(map(id, chosen))
        num_free = next(i for i, inputs in enumerate(loaded.inputs) if id(inputs) in chosen_ids)
        first = 0
        if num_free and "sampling" not in (loaded.source.usage or {}):
            first = max(0, (load(num_free, pack_rows=True).num_packed_records or 0) - 2)
        chosen = load(loaded.num_packed_records + 1, pack_rows=False).inputs[first:]
    excluded = set(map(_hash_inputs, chosen))
    examples = load(MAX_EVAL_EXAMPLES + len(chosen), sampling="spread", pack_rows=False)
    indices = [
        i for i, inputs in enumerate(examples.inputs) if _hash_inputs(inputs) not in excluded
    ]
    source = examples.source
    if excluded:  # a gate must not take these for the examples of an uncalibrated export
        source = mark_sampling(source, f"spread, without {len(excluded)} examples")
    # The notes on the columns are those of the calibration data, and a shortfall is expected.
    notes = tuple(note for note in examples.notes if note.startswith("--sampling spread can"))
    selected = examples.select(indices[:MAX_EVAL_EXAMPLES])
    return dataclasses.replace(selected, source=source, notes=notes)


def _hash_inputs(inputs: ModelInputs) -> str:
    return hash_arrays(tensor.numpy() for tensor in inputs.values())

"""`mlscale quant quantize`: a checkpoint whose matrices are integers, and the model of it."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.allocator import return_freed_memory
from mlscale.core.devices import choice_in_words
from mlscale.core.errors import UserError
from mlscale.quant.analysis.damage import compare, parts_of
from mlscale.quant.analysis.prober import Prober, Steps
from mlscale.quant.calibration.examples import shortened
from mlscale.quant.calibration.load import examples_of
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.degradation import compute_logit_error, find_severe_degradation
from mlscale.quant.quantize.export import export
from mlscale.quant.quantize.formats import check_format, prepare, select_format, without_few
from mlscale.quant.quantize.gguf import round_as_gguf
from mlscale.quant.quantize.keep import choose
from mlscale.quant.quantize.matrices import CALIBRATED, quantise
from mlscale.quant.quantize.plan import compare_rounded, plan
from mlscale.quant.quantize.replacement import find_irreplaceable
from mlscale.quant.quantize.results import Done, num_bytes_of, result_of
from mlscale.quant.quantize.task import Trial, read_task
from mlscale.quant.quantize.transforms import Reference, note_skipped
from mlscale.quant.runtime.compressed import METHOD
from mlscale.quant.runtime.convert import round_others
from mlscale.quant.runtime.packing import kernel_in_words

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.quant.analysis.forward import Output
    from mlscale.quant.calibration.examples import Batch, Examples
    from mlscale.quant.linears import Linear
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig

MAX_VERIFICATION_TOKENS = 256
NUM_LOADERS = 2
"""Progress steps of the verification."""


def run(config: QuantizeConfig, run: Run) -> Result:
    """Quantize a checkpoint, compare it with the original, then save and verify the export.

    Raises:
        UserError: The checkpoint, the examples, a name or a target cannot be used, or nothing
            would be quantized.
        WorkFailed: The model's values are not finite, the disk is full, or verification fails.
    """
    # The checkpoint, what both models are compared on, and what the model makes of it before
    checkpoint = read_checkpoint(config, run)
    if checkpoint.model is None:
        raise UserError(
            f"{config.ckpt} cannot be quantised without its model: {checkpoint.why_no_model}"
        )
    check_format(config, checkpoint, run)
    task = read_task(config.task, checkpoint, config.length) if config.task else None
    checked, calibration = _examples(config, checkpoint, run)
    steps = Steps(run)
    prober = Prober(checkpoint.model, calibration, batch_tokens=config.batch_tokens, tell=steps)
    reference = Reference(prober)
    batches = list(checked.batches(config.batch_tokens))
    # Without held-out examples, one calibration example still reveals severe degradation
    sample = checked if batches else calibration.split(1)[0]
    sample_batches = batches or list(sample.batches(config.batch_tokens))

    # Integers in place of matrices, and the output again
    num_bytes_before = num_bytes_of(checkpoint.model)
    exact = _outputs(prober, sample_batches)
    trial = Trial(task, prober.forward) if task else None
    done = _quantise(config, prober, reference, steps, run, batches, exact)
    sample_row, logit_error = _compare_outputs(prober, sample_batches, exact)
    row = sample_row if batches else None
    tried = trial.row() if trial else None
    if row and config.target_kl and row["damage"] > config.target_kl:
        run.note(f"the damage of the finished model, {row['damage']:.2g}, is above the target")
    degradation = find_severe_degradation(sample_row, logit_error, tried)
    if degradation:
        run.note(f"severe degradation: {'; '.join(degradation)}")

    # Save the model, reload it as its consumers will, and compare
    del exact, reference
    return_freed_memory()
    inputs = shortened(sample.inputs[0], MAX_VERIFICATION_TOKENS)
    verification = export(config, run, checkpoint, done, inputs, steps)
    return result_of(
        run,
        config,
        checkpoint,
        done,
        num_bytes_before=num_bytes_before,
        compared_on=checked,
        row=row,
        tried=tried,
        degradation=degradation,
        verification=verification,
    )


def _examples(
    config: QuantizeConfig, checkpoint: Checkpoint, run: Run
) -> tuple[Examples, Examples]:
    """Return examples to compare both models on, and others to calibrate on."""
    number = config.sequences + config.check_sequences
    examples = examples_of(dataclasses.replace(config, sequences=number), checkpoint, run.reporter)
    for note in examples.notes:
        run.note(note)
    checked, calibration = examples.split(config.check_sequences)
    if calibration.inputs:
        return checked, calibration
    if config.scheme in CALIBRATED:
        run.note("the text is too short to be calibrated and compared on different parts")
    return checked, examples


def _quantise(
    config: QuantizeConfig,
    prober: Prober,
    reference: Reference,
    steps: Steps,
    run: Run,
    batches: Sequence[Batch],
    exact: Sequence[Output],
) -> Done:
    """Choose matrices, bits and format, and quantize the model."""
    # Which matrices, in which format, by which scheme each
    chosen, kept, skipped = choose(prober, config.keep, find_irreplaceable(prober, reference), run)
    note_skipped(skipped, run)
    chosen, others = without_few(config, prober.model, chosen, run)
    kept += others
    if config.has_target:
        steps.total += 2 * len(parts_of(prober.examples))  # backward passes, in 4 bit and in 8
    chosen_here = choice_in_words("float32", run.device)
    run.reporter.note(f"{chosen_here}; int8 is multiplied {kernel_in_words()}")
    schemes: dict[str, str] = dict.fromkeys((linear.name for linear in chosen), config.scheme)
    if config.has_target:
        schemes = plan(config, prober, chosen, batches, exact, run)
        kept += [one.name for one in chosen if one.name not in schemes]
        chosen = [one for one in chosen if one.name in schemes]
    form = select_format(config, prober, schemes, reference, run)
    if config.scheme == "smoothquant" and form == METHOD:
        steps.total += prober.num_batches()
    work = prepare(config, prober, chosen, form, reference, run)
    if work.scheme != config.scheme:
        schemes = dict.fromkeys(schemes, work.scheme)
    unsmoothed = list(work.skipped)
    is_calibrated = bool({config.scheme, *schemes.values()} & set(CALIBRATED))
    if is_calibrated:
        run.note(prober.examples.source.sentence())

    # What rounding to nearest would do, for schemes that claim to do better
    nearest = _compare_nearest(prober, chosen, schemes, batches, exact)

    # The work itself; what is no integer is rounded to 16 bit
    steps.total += len(chosen) + NUM_LOADERS
    if set(schemes.values()) & {"llm-int8", "smoothquant"}:
        steps.total += prober.num_batches()
    if work.form == "gguf":
        round_others(prober.model)  # all of them: blocks are made of what that leaves
        replaced, others = round_as_gguf(chosen, config.scheme)
        kept += others
    else:
        replaced, unscalable = quantise(
            prober,
            chosen,
            schemes,
            list(prober.examples.batches(config.batch_tokens)),
            alpha=config.alpha,
            run=run,
            tell=steps,
        )
        unsmoothed += unscalable
        round_others(prober.model)
    note_skipped(unsmoothed, run)
    return Done(
        form=work.form,
        schemes=schemes,
        replaced=replaced,
        kept=kept,
        heads=prober.coverage.heads,
        calibration=prober.examples if is_calibrated else None,
        nearest=nearest,
        skipped=[*skipped, *unsmoothed],
    )


def _compare_nearest(
    prober: Prober,
    chosen: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[Batch],
    exact: Sequence[Output],
) -> dict[str, Any] | None:
    """Return the metrics of round-to-nearest as a baseline for GPTQ; None without GPTQ."""
    if "gptq" not in schemes.values() or not batches:
        return None
    comparison = compare(prober.kind)
    compare_rounded(prober, chosen, schemes, batches, exact, comparison)
    return comparison.row()


@torch.inference_mode()
def _outputs(prober: Prober, batches: Sequence[Batch]) -> list[Output]:
    """Return what the model makes of the examples that both are compared on."""
    return [prober.forward(batch.inputs) for batch in batches]


@torch.inference_mode()
def _compare_outputs(
    prober: Prober, batches: Sequence[Batch], exact: Sequence[Output]
) -> tuple[dict[str, Any], float | None]:
    """Return the metrics of the quantized model, and the logit error of its first example."""
    comparison = compare(prober.kind)
    logit_error = None
    for index, (batch, before) in enumerate(zip(batches, exact, strict=True)):
        after = prober.lean_forward(batch.inputs)
        comparison.add(batch, before, after)
        if index == 0:
            logit_error = compute_logit_error(after, before)
    return comparison.row(), logit_error

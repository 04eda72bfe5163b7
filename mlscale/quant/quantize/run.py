"""`mlscale quant quantize`: a checkpoint whose matrices are integers, and the model of it."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import torch  # noqa: TID253 - nothing imports this early

from mlscale.core.allocator import return_freed_memory
from mlscale.core.devices import choice_in_words
from mlscale.core.errors import UserError
from mlscale.quant.examples.load import examples_of
from mlscale.quant.int8.compressed import METHOD
from mlscale.quant.int8.convert import round_others
from mlscale.quant.int8.packing import kernel_in_words
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probing.damage import compare, parts_of
from mlscale.quant.probing.prober import Prober, Steps
from mlscale.quant.quantize.formats import format_of, prepare, without_few
from mlscale.quant.quantize.gguf import round_as_gguf
from mlscale.quant.quantize.keep import choose
from mlscale.quant.quantize.matrices import CALIBRATED, quantise
from mlscale.quant.quantize.outcome import Done, num_bytes_of, result_of, save
from mlscale.quant.quantize.plan import compare_rounded, plan
from mlscale.quant.quantize.task import Trial, read_task

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.quant.examples.examples import Batch, Examples
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.probing.forward import Output
    from mlscale.quant.quantize.config import QuantizeConfig


def run(config: QuantizeConfig, run: Run) -> Result:
    """Quantise a checkpoint, compare both models, and write the quantised one into the run.

    Raises:
        UserError: The checkpoint, the examples, a name or a target cannot be used, or nothing
            would be quantised.
        WorkFailed: The exact model's numbers are not finite, or the disk is full.
    """
    # The checkpoint, what both models are compared on, and what the model makes of it before
    checkpoint = read_checkpoint(config, run)
    if checkpoint.model is None:
        raise UserError(
            f"{config.ckpt} cannot be quantised without its model: {checkpoint.why_no_model}"
        )
    task = read_task(config.task, checkpoint, config.length) if config.task else None
    checked, calibration = _examples(config, checkpoint, run)
    steps = Steps(run)
    prober = Prober(checkpoint.model, calibration, batch_tokens=config.batch_tokens, tell=steps)
    batches = list(checked.batches(config.batch_tokens))

    # Integers in place of matrices, and the output again
    num_bytes_before = num_bytes_of(checkpoint.model)
    exact = _outputs(prober, batches)
    trial = Trial(task, prober.forward) if task else None
    done = _quantise(config, prober, steps, run, batches, exact)
    row = _compared(prober, batches, exact)
    tried = trial.row() if trial else None
    if row and config.target_kl and row["damage"] > config.target_kl:
        run.note(f"the damage of the finished model, {row['damage']:.2g}, is above the target")

    # The quantised model on disk, and the result
    del exact
    return_freed_memory()
    if run.path is not None:
        save(config, run, checkpoint, done)
    return result_of(
        run, config, checkpoint, done,
        num_bytes_before=num_bytes_before, compared_on=checked, row=row, tried=tried,
    )  # fmt: skip


def _examples(
    config: QuantizeConfig, checkpoint: Checkpoint, run: Run
) -> tuple[Examples, Examples]:
    """Return examples to compare both models on, and others to calibrate on."""
    number = config.sequences + config.check_sequences
    examples = examples_of(dataclasses.replace(config, sequences=number), checkpoint)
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
    steps: Steps,
    run: Run,
    batches: Sequence[Batch],
    exact: Sequence[Output],
) -> Done:
    """Choose matrices, bits and format, and quantise the model."""
    # Which matrices, in which format, by which scheme each
    chosen, kept = choose(prober.coverage, config.keep, run)
    chosen, others = without_few(config, prober.model, chosen, run)
    kept += others
    form = format_of(config, prober.model, chosen, run)
    if config.scheme == "smoothquant" and form == METHOD:
        steps.total += prober.num_batches()
    if config.has_target:
        steps.total += 2 * len(parts_of(prober.examples))  # backward passes, in 4 bit and in 8
    chosen_here = choice_in_words("float32", run.device)
    run.reporter.note(f"{chosen_here}; int8 is multiplied {kernel_in_words()}")
    work = prepare(config, prober, chosen, form, run)
    schemes = dict.fromkeys((one.name for one in chosen), work.scheme)
    if config.has_target:
        schemes = plan(config, prober, chosen, batches, exact, run)
        kept += [one.name for one in chosen if one.name not in schemes]
        chosen = [one for one in chosen if one.name in schemes]
    is_calibrated = bool({config.scheme, *schemes.values()} & set(CALIBRATED))
    if is_calibrated:
        run.note(prober.examples.source.sentence())

    # What rounding to nearest would do, for schemes that claim to do better
    nearest = None
    if "gptq" in schemes.values() and batches:
        beside = compare(prober.kind)
        compare_rounded(prober, chosen, schemes, batches, exact, beside)
        nearest = beside.row()

    # The work itself; what is no integer is rounded to 16 bit
    steps.total += len(chosen)
    if set(schemes.values()) & {"llm-int8", "smoothquant"}:
        steps.total += prober.num_batches()
    if work.form == "gguf":
        round_others(prober.model)  # all of them: blocks are made of what that leaves
        replaced, others = round_as_gguf(chosen, config.scheme)
        kept += others
    else:
        replaced = quantise(
            prober, chosen, schemes, list(prober.examples.batches(config.batch_tokens)),
            alpha=config.alpha, run=run, tell=steps,
        )  # fmt: skip
        round_others(prober.model)
    return Done(
        form=work.form,
        schemes=schemes,
        replaced=replaced,
        kept=kept,
        heads=prober.coverage.heads,
        calibration=prober.examples if is_calibrated else None,
        nearest=nearest,
    )


@torch.inference_mode()
def _outputs(prober: Prober, batches: Sequence[Batch]) -> list[Output]:
    """Return what the model makes of the examples that both are compared on."""
    return [prober.forward(batch.inputs) for batch in batches]


@torch.inference_mode()
def _compared(
    prober: Prober, batches: Sequence[Batch], exact: Sequence[Output]
) -> dict[str, Any] | None:
    """Return what changed in the model's output, None where it was not run."""
    comparison = compare(prober.kind)
    for batch, before in zip(batches, exact, strict=True):
        comparison.add(batch, before, prober.lean_forward(batch.inputs))
    return comparison.row() if batches else None

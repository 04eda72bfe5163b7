"""`mlscale quant probe`: which matrices of a checkpoint int8 would hurt, why, and what to do."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.devices import choice_in_words
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_digest, track_inputs
from mlscale.core.results import Result
from mlscale.quant.analysis.damage import PREDICTED, parts_of
from mlscale.quant.analysis.outputs import BITSANDBYTES
from mlscale.quant.analysis.prober import JUDGED, Prober, Steps
from mlscale.quant.analysis.sweep import sweep
from mlscale.quant.calibration.load import examples_of
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.factory import load_custom_model
from mlscale.quant.custom.forward import make_custom_forward
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.advice import advise
from mlscale.quant.probe.results import (
    coverage_table,
    layer_rows,
    metrics_of,
    outlier_rows,
    protocol_of,
    site_rows,
)
from mlscale.quant.probe.weights import probe_weights, weight_metrics, weight_tables
from mlscale.quant.schemes.registry import DEFAULT_SCHEMES, FULL_SCHEMES

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.quant.analysis.outputs import OutputPass
    from mlscale.quant.calibration.examples import Examples
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.probe.config import ProbeConfig

WHOLE_MODEL = ("w8a8", "llm-int8", "smoothquant")
WHOLE_MODEL_FULL = (
    "w8",
    "a8",
    *WHOLE_MODEL,
    "per-tensor",
    "hadamard",
    "fp8",
    "w4-column",
    "w4-group",
)
BY_RATIO = "output SQNR under w8a8"


def run(config: ProbeConfig, run: Run) -> Result:
    """Probe a checkpoint, or its weights alone where its model is not known.

    Raises:
        UserError: The checkpoint or the text cannot be used, or no matrix is covered.
        WorkFailed: The exact model's numbers are not finite.
    """
    track_inputs([config.text, config.images, config.audio, config.model_config])
    examples: Examples | None = None
    if config.model_factory:
        checkpoint, examples = load_custom_model(config, run)
    else:
        checkpoint = read_checkpoint(config, run, weights_only=config.weights_only)
    if checkpoint.model is None:
        run.note(f"weights only: {checkpoint.why_no_model}")
        result = probe_weights(checkpoint, run)
    else:
        examples = examples or examples_of(config, checkpoint, run.reporter)
        track_digest("the probe data", examples.source.sha256)
        for note in (*examples.notes, examples.source.sentence()):
            run.note(note)
        run.reporter.note(choice_in_words("float32", run.device))
        result = probe_model(config, run, checkpoint, examples)
    if config.report and run.path is not None:
        from mlscale.quant.probe.report.page import write_report

        write_report(run, result)
    return result


def probe_model(
    config: ProbeConfig, run: Run, checkpoint: Checkpoint, examples: Examples
) -> Result:
    """Probe the model of a checkpoint on examples.

    Raises:
        UserError: No matrix is covered, or the model does not run on the examples.
        WorkFailed: The exact model's numbers are not finite.
    """
    assert checkpoint.model is not None  # noqa: S101 - the caller looked
    steps = Steps(run)
    forward = None
    if isinstance(examples, UserBatches):
        forward = make_custom_forward(checkpoint.model, examples, config.model_output, run)
    prober = Prober(
        checkpoint.model, examples, batch_tokens=config.batch_tokens, tell=steps, forward=forward
    )
    if not any(prober.wiring.calls.values()):
        raise UserError(
            f"the forward pass of {type(checkpoint.model).__name__} used none of its linear or "
            "convolution layers in a way that can be measured",
            "layers must be applied by F.linear, F.conv1d, F.conv2d or a matrix product",
        )
    schemes = FULL_SCHEMES if config.full else DEFAULT_SCHEMES
    whole = WHOLE_MODEL_FULL if config.full else WHOLE_MODEL
    steps.total = (2 + len(whole)) * prober.num_batches() + len(parts_of(examples)) + 1
    weights = weight_tables(checkpoint)
    steps("weight statistics")

    # What matrices are fed; then what comes out of them, and of the model, when they are rounded
    calibration = prober.calibrate()
    outputs, comparisons = prober.measure(
        calibration, schemes=(*schemes, BITSANDBYTES), whole=whole
    )

    # Matrices by the damage that rounding each alone does: predicted, and measured if asked for
    scores, ranking = _scores(prober, outputs, run, config.seed)
    rows = layer_rows(prober, calibration, outputs, scores, floor_db=config.floor_db)
    additivity = None
    if config.sweep:
        additivity = sweep(prober, calibration, rows, run, config.sweep_sequences)

    # What to do about the worst, and what those are fed
    advice = advise(
        prober, calibration, rows, run, target=config.target_kl, floor_db=config.floor_db
    )
    worst = site_rows(rows, prober.wiring.groups(), JUDGED, examples.num_examples)
    maps = prober.excerpts([row["name"] for row in worst])

    coverage = coverage_table(prober.coverage, rows)
    if unseen := coverage["unseen"]:
        share = coverage["unseen_weights"] / coverage["covered_weights"]
        run.note(
            f"{len(unseen)} matrices ({100 * share:.1f} % of covered weights) were never used, "
            f"{unseen[0]} among them: nothing is known of their inputs"
        )
    tables = {
        "layers": rows,
        "model": [{"scheme": name, **one.row()} for name, one in comparisons.items()],
        "outliers": outlier_rows(calibration.inputs),
        "massive": calibration.residual.massive(),
        "residual": calibration.residual.largest(),
        "sites": [{"name": name, **one} for name, one in maps.items()],
        "advice": advice,
        "coverage": coverage,
        "additivity": additivity,
        **weights,
    }
    return Result(
        study=run.study,
        metrics=metrics_of(tables, examples.num_examples) | weight_metrics(prober.coverage),
        protocol=protocol_of(checkpoint, examples, prober, ranking=ranking, schemes=schemes),
        tables=tables,
    )


def _scores(
    prober: Prober, outputs: OutputPass, run: Run, seed: int
) -> tuple[dict[str, float], str]:
    """Return what matrices are ranked by, by name, and what that is."""
    try:
        return prober.predict(seed=seed), PREDICTED
    except (RuntimeError, UserError) as error:
        run.note(f"no gradients, so matrices are ranked by {BY_RATIO}: {error}")
        ratios = {name: one.db() for name, one in outputs.by_name.items()}
        return {name: -one.get(JUDGED, float("inf")) for name, one in ratios.items()}, BY_RATIO

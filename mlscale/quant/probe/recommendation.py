"""Measure the candidate exports, choose one of them, and format the commands that write them."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

from mlscale.core.config.fields import get_display_name
from mlscale.core.report.numbers import format_percent
from mlscale.core.runs.run import Run
from mlscale.core.system.shell import format_shell_command
from mlscale.quant.analysis.calibration import CalibrationStats, calibrate
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.measurement import Candidate, compare_candidates
from mlscale.quant.analysis.model_error import ModelComparison, UnknownOutputComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import MeasuredModelRow, RecommendationTable, VerdictRow
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.evidence import is_default_data
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.options import CalibrationOptions, CheckpointConfig, ModuleOptions
from mlscale.quant.probe.advice import KEEP_FILE
from mlscale.quant.probe.budget import Int8Layout
from mlscale.quant.probe.comparison import KnownOutputs, SimulatedExport, compare_exports
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.evaluation_data import EvaluationData, have_same_inputs
from mlscale.quant.probe.verdict import judge_plain_int8
from mlscale.quant.quantize.config import DEFAULT_NUM_EVAL_SEQUENCES
from mlscale.quant.quantize.degradation import measure_severity
from mlscale.quant.quantize.fallback import MAX_SEVERITY
from mlscale.quant.quantize.layer_schemes import assign_schemes
from mlscale.quant.quantize.module_plan import WeightOnlyParameter
from mlscale.quant.quantize.simulation import simulate_export, unfuse_layers
from mlscale.quant.schemes.declarations import (
    DEFAULT_SCHEMES,
    EXPORT_SCHEMES,
    FULL_SCHEMES,
    PRIMARY_SCHEME,
    REMEDY_SCHEMES,
    SCHEMES,
    W8,
)
from mlscale.quant.structure.linears import EMBEDDING_AND_HEAD_REASONS

WITH_KEPT_LAYERS = "recommended"
"""The row of w8a8 with the recommended layers in 16 bits."""
FULL_EXPORT_SCHEMES = tuple(
    name for name in FULL_SCHEMES if name in EXPORT_SCHEMES and name not in DEFAULT_SCHEMES
)
"""The export schemes that only `--full` measures."""
SEVERE_ERROR_FACTOR = 20
"""Beyond this multiple of the negligible error, integer computation is not worth its speed."""
MAX_W8_ERROR_FRACTION = 0.25
"""To be worth the speed that it gives up, w8 must leave at most this fraction of a severe error."""


class Export(NamedTuple):
    """A model that `quant quantize` can write: a scheme, and the layers that stay in 16 bits."""

    scheme: str
    kept: tuple[str, ...] = ()

    @property
    def format(self) -> str:
        """The value of `--format`. compressed-tensors smooths only the layers after a norm."""
        return "mlscale" if SCHEMES[self.scheme].smooths else "auto"


def _get_export(row: str, kept: Sequence[str]) -> Export:
    return Export(PRIMARY_SCHEME, tuple(kept)) if row == WITH_KEPT_LAYERS else Export(row)


def choose_export(exports: Mapping[str, Export], errors: Mapping[str, float]) -> str:
    """Return the export with the least error among those that compute in integers.

    The first of several with equal errors is chosen, so list the simplest first.
    """
    names = [name for name, export in exports.items() if SCHEMES[export.scheme].computes_in_int8]
    return min(names, key=lambda name: math.inf if math.isnan(errors[name]) else errors[name])


@dataclasses.dataclass(frozen=True, slots=True)
class RecommendationEvaluator:
    """Measures the exports of a model.

    Args:
        prober: Holds the model.
        calibration: Statistics from the first pass.
        layout: The layers that the export quantizes.
        probed: The end-to-end error of w8a8 on the calibration data.
        weight_bytes: Memory for the quantized layers of a Transformers model.
        references: Provides the outputs of the unquantized model.
        to_logits: Reads an output of an unknown kind as logits.
    """

    prober: Prober
    calibration: CalibrationStats
    layout: Int8Layout
    probed: ModelComparison
    weight_bytes: int
    references: KnownOutputs
    to_logits: Callable[[ForwardOutput], ForwardOutput] | None
    _plain_results: list[tuple[CalibrationData, ModelComparison]] = dataclasses.field(
        default_factory=list
    )

    def evaluate(
        self, config: ProbeConfig, checkpoint: Checkpoint, kept: Sequence[str], data: EvaluationData
    ) -> RecommendationTable:
        """Build the `recommendation` table for the layers to keep in 16 bits."""
        layout = self.layout
        others = data.select_others()
        schemes = (*REMEDY_SCHEMES, *(FULL_EXPORT_SCHEMES if config.full else ()))
        names = [PRIMARY_SCHEME, WITH_KEPT_LAYERS] if data.is_held_out else [PRIMARY_SCHEME]
        names += (name for name in schemes if others.inputs or not SCHEMES[name].calibration)
        exports = {name: _get_export(name, kept) for name in names}
        calibration = self._calibrate(others) if others.inputs else self.calibration
        selected = data.examples.select(data.indices)
        comparisons = self._compare(selected, list(exports.values()), calibration)
        errors = {
            name: comparisons[export].estimate_error(range(selected.num_examples))
            for name, export in exports.items()
        }
        if not layout.quantizes_any(kept):  # `quant quantize` would have nothing to do
            exports.pop(WITH_KEPT_LAYERS, None)
        best = choose_export(exports, {name: error.value for name, error in errors.items()})
        if (limit := self._find_w8_limit(errors[best].value)) is not None:
            (comparison,) = self._compare(selected, [Export(W8.name)], calibration).values()
            errors[W8.name] = comparison.estimate_error(range(selected.num_examples))
            best = W8.name if errors[W8.name].value < limit else best

        sizes = {PRIMARY_SCHEME: 0, WITH_KEPT_LAYERS: layout.count_extra_bytes(kept)}
        models: dict[str, MeasuredModelRow] = {
            name: {
                "bytes": layout.plain_bytes + sizes[name] if name in sizes else None,
                "error": error.value,
                "ci95": error.ci95,
            }
            for name, error in errors.items()
        }
        acceptable_error = config.target_kl or self.probed.negligible_error
        verdict: VerdictRow = {"status": "not good enough", "reason": None}
        if errors[PRIMARY_SCHEME].value <= acceptable_error:
            is_known = self._is_exported_as_probed and layout.module_plan is None
            compare = functools.partial(
                self._compare_plain, known=self.probed if is_known else None
            )
            verdict = judge_plain_int8(config, checkpoint, self.prober, self.probed, compare)
        if self.to_logits is not None:
            as_logits = self.prober.read_as_logits(self.to_logits)
            verdict = self._reconcile_readings(config, checkpoint, data, verdict, as_logits)
        weight_only = layout.module_plan.weight_only if layout.module_plan else ()
        is_transformers_export = layout.is_exportable and layout.module_plan is None
        table: RecommendationTable = {
            "keep": list(kept),
            "unsupported": layout.unsupported,
            "examples": selected.num_examples,
            "is_held_out": data.is_held_out,
            "models": models,
            "best": best,
            "formats": ["compressed-tensors", "mlscale"] if is_transformers_export else ["mlscale"],
            "acceptable_error": acceptable_error,
            "verdict": verdict,
            "weight_only": [weight.name for weight in weight_only],
            "weight_only_fraction": self._compute_weight_only_fraction(weight_only),
            "compares_schemes": self._is_exported_as_probed,
        }
        if outputs := comparisons[Export(PRIMARY_SCHEME)].row().get("outputs"):
            table["outputs"] = outputs
        return table

    def format_commands(
        self, config: ProbeConfig, table: RecommendationTable, data: EvaluationData, run: Run
    ) -> dict[str, Any]:
        """Return the protocol's entries with the commands that write the models of the table."""
        commands = {}
        for name in table["models"] if self.layout.is_exportable else ():
            export = _get_export(name, table["keep"])
            has_keep_file = run.path is not None or not export.kept
            if has_keep_file and self.layout.quantizes_any(export.kept):
                commands[name] = self._format_command(config, data, export, run.path)
        return {
            "quantize_command": commands.get(table["best"]),
            "row_commands": commands,
            "scheme_commands": {
                name: command for name, command in commands.items() if name in FULL_EXPORT_SCHEMES
            },
        }

    def _reconcile_readings(
        self,
        config: ProbeConfig,
        checkpoint: Checkpoint,
        data: EvaluationData,
        as_features: VerdictRow,
        prober: Prober,
    ) -> VerdictRow:
        """Judge an output of an unknown kind as logits too, with a prober that reads it so.

        Returns:
            The verdict on it as features, or "undecided" if that differs.
        """

        def compare(examples: CalibrationData) -> ModelComparison:
            return cast("UnknownOutputComparison", self._compare_plain(examples)).as_logits

        probed = compare(prober.examples)
        if data.examples is prober.examples:
            error = probed.estimate_error(data.list_numbers()).value
        else:
            error = compare(data.examples.select(data.indices)).quantization_error
        as_logits: VerdictRow = {"status": "not good enough", "reason": None}
        if error <= (config.target_kl or probed.negligible_error):
            as_logits = judge_plain_int8(config, checkpoint, prober, probed, compare)
        # Embeddings and regressors often have one largest value, which withholds only this reading.
        if as_logits["status"] in (as_features["status"], "withheld"):
            return as_features
        changed = format_percent(1 - (probed.row()["top1"] or 0.0), 2)
        features, logits = (
            "has no verdict" if row["status"] == "withheld" else f"is {row['status']}"
            for row in (as_features, as_logits)
        )
        reason = (
            f"plain int8 {features} if the outputs are features, but {logits} if they are logits "
            f"({changed} of the top predictions change); choose with --model-output"
        )
        return {"status": "undecided", "reason": reason}

    @property
    def _is_exported_as_probed(self) -> bool:
        """Whether the export computes the same as the probe's simulation of a scheme."""
        layout = self.layout
        has_weight_only = layout.module_plan is not None and layout.module_plan.weight_only
        return not (layout.unsupported or has_weight_only)

    def _find_w8_limit(self, error: float) -> float | None:
        """Return the error below which w8 is the better export, or None if it cannot be.

        Args:
            error: That of the best export with int8 activations.
        """
        error = math.inf if math.isnan(error) else error
        work = {
            layer: layer.num_weights * self.calibration.inputs.by_name[name].num_rows
            for name, layer in self.prober.linears.items()
        }
        # Convolutions compute in floating point under every scheme, so w8 costs little speed.
        if 2 * sum(work[layer] for layer in work if layer.is_convolution) > sum(work.values()):
            return error
        is_severe = error > SEVERE_ERROR_FACTOR * self.probed.negligible_error
        return MAX_W8_ERROR_FRACTION * error if is_severe else None

    def _calibrate(self, examples: CalibrationData) -> CalibrationStats:
        """Return the statistics of some examples, from the first pass if it has collected them."""
        if have_same_inputs(examples, self.prober.examples):
            return self.calibration
        if have_same_inputs(examples, self.prober.examples.split_in_half()[0]):
            return self.calibration.halves[0]
        return calibrate(self.prober.with_examples(examples))

    def _compare_plain(
        self, examples: CalibrationData, known: ModelComparison | None = None
    ) -> ModelComparison:
        """Measure the plain int8 export. `known` is its result on the calibration data, if any."""
        if examples is self.prober.examples and known is not None:
            return known
        for measured, comparison in self._plain_results:
            if have_same_inputs(examples, measured):
                return comparison
        plain = Export(PRIMARY_SCHEME)
        return self._compare(examples, [plain], self.calibration)[plain]

    def _compare(
        self, examples: CalibrationData, exports: Sequence[Export], calibration: CalibrationStats
    ) -> dict[Export, ModelComparison]:
        """Measure each export once, in the batches that `quant quantize` forms."""
        prober = self.prober
        batches = prober.list_batches(examples)
        references = self.references.find_or_compute(batches)
        comparisons = {export: ModelComparison(prober.kind) for export in exports}
        plain = Export(PRIMARY_SCHEME)
        if self.to_logits is not None and plain in comparisons:
            comparisons[plain] = UnknownOutputComparison(self.to_logits)
        if self.layout.is_exportable:
            simulated = [
                SimulatedExport(x.scheme, functools.partial(self._simulate, x, calibration), result)
                for x, result in comparisons.items()
            ]
            compare_exports(prober, batches, references, simulated)
        else:  # the model may be the caller's, and its layers may not be replaceable
            candidates = []
            for export, result in comparisons.items():
                handler = calibration.make_quantizing_handler(export.scheme, export.kept)
                outputs = prober.iter_outputs(batches, handler)
                candidates.append(Candidate(export.scheme, outputs, result))
            compare_candidates(prober, batches, candidates, references)
        if plain in comparisons:
            self._plain_results.append((examples, comparisons[plain]))
        return comparisons

    @contextlib.contextmanager
    def _simulate(self, export: Export, calibration: CalibrationStats) -> Iterator[None]:
        model = self.prober.model
        scheme = export.scheme
        if plan := self.layout.module_plan:
            assigned = assign_schemes(scheme, *plan.select(export.kept))
            with simulate_export(model, assigned, calibration, max_bytes=sys.maxsize):
                yield
            return
        unquantized = self.layout.list_unquantized(scheme, export.kept, export.format)
        with (
            unfuse_layers(model, self.prober.linears.keys() - unquantized) as linears,
            simulate_export(
                model, assign_schemes(scheme, linears), calibration, max_bytes=self.weight_bytes
            ),
        ):
            yield

    def _compute_weight_only_fraction(self, weights: Sequence[WeightOnlyParameter]) -> float:
        coverage = self.prober.coverage
        tables = {x.name for x in coverage.excluded if x.reason in EMBEDDING_AND_HEAD_REASONS}
        count = sum(weight.parameter.numel() for weight in weights if weight.name not in tables)
        return count / (coverage.covered_weights + coverage.unsupported_weights)

    def _format_command(
        self, config: ProbeConfig, data: EvaluationData, export: Export, run_dir: Path | None
    ) -> str:
        """Return the command that writes an export and evaluates it on `data`."""
        arguments = list_quantize_arguments(config)
        # By default, convolutions would get w8, and a large error would keep further layers.
        quantized = self.prober.linears.keys() - set(self.layout.unsupported)
        has_convolutions = any(self.prober.linears[name].is_convolution for name in quantized)
        is_large = self.prober.kind != "words" and any(
            measure_severity(comparison.row()) > MAX_SEVERITY
            for _, comparison in self._plain_results
        )
        if export.scheme != PRIMARY_SCHEME or has_convolutions or is_large:
            arguments += ["--scheme", export.scheme]
        if export.format != "auto":
            arguments += ["--format", export.format]
        if export.kept and run_dir is not None:
            arguments += ["--keep", str(run_dir / KEEP_FILE)]
        # Examples other than text depend on their number.
        needs_others = SCHEMES[export.scheme].calibration or data.examples.kind not in (
            "text",
            "ids",
        )
        if needs_others and (num_others := len(data.select_others().inputs)):
            arguments += ["--num-sequences", str(num_others)]
        # Without a count, a model with few predictions would be evaluated on further examples.
        may_take_more = self.prober.kind != "words" and not is_default_data(config)
        if len(data.indices) != DEFAULT_NUM_EVAL_SEQUENCES or may_take_more:
            arguments += ["--num-eval-sequences", str(len(data.indices))]
        if data.indices.start:
            arguments += ["--eval-offset", str(data.indices.start)]
        return format_shell_command(arguments)


def list_quantize_arguments(config: ProbeConfig) -> list[str]:
    """Return the start of a `quant quantize` command for the probe's model and data."""
    arguments = ["mlscale", "quant", "quantize"]
    shared = (CheckpointConfig, ModuleOptions, CalibrationOptions)
    for field in (field for options in shared for field in dataclasses.fields(options)):
        value = getattr(config, field.name)
        if value != field.default and field.metadata["flag"]:
            arguments += [get_display_name(field), *([] if value is True else [str(value)])]
    return arguments

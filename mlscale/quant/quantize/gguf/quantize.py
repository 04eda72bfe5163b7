"""Quantize a model for GGUF with `--gguf-type`, `--scheme gptq`, a target or a template."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from torch import Tensor

from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.measurement import accumulate_error
from mlscale.quant.analysis.model_error import make_error_accumulator
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.quantize.allocation import SizeErrorFrontier
from mlscale.quant.quantize.formats.base import ExportFormat, QuantizationSummary
from mlscale.quant.quantize.gguf.accounting import (
    describe_accounting,
    find_uncalibrated,
    tabulate_experts,
)
from mlscale.quant.quantize.gguf.contents import EncodedFile
from mlscale.quant.quantize.gguf.encoder import GgufEncoder
from mlscale.quant.quantize.gguf.matrices import (
    Matrix,
    Piece,
    count_pieces,
    decode_weight,
    group_by_weight,
)
from mlscale.quant.quantize.gguf.selection import (
    list_candidates,
    search_for_kl,
    select_uniform_types,
)
from mlscale.quant.quantize.gguf.statistics import CalibrationInputs
from mlscale.quant.quantize.gguf.weights import use_weights
from mlscale.quant.quantize.rows import GgufTable, GgufTensorRow
from mlscale.quant.quantize.transforms import ReferenceOutput
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES

NUM_CURVE_POINTS = 128


class GgufQuantizer:
    """Selects a type for each matrix, encodes it and gives the model the decoded values.

    Args:
        encoder: Encodes the matrices, and holds the config, model and run that they belong to.
    """

    def __init__(self, encoder: GgufEncoder) -> None:
        self._encoder = encoder
        self._config = encoder.config
        self._prober = encoder.prober
        self._layout = encoder.layout
        self._progress = encoder.progress
        self._run = encoder.run

    def quantize(
        self,
        export_format: ExportFormat,
        fingerprint: str,
        batches: Sequence[CalibrationBatch],
        reference_outputs: Sequence[ForwardOutput],
    ) -> tuple[QuantizationSummary, EncodedFile]:
        """Quantize the model in place, and return its summary and the file to write.

        Args:
            export_format: The format that writes the file.
            fingerprint: Hash of the model and the calibration data.
            batches: Held-out batches, on which `--target-kl` is measured.
            reference_outputs: Outputs of the unquantized model on `batches`.

        Raises:
            UserError: The KL target cannot be reached, or `--reuse-errors` does not match.
            WorkFailed: The model's values are not finite, or the disk is full.
        """
        config = self._config
        prober = self._prober
        run = self._run
        ReferenceOutput(prober)  # raises an error that names the layer if activations overflow
        if config.uses_gptq:
            run.note(prober.examples.source.format_summary())
        self._progress.total += count_pieces(self._layout.matrices)
        errors = {}
        frontier = None
        if config.has_target:
            errors = self._encoder.get_errors(fingerprint)
            candidates = [list_candidates(item, errors[item]) for item in self._layout.selected]
            frontier = SizeErrorFrontier(candidates, self._layout.fixed_bytes)
            types = self._select_for_target(frontier, batches, reference_outputs)
        else:
            type_name = config.gguf_type or EXPORT_SCHEMES[config.main_scheme].gguf_type
            types = select_uniform_types(self._layout.selected, type_name, run)
        half_type = "BF16" if config.gguf_type == "BF16" else "F16"
        types = dict.fromkeys(self._layout.matrices, half_type) | types
        packed = self._encoder.encode(types)
        records = self._overwrite_weights(types, packed)
        types = {
            matrix: matrix.to_tensor(name, packed).with_exact_half_type().type_name
            for matrix, name in types.items()
        }
        inputs = (
            {piece: self._encoder.inputs[piece] for piece in packed} if config.uses_gptq else None
        )
        table = self._build_table(types, errors, frontier, inputs or {})
        for note in describe_accounting(table, self._layout):
            run.note(note)
        if config.gguf_type == "F16" and (count := Counter(types.values())["BF16"]):
            run.note(f"{count} of {len(types)} matrices use BF16, because they do not fit float16")
        summary = QuantizationSummary(
            export_format=export_format,
            schemes={
                weight.name: "+".join(dict.fromkeys(names.values()))
                for weight, names in group_by_weight(types).items()
            },
            replaced=records,
            kept=list(
                {matrix.name: None for matrix, name in types.items() if name not in BLOCK_TYPES}
            ),
            heads=(),
            calibration=prober.examples if config.uses_gptq else None,
            rtn_baseline=None,
            skipped=(),
            experts=tabulate_experts(prober.coverage, packed, inputs),
            gguf=table,
        )
        return summary, EncodedFile(self._layout.contents, types, packed)

    def _select_for_target(
        self,
        frontier: SizeErrorFrontier,
        batches: Sequence[CalibrationBatch],
        reference_outputs: Sequence[ForwardOutput],
    ) -> dict[Matrix, str]:
        def get_types(index: int) -> dict[Matrix, str]:
            return dict(
                zip(self._layout.selected, (item.name for item in frontier[index]), strict=True)
            )

        def measure_kl(index: int) -> float:
            types = dict.fromkeys(self._layout.matrices, "F16") | get_types(index)
            self._progress.total += count_pieces(types)
            packed = self._encoder.encode(types)
            kl = make_error_accumulator(self._prober.kind)
            weights = {
                weight: decode_weight(weight, pieces, packed)
                for weight, pieces in group_by_weight(types).items()
            }
            with use_weights(weights):
                accumulate_error(self._prober, kl, batches, reference_outputs)
            self._run.reporter.note(
                f"{frontier.sizes[index] / 1e6:,.1f} MB: KL divergence {kl.quantization_error:.2g}"
            )
            return kl.quantization_error

        budget = self._layout.max_bytes
        if budget is None:
            return get_types(search_for_kl(frontier, self._config.target_kl or 0.0, measure_kl))
        names = (candidate.name for candidate in frontier.select_for_size(budget))
        return dict(zip(self._layout.selected, names, strict=True))

    def _overwrite_weights(
        self, types: Mapping[Matrix, str], packed: Mapping[Piece, Tensor]
    ) -> list[QuantizedLayerInfo]:
        """Give the model the values of the file, so that its metrics describe the file."""
        records = []
        for weight, pieces in group_by_weight(types).items():
            sqnr_db = weight.overwrite(decode_weight(weight, pieces, packed))
            if encoded := [piece for piece in pieces if piece in packed]:
                num_out, num_in = weight.values.shape
                records.append(
                    QuantizedLayerInfo(
                        name=weight.name,
                        features_in=num_in,
                        features_out=num_out,
                        is_transposed=weight.is_transposed,
                        weight_sqnr_db=sqnr_db,
                        num_bytes=sum(packed[piece].numel() for piece in encoded),
                        num_bytes_before=4 * num_in * sum(len(piece.rows) for piece in encoded),
                    )
                )
            self._progress.report_status(f"decoding {weight.name}")
        return records

    def _build_table(
        self,
        types: Mapping[Matrix, str],
        errors: Mapping[Matrix, dict[str, float]],
        frontier: SizeErrorFrontier | None,
        inputs: Mapping[Piece, CalibrationInputs],
    ) -> GgufTable:
        rows: list[GgufTensorRow] = [
            {
                "name": matrix.name,
                "tensor": matrix.gguf_name,
                "type": type_name,
                "num_weights": matrix.numel,
                "num_bytes": matrix.count_bytes(type_name),
                "predicted_kl": errors.get(matrix, {}).get(type_name),
                "candidates": errors.get(matrix, {}),
            }
            for matrix, type_name in types.items()
        ]
        curve = []
        if frontier is not None:
            indices = np.unique(np.linspace(0, len(frontier) - 1, NUM_CURVE_POINTS).astype(int))
            curve = [(int(frontier.sizes[i]), float(frontier.errors[i])) for i in indices]
        return {
            "method": "gptq" if self._config.uses_gptq else "round-to-nearest",
            "predicted_kl": sum(row["predicted_kl"] or 0.0 for row in rows) if curve else None,
            "tensors": rows,
            "curve": curve,
            "unquantized": {**self._layout.contents.copied, **self._layout.kept},
            "uncalibrated": find_uncalibrated(types, inputs),
        }

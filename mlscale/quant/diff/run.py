"""`mlscale quant diff`: compare two checkpoints, two probe runs or two ONNX files."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import fields
from typing import Any

import torch

from mlscale.core.config.fields import get_display_name
from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.resources.allocator import (
    get_peak_resident_memory,
    get_resident_memory,
    keep_freed_memory,
)
from mlscale.core.resources.devices import choose_device, describe_device
from mlscale.core.resources.limits import get_available_memory
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.quant.diff.checkpoints import CheckpointTensors, read_checkpoint_pair
from mlscale.quant.diff.config import ONNX_HELP_SECTION, DiffConfig
from mlscale.quant.diff.probes import compare_probes, is_probe_run, read_probe_result
from mlscale.quant.diff.rows import TensorDiffRow
from mlscale.quant.diff.tensors import (
    compare_tensors,
    compute_total_relative_change,
    find_finite_tensors,
)
from mlscale.quant.options import parse_memory_size
from mlscale.quant.planning.placement import RESERVED_BYTES
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.onnx.source.options import find_onnx_file, is_onnx_file
from mlscale.quant.streaming.pairs import count_unchunked_values

CHUNK_MEMORY_BYTES = 200 * 10**6
"""Memory for one chunk of each tensor, and for the temporaries of dequantizing and comparing it."""
UNCHUNKED_BYTES_PER_VALUE = 8
"""A tensor that is read whole takes float32 values, and as much again while they are computed."""


def run(config: DiffConfig, run: Run) -> Result:
    """Compare two checkpoints by tensor, two probe runs by layer, or two ONNX files by output.

    Raises:
        UserError: An input cannot be read, only one of the inputs is a probe run, the device is
            not available, or the memory does not suffice.
    """
    is_onnx = [is_onnx_file(path) for path in (config.first, config.second)]
    if any(is_onnx):
        return _diff_onnx_files(config, run, is_onnx)
    for option in fields(config):
        is_given = getattr(config, option.name) != option.default
        if is_given and option.metadata.get("section") == ONNX_HELP_SECTION:
            raise UserError(f"{get_display_name(option)} requires two ONNX files", "remove it")
    probes = [is_probe_run(path) for path in (config.first, config.second)]
    if all(probes):
        return _diff_probe_runs(config, run)
    if any(probes):
        probe, other = sorted((config.first, config.second), key=is_probe_run, reverse=True)
        raise UserError(
            f"cannot compare the probe run {probe} with {other}, which is not a probe run",
            "pass two probe runs or two checkpoints",
        )
    return _diff_checkpoints(config, run)


def _diff_onnx_files(config: DiffConfig, run: Run, is_onnx: list[bool]) -> Result:
    if not all(is_onnx):
        graph, other = (config.first, config.second)[:: 1 if is_onnx[0] else -1]
        problem = "is not an ONNX file" if other.exists() else "does not exist"
        raise UserError(
            f"cannot compare the ONNX file {graph} with {other}, which {problem}",
            "pass two ONNX files, such as model/model.onnx in the run directory of an export",
        )
    shared = {x.name for x in fields(config)} & {x.name for x in fields(QuantizeConfig)}
    settings = QuantizeConfig(ckpt=config.first, **{x: getattr(config, x) for x in shared})
    find_onnx_file(settings, run)  # it checks the options and the extra
    from mlscale.quant.diff.onnx_files import diff_onnx_files

    return diff_onnx_files(settings, config.first, config.second, run)


def _diff_checkpoints(config: DiffConfig, run: Run) -> Result:
    run.device = choose_device(config.device).device
    run.reporter.note(describe_device(config.dtype, run.device))
    peak_at_start = get_peak_resident_memory()
    _check_memory(config, RESERVED_BYTES)
    first, second = read_checkpoint_pair(
        resolve_model_path(config.first),
        resolve_model_path(config.second),
        trust=config.trust,
        max_memory=config.max_memory,
    )
    for note in dict.fromkeys((*first.notes, *second.notes)):
        run.note(note)

    num_unchunked = max(
        (
            sum(count_unchunked_values(side.tensors[name].values) for side in (first, second))
            for name in first.tensors.keys() & second.tensors.keys()
        ),
        default=0,
    )
    _check_memory(config, CHUNK_MEMORY_BYTES + UNCHUNKED_BYTES_PER_VALUE * num_unchunked)
    rows = _compare_and_check(first, second, config, run)
    peak = get_peak_resident_memory()
    if config.max_memory and peak > max(parse_memory_size(config.max_memory), peak_at_start):
        run.note(
            WarningNote(
                f"the peak memory of {format_bytes(peak)} exceeded --max-memory {config.max_memory}"
            )
        )
    if config.dtype != "float32":
        run.note(f"both checkpoints were rounded to {config.dtype} before they were compared")
    if not any(row["relative_change"] is not None for row in rows):
        run.note(
            "no tensor has the same name and shape in both checkpoints; the architectures may "
            "differ"
        )
    counts = Counter(row["status"] for row in rows)
    total_change = compute_total_relative_change(rows)
    return Result(
        study=run.study,
        metrics={
            "relative_change": Metric(
                total_change, "fraction of the first checkpoint's norm", len(rows)
            ),
            **{
                name: Metric(counts[name], "tensors", len(rows))
                for name in ("same", "changed", "added", "removed", "reshaped")
            },
        },
        protocol={
            "compared": "tensors",
            "first": first.kind,
            "second": second.kind,
            "dtype": config.dtype,
            "relative_change": "|second - first| / |first|, Euclidean norms",
            "sqnr": "10 log10(|first|^2 / |second - first|^2)",
        },
        tables={"tensors": rows},
    )


def _compare_and_check(
    first: CheckpointTensors, second: CheckpointTensors, config: DiffConfig, run: Run
) -> list[TensorDiffRow]:
    """Compare the tensors and reject NaN and infinity, reading a shared tensor only once."""
    keep_freed_memory()  # otherwise, each chunk's temporaries take longer to map than to compute
    try:
        rows = compare_tensors(
            first.tensors,
            second.tensors,
            device=run.device,
            dtype=getattr(torch, config.dtype),
            on_progress=_make_progress_callback(run, len(first.tensors)),
        )
    except UserError:  # a stored infinity looks like an overflow of --dtype
        for side in (first, second):
            side.check_finite()
        raise
    finite_names = find_finite_tensors(rows)
    for side in (first, second):
        side.check_finite(finite_names)
    return rows


def _check_memory(config: DiffConfig, num_bytes: int) -> None:
    """Check that the budget and the machine have room for `num_bytes` more."""
    total = get_resident_memory() + num_bytes
    if config.max_memory and total > parse_memory_size(config.max_memory):
        raise UserError(
            f"--max-memory {config.max_memory} is too small: comparing these checkpoints needs "
            f"about {format_bytes(total)}",
            f"use at least --max-memory {math.ceil(total / 10**8 + 0.5) / 10:g}GB",
        )
    if num_bytes > (available := get_available_memory()):
        raise UserError(
            f"comparing these checkpoints needs about {format_bytes(num_bytes)} of free memory, "
            f"but only {format_bytes(available)} is available",
            "free some memory, or use another machine",
        )


def _diff_probe_runs(config: DiffConfig, run: Run) -> Result:
    first, second = read_probe_result(config.first), read_probe_result(config.second)
    diff = compare_probes(first, second)
    for note in diff.notes:
        run.note(note)
    scheme = diff.sort_scheme
    changes = [row["sqnr_db"][scheme]["change"] for row in diff.layers if scheme in row["sqnr_db"]]
    valid_changes = [change for change in changes if change is not None]
    metrics: dict[str, Metric] = {}
    if valid_changes:
        metrics["mean_sqnr_change"] = Metric(
            sum(valid_changes) / len(valid_changes), "dB", len(valid_changes)
        )
        metrics["least_sqnr_change"] = Metric(min(valid_changes), "dB", len(valid_changes))
    return Result(
        study=run.study,
        metrics=metrics,
        protocol={"compared": "probes", "headline_scheme": scheme, "change": "second minus first"},
        tables={"layers": diff.layers, "model": diff.model, "only": diff.unmatched},
    )


def _make_progress_callback(run: Run, total: int) -> Any:
    num_done = 0

    def report_progress(name: str) -> None:
        nonlocal num_done
        num_done += 1
        run.reporter.progress(min(num_done, total), total, name)

    return report_progress

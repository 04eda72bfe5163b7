"""`mlscale quant diff`: compare two checkpoints or two probe runs."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.errors import UserError
from mlscale.core.results import Metric, Result
from mlscale.quant.diff.probes import compare_probes, is_probe_run, read_probe_result
from mlscale.quant.diff.tensors import (
    compare_tensors,
    compute_total_relative_change,
    read_checkpoint_pair,
)

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.quant.diff.config import DiffConfig


def run(config: DiffConfig, run: Run) -> Result:
    """Compare two checkpoints tensor by tensor, or two probe runs layer by layer.

    Raises:
        UserError: An input cannot be read, or only one of the inputs is a probe run.
    """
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


def _diff_checkpoints(config: DiffConfig, run: Run) -> Result:
    first, second = read_checkpoint_pair(
        resolve_model_path(config.first), resolve_model_path(config.second), trust=config.trust
    )
    for note in dict.fromkeys((*first.notes, *second.notes)):
        run.note(note)

    rows = compare_tensors(
        first.tensors, second.tensors, on_progress=_make_progress_callback(run, len(first.tensors))
    )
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
            "relative_change": Metric(total_change, "of the norm of the first", len(rows)),
            **{
                name: Metric(counts[name], "tensors", len(rows))
                for name in ("same", "changed", "added", "removed", "reshaped")
            },
        },
        protocol={
            "compared": "tensors",
            "first": first.kind,
            "second": second.kind,
            "relative_change": "|second - first| / |first|, Euclidean norms",
            "sqnr": "10 log10(|first|^2 / |second - first|^2)",
        },
        tables={"tensors": rows},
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
        protocol={"compared": "probes", "judged": scheme, "change": "second minus first"},
        tables={"layers": diff.layers, "model": diff.model, "only": diff.unmatched},
    )


def _make_progress_callback(run: Run, total: int) -> Any:
    num_done = 0

    def report_progress(name: str) -> None:
        nonlocal num_done
        num_done += 1
        run.reporter.progress(min(num_done, total), total, name)

    return report_progress

"""Run any command from Python, with the same behavior and output files as the CLI."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.cli.render import TerminalReporter
from mlscale.commands.base import Invocation
from mlscale.commands.execution import FinishedRun, execute
from mlscale.commands.gating import check_declared_names, enforce_gates
from mlscale.commands.keywords import parse_keyword_options
from mlscale.commands.registry import get_command
from mlscale.commands.resolution import resolve_config
from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import MlscaleError, UserError, WorkFailed
from mlscale.core.gates.thresholds import parse_gates
from mlscale.core.resources.float32_kernels import use_float32_kernels
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.stored import read_run


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult(Result):
    """A `Result` together with the remaining content of `result.json` and its location.

    Args:
        path: The run directory, or None if the command did not create one.
        config: The resolved configuration, by config key.
        artifacts: The files that the run wrote, relative to `path`.
        elapsed_s: Wall-clock time in seconds, including earlier attempts of a resumed run.
        answer: The result in one or two sentences, if the command states it.

    Example:
        >>> result = mlscale.run("qd.run", preset="tiny", seed=3, out="runs/arm")
        >>> result.path.name, result.config["seed"]
        ('arm', 3)
        >>> "archive.csv" in result.artifacts
        True
    """

    path: Path | None = None
    config: Mapping[str, Any] = field(default_factory=dict)
    artifacts: tuple[str, ...] = ()
    elapsed_s: float | None = None
    answer: str = ""


def run(
    command: str,
    /,
    *,
    out: str | os.PathLike[str] | None = None,
    preset: str | None = None,
    config: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    quiet: bool = False,
    require: str | Sequence[str] = (),
    **options: Any,
) -> RunResult:
    """Run a command and return its result.

    Some commands start worker processes, so scripts must call this function under
    `if __name__ == "__main__":`.

    Args:
        command: Name of the command, e.g. "qd.run" for `mlscale qd run`.
        out: Run directory to create or resume. Default: a new directory under `runs/`.
        preset: Named configuration to start from.
        config: JSON, YAML or TOML file with settings. Options take precedence.
        overwrite: Whether to replace the run in `out` instead of resuming it.
        quiet: Whether to suppress the progress and notes on stderr.
        require: Quality gates, e.g. `["accuracy>=0.9"]`, in addition to those in `config`.
        **options: The command's flags and arguments, with underscores for hyphens, e.g.
            `batch_size=64`. Nested options are given as a dictionary, e.g. `learn={"n_step": 3}`.

    Raises:
        UserError: If the command, an option or an input is invalid (exit code 2 in the CLI).
        WorkFailed: If the run failed or diverged (exit code 1). The error's `partial` attribute
            contains the recorded result.
        GateFailed: If a gate failed (exit code 3). `partial` contains the complete result.
        Interrupted: On Ctrl-C or a termination signal (exit code 130). The run can be resumed.

    Example:
        >>> result = mlscale.run("atari.eval", agent="rainbow", games=["pong", "breakout"])
        >>> result.status, result.metrics["records_broken"].value
        ('complete', 0.0)
    """
    declaration = get_command(".".join(command.split()))
    declaration.discard_outputs(options)
    run_options: dict[str, Any] = {}
    resolved_config = resolve_config(
        declaration,
        parse_keyword_options(declaration, options),
        preset=preset,
        config_file=None if config is None else Path(config),
        run_options=run_options,
    )
    declaration.discard_outputs(to_dict(resolved_config))
    gates = tuple(dict.fromkeys(parse_gates(run_options.get("require")) + parse_gates(require)))
    if declaration.name == "runs.show":
        check_declared_names(declaration, resolved_config, gates)
        return load_result(resolved_config.run)
    invocation = Invocation(
        command=declaration,
        config=resolved_config,
        out=None if out is None else Path(out),
        overwrite=overwrite,
        gates=gates,
        config_file=None if config is None else Path(config),
    )
    partial_runs: list[FinishedRun] = []
    try:
        with (
            TerminalReporter(quiet=quiet, plain=False) as reporter,
            use_library_settings(),
            use_float32_kernels(),
        ):
            finished = execute(invocation, reporter, partial_runs.append)
    except MlscaleError as error:
        if partial_runs:
            error.partial = _to_run_result(partial_runs[0].document, partial_runs[0].path)
        raise
    result = _to_run_result(finished.document, finished.path)
    if result.status != "complete":
        failure = WorkFailed(
            f"{result.study} finished with status {result.status!r}",
            "the `partial` attribute of this error contains the result",
        )
        failure.partial = result
        raise failure
    try:
        enforce_gates(finished.command, finished.document)
    except MlscaleError as error:
        error.partial = result
        raise
    return result


def load_result(path: str | os.PathLike[str]) -> RunResult:
    """Load the result of a run directory, whatever its status.

    Raises:
        UserError: If the directory does not contain a valid run.

    Example:
        >>> result = mlscale.run("qd.run", preset="tiny", out="runs/arm")
        >>> mlscale.load_result("runs/arm").metrics == result.metrics
        True
    """
    stored = read_run(Path(path))
    try:
        return _to_run_result(stored.result, stored.path)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise UserError(f"{stored.path / 'result.json'} is not a valid result: {error!r}") from None


def _to_run_result(document: Mapping[str, Any], path: Path | None) -> RunResult:
    metrics = {
        name: Metric(
            value=metric["value"],
            unit=metric["unit"],
            n=metric["n"],
            ci95=(metric["ci95"][0], metric["ci95"][1]) if metric["ci95"] else None,
            failed_seeds=metric.get("failed_seeds", 0),
            higher_is_better=metric.get("higher_is_better"),
            missing=tuple(metric.get("missing", ())),
        )
        for name, metric in document["metrics"].items()
    }
    return RunResult(
        study=document["study"],
        status=document["status"],
        metrics=metrics,
        protocol=document["protocol"],
        tables=document["tables"],
        notes=tuple(document["notes"]),
        gates=tuple(document.get("gates", ())),
        error=document.get("error", ""),
        data_digest=document.get("data_digest", ""),
        test_set=document.get("test_set", {}),
        path=path,
        config=document["config"],
        artifacts=tuple(document["artifacts"]),
        elapsed_s=document["elapsed_s"],
        answer=document.get("answer", ""),
    )

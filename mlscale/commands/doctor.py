"""`mlscale doctor`: check the installation and suggest fixes."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from mlscale.commands.base import Command
from mlscale.core.config import SeededConfig
from mlscale.core.report.summary import StyledText, plain_table
from mlscale.core.runs.results import Result

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.report.summary import Document, SummaryBlock
    from mlscale.core.runs.run import Run

STATUS_SYMBOLS = {"ok": "ok", "absent": "--", "broken": "!!"}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DoctorConfig(SeededConfig):
    """Configuration of `mlscale doctor`."""


def run(config: DoctorConfig, run: Run) -> Result:
    """Run all installation checks. The result is "failed" if a required component is broken."""
    from mlscale.core.system.health import run_health_checks

    checks = [dataclasses.asdict(check) for check in run_health_checks(_describe_int8_kernel)]
    is_broken = any(check["state"] == "broken" for check in checks)
    return Result(
        study=run.study, tables={"checks": checks}, status="failed" if is_broken else "complete"
    )


def _describe_int8_kernel() -> str:
    from mlscale.quant.runtime.packing import describe_int8_backend

    return describe_int8_backend()


def summarize_checks(document: Document) -> Iterator[SummaryBlock]:
    """Yield a table of the checks, followed by the commands that install missing components."""
    checks = document["tables"]["checks"]
    table = plain_table("", "check", "found")
    for check in checks:
        table.add_row(STATUS_SYMBOLS[check["state"]], check["name"], check["found"])
    yield table
    fixes = [f"  {check['name']}: {check['mend']}" for check in checks if check["mend"]]
    if fixes:
        yield "\nto install missing components:"
    for fix in fixes:
        yield StyledText(fix, wrap=False)


DOCTOR_COMMAND = Command(
    name="doctor",
    summary="Check the installation and suggest fixes.",
    examples=("mlscale doctor",),
    config_type=DoctorConfig,
    run="mlscale.commands.doctor:run",
    summarize="mlscale.commands.doctor:summarize_checks",
    creates_run_dir=False,
)

GROUP_COMMANDS = (DOCTOR_COMMAND,)

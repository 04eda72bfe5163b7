"""`mlscale runs`: list the run directories under a folder, show one, resume one."""

from __future__ import annotations

import dataclasses
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from mlscale.cli.execute import execute
from mlscale.cli.options import Common, takes
from mlscale.cli.render import make_console, print_document
from mlscale.cli.studies import find_study, load
from mlscale.cli.tables import plain_table, short_table
from mlscale.core.config import Seeded, check_fields, field_types, from_dict, opt
from mlscale.core.errors import UserError, one_line
from mlscale.core.report.numbers import MISSING
from mlscale.core.results import Result
from mlscale.core.safe_text import command_line, visible
from mlscale.core.stored_runs import RUNS_FOLDER, list_runs, read_run
from mlscale.core.trust import TRUST, check_run, resume_command

if TYPE_CHECKING:
    from rich.console import Console

    from mlscale.core.runs import Run
    from mlscale.core.stored_runs import StoredRun

WIDEST = 20
"""Letters of a setting in a comparison; of longer ones the end is shown."""

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListConfig(Seeded):
    """Settings of `mlscale runs list`."""

    root: Path = opt(RUNS_FOLDER, help="Folder to look below.", argument=True, metavar="FOLDER")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(Seeded):
    """Settings of `mlscale runs show`."""

    seed: int = opt(0, help="Without effect: the run has its own seed.", ge=0)
    run: Path = opt(help="The run directory.", argument=True, metavar="RUN")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResumeConfig(RunConfig):
    """Settings of `mlscale runs resume`."""

    trust: bool = opt(False, help="Run code that the run names or brings: only runs of your own.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CompareConfig(Seeded):
    """Settings of `mlscale runs compare`."""

    seed: int = opt(0, help="Without effect: runs have their own seeds.", ge=0)
    runs: tuple[Path, ...] = opt(help="Run directories.", argument=True, metavar="RUN...")
    over: str | None = opt(
        None, help="What curves are drawn over: step, epoch or any number that is logged."
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if len(set(self.runs)) < max(len(self.runs), 2):
            raise UserError("RUN... must name two runs or more, each once")


@app.command("list")
@takes(ListConfig)
def list_command(config: ListConfig, common: Common) -> None:
    """List the runs below a folder, last written last."""
    execute("runs.list", config, common)


@app.command("show")
@takes(RunConfig)
def show_command(config: RunConfig, common: Common) -> None:
    """Show a run's result again; --json prints its result.json."""
    stored = read_run(config.run)
    if common.json:
        print_document(stored.result)
        return
    console = make_console()
    if stored.status == "complete" or stored.result.get("tables"):
        _draw(stored, console)
    if stored.status != "complete":
        console.print(f"{stored.study}: {stored.status}")
        console.print(f"resume with: {resume_command(stored.path, stored.config)}")


def _draw(stored: StoredRun, console: Console) -> None:
    """Draw a result whole, or say that it is not what its study writes."""
    draw = load(find_study(stored.study).render)
    try:
        with console.capture() as drawn:
            draw(stored.result, console)
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        as_it_is = command_line(["mlscale", "runs", "show", stored.path, "--json"])
        raise UserError(
            f"{stored.path / 'result.json'} is not what {stored.study} writes: {one_line(error)}",
            f"to print it as it is: {as_it_is}",
        ) from error
    console.file.write(drawn.get())


@app.command("compare")
@takes(CompareConfig)
def compare_command(config: CompareConfig, common: Common) -> None:
    """Lay the curves of runs over each other, of any study, and show how the runs differ."""
    execute("runs.compare", config, common)


@app.command("resume")
@takes(ResumeConfig)
def go_on_command(config: ResumeConfig, common: Common) -> None:
    """Go on with a run that was interrupted, killed or failed; what is done is kept."""
    if common.overwrite:
        raise UserError(
            "--overwrite cannot be used when resuming a run",
            "to start again, repeat the original command with --overwrite",
        )
    stored = read_run(config.run)
    study = find_study(stored.study)
    if not config.trust:
        check_run(stored.path, stored.config)
    config_type, settings = load(study.config), dict(stored.config)
    if TRUST in field_types(config_type):
        settings[TRUST] = config.trust
    study_config = from_dict(config_type, settings, where=str(stored.path / "config.json"))
    if common.out is not None and common.out.resolve() != stored.path.resolve():
        raise UserError("a run resumes in its own directory", "leave --out away")
    path = _go_where_it_began(stored)
    execute(study.name, study_config, dataclasses.replace(common, out=path))


def _go_where_it_began(stored: StoredRun) -> Path:
    """Change to the folder a run was started in and return the run's path from there.

    Its settings may name files relative to that folder. Python imports nothing more from there.
    """
    environment = stored.result.get("environment")
    folder = environment.get("folder") if isinstance(environment, dict) else None
    if not isinstance(folder, str) or not folder or "\0" in folder or not Path(folder).is_dir():
        return stored.path
    path, here = stored.path.resolve(), Path.cwd()
    if Path(folder).resolve() == here:
        return stored.path
    sys.path[:] = [entry or str(here) for entry in sys.path]
    os.chdir(folder)
    return path


def run_list(config: ListConfig, run: Run) -> Result:
    """Return one row per run below the folder.

    Raises:
        UserError: The folder is not there, and is not the default one before its first run.
    """
    if not config.root.is_dir() and config.root != RUNS_FOLDER:
        raise UserError(f"{config.root}: no such directory")
    rows = [
        {
            "run": str(listed.path),
            "study": listed.study,
            "status": listed.status,
            "seed": listed.seed,
            "elapsed_s": listed.elapsed_s,
        }
        for listed in list_runs(config.root)
    ]
    return Result(study=run.study, tables={"runs": rows})


MANY = 500
"""Runs from which on a list has plain lines: a table that folds long names takes seconds."""


def draw_list(document: dict[str, Any], console: Console) -> None:
    """Draw the runs as a table."""
    rows = document["tables"]["runs"]
    if not rows:
        console.print("no runs here")
        return
    cells = [("study", "status", "seconds", "run")]
    for row in rows:
        elapsed = row["elapsed_s"]
        study, status, path = (visible(row[name]) for name in ("study", "status", "run"))
        cells.append((study, status, "" if elapsed is None else f"{elapsed:.1f}", path))
    if len(rows) > MANY:
        first, second, third = (max(len(row[place]) for row in cells) for place in range(3))
        lines = [f"{a:<{first}}  {b:<{second}}  {c:>{third}}  {d}" for a, b, c, d in cells]
        console.file.write("\n".join(lines) + "\n")
        return
    table = plain_table(*cells[0], right=["seconds"])
    for one in cells[1:]:
        table.add_row(*one)
    console.print(table)


def run_compare(config: CompareConfig, run: Run) -> Result:
    """Return the runs side by side, and write a page with their curves."""
    from mlscale.core.report.compared_runs import compare_runs

    return compare_runs(run, config.runs, config.over)


def draw_compare(document: dict[str, Any], console: Console) -> None:
    """Draw settings that differ and results: a line for each, a column for each run."""
    from mlscale.core.report.compared_runs import PARTS, table_by_run

    rows = document["tables"]["runs"]
    for number, row in enumerate(rows, start=1):
        console.print(f"run {number}: {visible(row['path'])} ({row['study']}, {row['status']})")
    shown = [
        row | {"settings": {name: _short(value) for name, value in row["settings"].items()}}
        for row in rows
    ]
    for part in PARTS:
        table = table_by_run(shown, part)
        if table.rows:
            console.print()
            console.print(short_table(table, console))


def _short(setting: Any) -> str:
    """Return a setting for a narrow column."""
    text = MISSING if setting is None else visible(str(setting))
    return text if len(text) <= WIDEST else f"...{text[3 - WIDEST :]}"

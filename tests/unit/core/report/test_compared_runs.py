"""Runs side by side: their names, what differs in nested settings, and whose curves are drawn."""

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import Seeded, opt
from mlscale.core.report.compared_runs import compare_runs
from mlscale.core.results import Result
from mlscale.core.runs import open_run


@dataclass(frozen=True, slots=True, kw_only=True)
class Rise:
    steps: int = opt(10, help="Of the learning rate.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Optim:
    lr: float = opt(0.1, help="Step size.")
    betas: tuple[float, ...] = opt((0.9, 0.99), help="Of Adam.")
    rise: Rise = opt(Rise(), help="Of the learning rate.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(Seeded):
    lr: float = opt(1.0, help="Of something else.")
    optim: Optim = opt(Optim(), help="Optimizer.")


def stored(path: Path, config: Config, **numbers: float) -> Path:
    """Return a finished run that logged multiples of these numbers in two steps."""
    run = open_run("t.study", config, out=path)
    for step in (1, 2):
        run.log({"step": step} | {name: step * value for name, value in numbers.items()})
    run.finish(Result(study="t.study"))
    return path


def test_runs_of_one_name_are_told_apart_by_their_paths(tmp_path: Path) -> None:
    paths = [stored(tmp_path / folder / "run", Config(), loss=1.0) for folder in "ab"]
    result = compare_runs(open_run("runs.compare", Seeded(), out=tmp_path / "both"), paths, None)
    assert [row["run"] for row in result.tables["runs"]] == list(map(str, paths))


def test_nested_settings_that_differ_have_the_names_of_their_flags(tmp_path: Path) -> None:
    other = Config(optim=Optim(lr=0.00012345, betas=(0.9, 0.5), rise=Rise(steps=20)))
    paths = [stored(tmp_path / "a", Config(), loss=1.0), stored(tmp_path / "b", other, loss=1.0)]
    result = compare_runs(open_run("runs.compare", Seeded(), out=tmp_path / "both"), paths, None)
    assert result.tables["runs"][0]["settings"] == {
        "optim.lr": 0.1,
        "optim.betas": [0.9, 0.99],
        "optim.rise.steps": 10,
    }
    table = (tmp_path / "both" / "tables" / "settings_that_differ.csv").read_text()
    assert table.splitlines() == [
        "name,a,b",
        "optim.lr,0.1,0.00012345",
        'optim.betas,"0.9, 0.99","0.9, 0.5"',
        "optim.rise.steps,10,20",
    ]


def test_runs_that_share_no_number_have_their_own_curves(tmp_path: Path) -> None:
    paths = [
        stored(tmp_path / "a", Config(), loss=1.0),
        stored(tmp_path / "b", Config(), reward=2.0),
    ]
    compare_runs(open_run("runs.compare", Seeded(), out=tmp_path / "both"), paths, None)
    drawn = (tmp_path / "both" / "figures" / "curves.svg").read_text()
    assert "Loss" in drawn
    assert "Reward" in drawn

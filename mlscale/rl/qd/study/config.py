"""Configuration of `mlscale qd study`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from mlscale.core.config import SeededConfig, opt
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.rl.qd.run_config import RunConfig, check_batch_size
from mlscale.rl.qd.tasks.config import TaskSettings

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(JobSettings, TaskSettings, SeededConfig):
    """Configuration of the MAP-Elites batch size sweep on the planar arm (`mlscale qd study`)."""

    batches: tuple[int, ...] = opt(
        (64, 256, 1024, 4096, 16_384, 65_536, 131_072),
        metavar="N,N",
        help="Comma-separated batch sizes (solutions per generation) to compare.",
        cli_name="batch-sizes",
        ge=1,
    )
    seeds: int = opt(10, help="Number of seeds to run per batch size.", ge=1, may_change=True)
    evaluations: int = opt(8 * 131_072, help="Number of solutions to evaluate in each run.", ge=1)
    cells: str = opt(
        "64,64",
        metavar="N,N",
        help="Archive size: comma-separated cell counts, one per descriptor, or cvt:N.",
    )
    start: Literal["uniform", "point"] = opt(
        "uniform",
        help="Initial population: uniform over the genome space, or clustered around one point.",
    )
    report: bool = opt(
        True, help="Write the HTML report (report.html).", may_change=True, flag=False
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the batch sizes."""
        SeededConfig.__post_init__(self)
        if len(set(self.batches)) < max(2, len(self.batches)):
            raise UserError("--batch-sizes requires at least two sizes, without duplicates")
        check_batch_size("--batch-sizes", max(self.batches), self.evaluations)

    def make_run_config(self, batch: int, seed: int) -> RunConfig:
        """Return the config of the sweep's run with the given batch size and seed."""
        return RunConfig(
            batch=batch,
            evaluations=self.evaluations,
            cells=self.cells,
            start=self.start,
            seed=seed,
            report=False,
        )

    search_of = make_run_config  # alias for backward compatibility


def make_paper_study_preset() -> StudyConfig:
    """Return the batch size sweep with the evaluation budget of Lim et al. 2022."""
    return StudyConfig(evaluations=39 * 131_072)


def make_tiny_study_preset() -> StudyConfig:
    """Return a small batch size sweep for smoke tests."""
    return StudyConfig(batches=(256, 1024, 4096), seeds=3, evaluations=65_536, cells="32,32")


STUDY_PRESETS: Mapping[str, Callable[[], StudyConfig]] = {
    "paper": make_paper_study_preset,
    "tiny": make_tiny_study_preset,
}

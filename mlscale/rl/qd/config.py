"""Configuration of `mlscale qd run` and `mlscale qd study`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from mlscale.core.config import SeededConfig, opt
from mlscale.core.devices import check_device_name
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError
from mlscale.core.trackers.options import TrackerNames, log_to_option

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(SeededConfig):
    """Configuration of a single quality-diversity search (`mlscale qd run`)."""

    task: str = opt(
        "arm",
        help="Task to optimize: arm, quadruped, or a custom function given as module:function.",
    )
    search: Literal["map-elites", "cma-me", "random"] = opt(
        "map-elites", help="Quality-diversity algorithm that generates new solutions."
    )
    batch: int = opt(
        4096, help="Number of solutions evaluated per generation.", ge=1, cli_name="batch-size"
    )
    evaluations: int = opt(
        1_000_000, help="Total number of solutions to evaluate.", ge=1, may_change=True
    )
    cells: str = opt(
        "64,64",
        metavar="N,N",
        help=(
            "Archive size: comma-separated cell counts, one per descriptor, or cvt:N for a "
            "centroidal Voronoi tessellation with N cells."
        ),
    )
    start: Literal["uniform", "point"] = opt(
        "uniform",
        help="Initial population: uniform over the genome space, or clustered around one point.",
        section="Variation",
    )
    iso_sigma: float = opt(
        0.01,
        help=(
            "MAP-Elites: standard deviation of the isotropic mutation, as a fraction of the gene "
            "range."
        ),
        ge=0,
        le=1,
        section="Variation",
    )
    line_sigma: float = opt(
        0.2,
        help="MAP-Elites: standard deviation of the mutation along the line between two parents.",
        ge=0,
        section="Variation",
    )
    cma_sigma: float = opt(
        0.02,
        help="CMA-ME: initial step size, as a fraction of the gene range.",
        gt=0,
        le=1,
        section="Variation",
    )
    descriptor: Literal["position", "gait"] = opt(
        "position",
        help=(
            "Behavior descriptor of the quadruped task: final position, or each foot's ground "
            "contact fraction (gait)."
        ),
    )
    genes: int | None = opt(
        None,
        help="Genome length (solution dimension) of a custom task.",
        ge=1,
        section="Custom task",
    )
    gene_bounds: tuple[float, ...] = opt(
        (0.0, 1.0),
        metavar="LOW,HIGH",
        help="Lower and upper bound of each gene of a custom task.",
        section="Custom task",
    )
    bounds: tuple[float, ...] = opt(
        (0.0, 1.0),
        metavar="LOW,HIGH",
        help=(
            "Descriptor bounds of a custom task: one LOW,HIGH pair for all descriptors, or one "
            "pair per descriptor."
        ),
        section="Custom task",
    )
    offset: float | None = opt(
        None,
        help=(
            "Offset subtracted from each elite's fitness in the QD-score. Default: the built-in "
            "task's offset, or 0 for a custom task."
        ),
    )
    device: str = opt(
        "auto", help="Device to run on: auto, cpu, cuda, cuda:N or mps.", may_change=True
    )
    trust: bool = opt(
        False,
        help="Allow importing a custom task function named in a config file.",
        section="Custom task",
    )
    report: bool = opt(
        True, help="Write the HTML report (report.html).", may_change=True, flag=False
    )
    checkpoint_every_s: float = opt(
        30.0, help="Seconds between checkpoints.", gt=0, may_change=True, flag=False
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the device, batch size, initialization and bounds."""
        SeededConfig.__post_init__(self)
        check_device_name(self.device)
        check_batch_size("--batch-size", self.batch, self.evaluations)
        if self.search == "random" and self.start == "point":
            raise UserError("--search random does not support --start point", "omit --start point")
        check_bounds("--gene-bounds", self.gene_bounds, 2)
        check_bounds("--bounds", self.bounds)


def check_batch_size(flag: str, batch: int, evaluations: int) -> None:
    """Raise `UserError` if the batch size exceeds the evaluation budget."""
    if batch > evaluations:
        raise UserError(
            f"{flag} {batch:,} exceeds the budget of {evaluations:,} evaluations",
            f"use at most {evaluations}, or less to run several generations",
        )


def check_bounds(flag: str, numbers: tuple[float, ...], length: int | None = None) -> None:
    """Validate a flat sequence of (lower, upper) bound pairs.

    Raises:
        UserError: The values do not form pairs, or a lower bound is not below its upper bound.
    """
    is_paired = len(numbers) >= 2 and len(numbers) % 2 == 0 and length in (None, len(numbers))
    if not is_paired or any(
        low >= high for low, high in zip(numbers[::2], numbers[1::2], strict=True)
    ):
        raise UserError(
            f"invalid {flag} value {','.join(f'{bound:g}' for bound in numbers)}",
            "give a lower bound followed by a larger upper bound, e.g. -1,1",
        )


def make_arm_preset() -> RunConfig:
    """Return the default preset, which runs the planar arm task."""
    return RunConfig()


def make_tiny_preset() -> RunConfig:
    """Return a small planar arm preset for smoke tests."""
    return RunConfig(evaluations=50_000, batch=1024, cells="32,32")


def make_quadruped_preset() -> RunConfig:
    """Return the quadruped preset, sized for a few hundred evaluations per second per core."""
    return RunConfig(
        task="quadruped",
        evaluations=20_000,
        batch=512,
        cells="24,24",
        iso_sigma=0.02,
        line_sigma=0.1,
    )


def make_gait_preset() -> RunConfig:
    """Return the quadruped preset with one foot contact descriptor per leg."""
    return replace(make_quadruped_preset(), descriptor="gait", cells="5,5,5,5")


RUN_PRESETS: Mapping[str, Callable[[], RunConfig]] = {
    "arm": make_arm_preset,
    "quadruped": make_quadruped_preset,
    "gait": make_gait_preset,
    "tiny": make_tiny_preset,
}


def select_default_preset(options: Mapping[str, Any]) -> str:
    """Choose the preset that matches `--task` and `--descriptor` when `--preset` is omitted."""
    if options.get("task") != "quadruped":
        return "arm"
    return "gait" if options.get("descriptor") == "gait" else "quadruped"


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(JobSettings, SeededConfig):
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

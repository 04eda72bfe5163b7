"""Options that select and configure a task. `--help` imports this, so it must stay light."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from mlscale.core.config import opt
from mlscale.core.errors import UserError


@dataclass(frozen=True, kw_only=True)
class TaskSettings:
    """Config mixin for the task of a search. Use with `SeededConfig`."""

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.

    task: str = opt(
        "arm",
        help="Task to optimize: arm, quadruped, or a custom function given as module:function.",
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
    trust: bool = opt(
        False,
        help="Allow importing a custom task function named in a config file.",
        section="Custom task",
    )

    def check_task_settings(self) -> None:
        """Validate the gene and descriptor bounds."""
        check_bounds("--gene-bounds", self.gene_bounds, 2)
        check_bounds("--bounds", self.bounds)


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

"""Options that select and configure a task. `--help` imports this, so it must stay light."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, NamedTuple

from mlscale.core.config.fields import opt
from mlscale.core.errors import UserError, find_closest_match

BUILTIN_TASKS = ("arm", "sphere", "rastrigin", "quadruped")
QUADRUPED_DESCRIPTORS = ("position", "gait")
UNIT_BOUNDS = (0.0, 1.0)
DEFAULT_HIDDEN_SIZES = (16,)


class ObservationDescriptor(NamedTuple):
    """A descriptor that is the "final" value or the "mean" of one flattened observation."""

    statistic: str
    observation: int


@dataclass(frozen=True, kw_only=True)
class TaskSettings:
    """Config mixin for the task of a search. Use with `SeededConfig`."""

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.

    task: str = opt(
        "arm",
        help=(
            "Task to optimize: arm, sphere, rastrigin, quadruped, a Gymnasium environment ID, or a "
            "custom function given as FILE.py:FUNCTION or module:function."
        ),
    )
    descriptor: str = opt(
        "position",
        help=(
            "Behavior descriptors. Quadruped: position or gait. Gymnasium: observation indices, "
            "e.g. final:0,mean:2; position selects the means of the first two bounded observations."
        ),
    )
    genes: int | None = opt(
        None,
        help="Genome length (solution dimension) of a custom task, sphere or rastrigin.",
        ge=1,
        section="Custom task",
    )
    gene_bounds: tuple[float, ...] = opt(
        UNIT_BOUNDS,
        metavar="LOW,HIGH",
        help=(
            "Gene bounds of a custom task: one LOW,HIGH pair for all genes, or one pair per gene, "
            "which implies --genes."
        ),
        section="Custom task",
    )
    bounds: tuple[float, ...] | None = opt(
        None,
        metavar="LOW,HIGH",
        help=(
            "Descriptor bounds: one LOW,HIGH pair for all descriptors, or one pair per descriptor. "
            "A custom task with cvt cells needs one per descriptor. "
            "Default: 0,1 for a custom task, and the observation bounds for Gymnasium."
        ),
        section="Custom task",
    )
    offset: float | None = opt(
        None,
        help=(
            "Offset subtracted from each elite's fitness in the QD-score. Default: the task's "
            "offset. A custom task uses 0, and has no QD-score if an elite's fitness is negative."
        ),
    )
    trust: bool = opt(
        False,
        help="Allow importing a custom task or environment named in a config file.",
        section="Custom task",
    )
    hidden: tuple[int, ...] = opt(
        DEFAULT_HIDDEN_SIZES,
        metavar="N,N",
        help="Comma-separated hidden layer sizes of the MLP policy, or 0 for a linear policy.",
        ge=0,
        section="Gymnasium task",
    )
    episodes: int = opt(
        1, help="Number of episodes to average per solution.", ge=1, section="Gymnasium task"
    )
    max_episode_steps: int | None = opt(
        None,
        help="Maximum episode length. Default: the environment's limit, or 1000 if it has none.",
        ge=1,
        section="Gymnasium task",
    )
    env_kwargs: dict[str, Any] | None = opt(
        None,
        help="Keyword arguments of the environment, as a JSON object or KEY=VALUE,KEY=VALUE.",
        metavar="KWARGS",
        section="Gymnasium task",
    )

    def check_task_settings(self) -> None:
        """Validate the bounds and the descriptors."""
        check_bounds("--gene-bounds", self.gene_bounds)
        num_pairs = len(self.gene_bounds) // 2
        if num_pairs > 1 and self.genes not in (None, num_pairs):
            raise UserError(
                f"--gene-bounds has {num_pairs} LOW,HIGH pairs for {self.genes} genes",
                "give one pair for all genes, or one pair per gene",
            )
        if self.bounds is not None:
            check_bounds("--bounds", self.bounds)
        if self.descriptor not in QUADRUPED_DESCRIPTORS:
            parse_observation_descriptors(self.descriptor)


def is_gym_task(name: str) -> bool:
    """Return whether a `--task` value has the form of an environment: `ID` or `module:ID-v0`."""
    location, _, last = name.rpartition(":")
    return bool(last) and not last.isidentifier() if location else name not in BUILTIN_TASKS


def parse_observation_descriptors(text: str) -> list[ObservationDescriptor]:
    """Parse the `--descriptor` value of a Gymnasium task, e.g. "final:0,mean:2".

    Raises:
        UserError: The value is malformed.
    """
    descriptors = []
    for item in text.split(","):
        match = re.fullmatch(r"(final|mean):([0-9]{1,9})", item.strip())
        if match is None:
            close = find_closest_match(text, QUADRUPED_DESCRIPTORS)
            raise UserError(
                f"--descriptor cannot be {text!r}",
                (f"did you mean {close!r}? " if close else "")
                + "use position or gait for the quadruped, and final:INDEX or mean:INDEX, "
                "comma-separated, for a Gymnasium environment",
            )
        descriptors.append(ObservationDescriptor(match[1], int(match[2])))
    return descriptors


def expand_descriptor_bounds(bounds: tuple[float, ...], num: int) -> list[tuple[float, float]]:
    """Return the (low, high) pair of each of `num` descriptors from the value of `--bounds`.

    Raises:
        UserError: There is neither one pair nor one pair per descriptor.
    """
    pairs = list(zip(bounds[::2], bounds[1::2], strict=True))
    if len(pairs) not in (1, num):
        raise UserError(
            f"--bounds has {len(pairs)} LOW,HIGH pairs for {num} descriptors",
            "give one pair for all descriptors, or one pair per descriptor",
        )
    return pairs * num if len(pairs) == 1 else pairs


def check_bounds(flag: str, numbers: tuple[float, ...]) -> None:
    """Validate a flat sequence of (lower, upper) bound pairs.

    Raises:
        UserError: The values do not form pairs, or a lower bound is not below its upper bound.
    """
    is_paired = len(numbers) >= 2 and len(numbers) % 2 == 0
    if not is_paired or any(
        low >= high for low, high in zip(numbers[::2], numbers[1::2], strict=True)
    ):
        raise UserError(
            f"invalid {flag} value {','.join(f'{bound:g}' for bound in numbers)}",
            "give a lower bound followed by a larger upper bound, e.g. -1,1",
        )

"""The mutable state of a search, and its conversion to and from a flat dictionary of tensors."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Generator, Tensor

from mlscale.core.errors import UserError
from mlscale.core.seeding import restore_rng_state
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.dtypes import move_to_device
from mlscale.rl.qd.emitters.base import Emitter
from mlscale.rl.qd.initialization import InitialPopulation
from mlscale.rl.qd.search_arguments import SearchConfig
from mlscale.rl.qd.tasks.base import BaseProblem

COUNTER_NAMES = ("step", "generation", "num_dropped", "num_outside")
HISTORY_KEYS = ("step", "qd_score", "coverage")
MISSING_METRIC = float("-inf")
"""Stands for None in the history, which is saved as a tensor. NaN would not equal itself."""
MAX_HISTORY_RECORDS = 64
RNG_KEY = "draws"
ARCHIVE_PREFIX = "archive/"
EMITTER_PREFIX = "search/"


class PendingBatch(NamedTuple):
    """Genomes that await their results, and whether they belong to the initial population."""

    genomes_BD: Tensor
    is_initial: bool


@dataclass
class MetricHistory:
    """Evenly spaced metrics for the report's curves. The spacing doubles whenever it is full."""

    records: list[list[float]] = field(default_factory=list)
    interval: int = 1

    def is_due(self, generation: int) -> bool:
        """Return whether the metrics after a generation should be recorded."""
        return (generation - 1) % self.interval == 0

    def append(self, metrics: Mapping[str, Any]) -> None:
        """Record the metrics named in `HISTORY_KEYS`, with `MISSING_METRIC` for None."""
        values = (metrics[key] for key in HISTORY_KEYS)
        self.records.append([MISSING_METRIC if value is None else value for value in values])
        if len(self.records) > MAX_HISTORY_RECORDS:
            self.records = self.records[::2]
            self.interval = 2 * self.interval

    def to_records(self) -> list[dict[str, Any]]:
        """Return the metrics by name, with None for a missing one."""
        rows = ([None if x == MISSING_METRIC else x for x in row] for row in self.records)
        return [dict(zip(HISTORY_KEYS, row, strict=True)) for row in rows]


class SearchState:
    """The problem and settings of a search, and everything that changes during it.

    Attributes:
        step: Number of solutions evaluated.
        generation: Number of completed generations.
        num_dropped: Number of solutions with a non-finite fitness or descriptor.
        num_outside: Number of solutions with an out-of-bounds descriptor.
        num_added: Number of solutions that were evaluated elsewhere.
    """

    def __init__(
        self,
        problem: BaseProblem,
        config: SearchConfig,
        *,
        archive: Archive,
        emitter: Emitter,
        initial: InitialPopulation,
        generator: Generator,
    ) -> None:
        self.problem = problem
        self.config = config
        self.archive = archive
        self.emitter = emitter
        self.initial = initial
        self.generator = generator
        self.history = MetricHistory()
        self.pending: PendingBatch | None = None
        self.step = self.generation = self.num_dropped = self.num_outside = self.num_added = 0

    def get_metrics(self) -> dict[str, Any]:
        """Return the progress counters, QD-score, coverage and maximum fitness."""
        return {
            "step": self.step,
            "generation": self.generation,
            "qd_score": self._compute_qd_score(),
            "coverage": self.archive.coverage,
            "max_fitness": self.archive.max_fitness,
        }

    def _compute_qd_score(self) -> float | None:
        problem = self.problem
        if not problem.is_offset_known and self.archive.count_below(problem.offset):
            return None  # Any score would either fall as the archive fills, or ignore these elites.
        return self.archive.qd_score(problem.offset, clamp=not problem.is_benchmark)


def save_search_state(state: SearchState, structure: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return contiguous tensors that share no memory with the search.

    Args:
        state: The state to save.
        structure: JSON values that a search must also have in order to load the state.
    """
    shared = {EMITTER_PREFIX + name: value for name, value in state.emitter.state_dict().items()}
    if state.pending is not None:
        shared["pending/genomes"] = state.pending.genomes_BD
        shared["pending/is_initial"] = torch.tensor(state.pending.is_initial)
    if state.initial.queue_ND is not None:
        shared["initial_genomes"] = state.initial.queue_ND
    if state.num_added:
        shared["num_added"] = torch.tensor(state.num_added)
    tensors = {
        name: value.clone(memory_format=torch.contiguous_format) for name, value in shared.items()
    }
    tensors |= {ARCHIVE_PREFIX + name: value for name, value in state.archive.state_dict().items()}
    tensors |= {name: torch.tensor(getattr(state, name)) for name in COUNTER_NAMES}
    return tensors | {
        RNG_KEY: state.generator.get_state(),
        "history/records": torch.tensor(state.history.records, dtype=torch.float64),
        "history/interval": torch.tensor(state.history.interval),
        "structure": torch.tensor(list(json.dumps(structure).encode()), dtype=torch.uint8),
    }


def load_search_state(
    state: SearchState, tensors: Mapping[str, Tensor], structure: Mapping[str, Any]
) -> None:
    """Overwrite a state with the output of `save_search_state`.

    Checkpoints of earlier releases have no structure and no history.

    Raises:
        UserError: The tensors are not a saved search, or have a different structure.
    """
    if not isinstance(tensors, Mapping) or not {RNG_KEY, *COUNTER_NAMES} <= tensors.keys():
        raise UserError("load_state_dict() expects the output of QdSearch.state_dict()")
    if "structure" in tensors:
        for name, saved in json.loads(bytes(tensors["structure"].tolist())).items():
            if saved != structure.get(name):
                raise UserError(
                    f"the state was saved with {name}={saved!r}, but this search has "
                    f"{name}={structure.get(name)!r}",
                    "create the search with the same arguments, or pass the old search's elites as "
                    "initial_genomes",
                )
    device = state.generator.device
    state.archive.load_state_dict(_select(tensors, ARCHIVE_PREFIX))
    emitter_tensors = _select(tensors, EMITTER_PREFIX)
    state.emitter.load_state_dict(
        {name: _copy_to(value, device) for name, value in emitter_tensors.items()}
    )
    pending = _select(tensors, "pending/")
    queue_ND = tensors.get("initial_genomes")
    state.pending = (
        PendingBatch(_copy_to(pending["genomes"], device), bool(pending["is_initial"]))
        if pending
        else None
    )
    state.initial.queue_ND = None if queue_ND is None else _copy_to(queue_ND, device)
    for name in COUNTER_NAMES:
        setattr(state, name, int(tensors[name]))
    state.num_added = int(tensors.get("num_added", 0))
    history = _select(tensors, "history/")
    state.history = (
        MetricHistory(history["records"].tolist(), int(history["interval"]))
        if history
        else MetricHistory()
    )
    restore_rng_state(state.generator, tensors[RNG_KEY].cpu())


def _select(tensors: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    return {
        name.removeprefix(prefix): value
        for name, value in tensors.items()
        if name.startswith(prefix)
    }


def _copy_to(tensor: Tensor, device: torch.device) -> Tensor:
    if tensor.is_floating_point():
        return move_to_device(tensor, device).clone()
    return tensor.to(device, copy=True)

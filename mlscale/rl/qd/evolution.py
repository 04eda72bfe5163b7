"""The search loop of the commands: ask for solutions, evaluate them and tell the results."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.search import QdSearch
from mlscale.rl.qd.search_config import SearchSettings
from mlscale.rl.qd.search_state import COUNTER_NAMES
from mlscale.rl.qd.tasks.base import QdTask

if TYPE_CHECKING:
    from mlscale.rl.qd.evaluation.evaluator import Evaluator


def make_search(config: RunConfig, task: QdTask, device: str) -> QdSearch:
    """Create the `QdSearch` that a config describes."""
    settings = {
        field.name: getattr(config, field.name) for field in dataclasses.fields(SearchSettings)
    }
    if config.min_threshold is None:
        settings["min_threshold"] = config.offset
    return QdSearch(
        task,
        algorithm=settings.pop("search"),
        cells=config.cells,
        batch_size=config.batch_size,
        seed=config.seed,
        device=device,
        array_type="torch",
        warn=False,
        **settings,
    )


class QdSearchLoop:
    """Drives a `QdSearch` with a task's evaluator, as a trainable of the core training loop.

    Attributes:
        search: The search.
        task: The task that is optimized.
        evaluator: Evaluates the task's solutions.
        on_generation: Called after every generation.
        on_evaluation_error: Called with an error or interrupt of the evaluator before it
            propagates. The search is then in a consistent state, and would repeat the batch.
    """

    def __init__(
        self, config: RunConfig, task: QdTask, search: QdSearch, evaluator: Evaluator
    ) -> None:
        self._config = config
        self.task = task
        self.search = search
        self.evaluator = evaluator
        self.on_generation: Callable[[], None] = lambda: None
        self.on_evaluation_error: Callable[[BaseException], None] = lambda _: None

    @property
    def step(self) -> int:
        """Number of solutions evaluated."""
        return self.search.state.step

    @property
    def archive(self) -> Archive:
        """The elites found so far."""
        return self.search.state.archive

    def advance(self) -> None:
        """Run one generation: sample solutions, evaluate them and add them to the archive.

        Raises:
            UserError: No solution in the initial population has a finite fitness and descriptors.
        """
        search = self.search
        step = self.step
        num = min(self._config.batch_size, self._config.evaluations - step)
        genomes_BD = search.ask(num, copy=False)
        try:
            evaluation = self.evaluator.evaluate(genomes_BD, step)
        except BaseException as error:
            self.on_evaluation_error(error)
            raise
        search.tell(*evaluation)
        can_continue = search.state.initial.num_remaining and self.step < self._config.evaluations
        if not len(self.archive.filled_F) and not can_continue:
            raise UserError(
                f"{self.task.name}: none of the first {self.step:,} solutions has finite fitness "
                "and descriptors",
                "test the function directly on genomes within --gene-bounds",
            )
        self.on_generation()

    def close(self) -> None:
        """Stop the evaluator's workers."""
        self.evaluator.close()

    def get_metrics(self) -> dict[str, Any]:
        """Return the progress counters, QD-score, coverage and maximum fitness."""
        return self.search.state.get_metrics()

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and values needed to resume the search exactly."""
        tensors = self.search.state_dict()
        state = {name: int(tensors.pop(name)) for name in COUNTER_NAMES}
        return tensors, {**state, "task_protocol": dict(self.task.protocol)}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the search from a checkpoint."""
        self.task.check_resume(state.get("task_protocol", {}))
        counters = {name: torch.tensor(state[name]) for name in COUNTER_NAMES}
        self.search.load_state_dict(tensors | counters)

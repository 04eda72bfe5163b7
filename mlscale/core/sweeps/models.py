"""The models that a sweep keeps under `models/`, as selected by `--save-models`.

Every job returns its model before it logs its outcome. Which models to keep follows from the logged
records alone, so the order in which jobs finish and any interruptions make no difference.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from mlscale.core.engine.config import SaveModels
from mlscale.core.engine.job_files import check_file_name, check_inside_run
from mlscale.core.errors import MlscaleError
from mlscale.core.runs.files import list_outputs
from mlscale.core.seeding import derive_seed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.engine.jobs import Job, Record
    from mlscale.core.runs.run import Run
    from mlscale.core.sweeps.grid import JobGrid

MODELS_DIR = "models"
MAX_DIR_NAME_LENGTH = 80


@dataclass(frozen=True, slots=True)
class ModelSelection:
    """The rule that selects the models that a sweep keeps.

    Attributes:
        mode: "all", "none", or "best" for the best training run of each method.
        method_fields: The record fields that identify a method, e.g. ("strategy",).
        metric: The record field whose last value ranks the training runs.
        higher_is_better: The direction of the metric.
    """

    mode: SaveModels
    method_fields: tuple[str, ...]
    metric: str = "validation_loss"
    higher_is_better: bool = False

    def compute_cost(self, records: Sequence[Record]) -> float:
        """Return a job's final metric, signed so that lower is better; infinite if it has none."""
        value = next((r[self.metric] for r in reversed(records) if self.metric in r), None)
        if not isinstance(value, int | float) or not math.isfinite(value):
            return math.inf
        return -value if self.higher_is_better else value


class SweepModels:
    """Assigns each job of a sweep a model directory, and deletes the models that are not selected.

    Args:
        run: The sweep's run.
        grid: The sweep's jobs.
        selection: The models to keep.

    Raises:
        UserError: `models/` is a link that leads out of the run directory.
    """

    def __init__(self, run: Run, grid: JobGrid, selection: ModelSelection) -> None:
        self._run = run
        self._grid = grid
        self._selection = selection
        self._dirs: dict[str, str] = {}
        if run.path is None or selection.mode == "none":
            return
        check_inside_run(run.path, MODELS_DIR)
        self._dirs = make_model_dir_names([job.key for job in grid.jobs])
        for name in sorted(list_outputs(run.path)):  # Adopt the models of a resumed run.
            with contextlib.suppress(MlscaleError):  # A run directory can come from anywhere.
                check_file_name(name)
                check_inside_run(run.path, PurePosixPath(name).parent)
                is_model = name.startswith(f"{MODELS_DIR}/") and (run.path / name).is_file()
                if is_model and name not in run.artifacts:
                    run.artifacts.append(name)

    def add_model_dir(self, job: Job) -> Job:
        """Return the job with `model_dir` in its payload: where to save its model, or None."""
        return replace(job, payload={**job.payload, "model_dir": self._dirs.get(job.key)})

    def prune(self) -> dict[str, str]:
        """Delete the finished jobs' models that are not selected. Return the rest, by job key."""
        saved = {
            key: records for key, records in self._get_finished().items() if self._list_files(key)
        }
        selected = self._select(saved)
        for key in saved.keys() - set(selected):
            self._delete(key)
        return {key: self._dirs[key] for key in selected}

    def finish(self) -> None:
        """Prune the models, and add notes on the saved and missing ones."""
        kept = self.prune()
        if kept:
            is_best = self._selection.mode == "best"
            runs = "the best training run of each method" if is_best else "each training run"
            self._run.note(f"saved the final model of {runs} in {MODELS_DIR}/")
        if missing := [key for key in self._select(self._get_finished()) if key not in kept]:
            self._run.note(
                f"{len(missing)} training run(s) that finished earlier have no saved model, "
                f"e.g. {missing[0]}; use --overwrite to train them again"
            )

    def _get_finished(self) -> dict[str, list[Record]]:
        """Return the records of the jobs that trained to the end, in the grid's order."""
        if not self._dirs:
            return {}
        records = self._grid.group_records(self._run)
        return {
            job.key: records[job.key]
            for job in self._grid.jobs
            if self._grid.is_done(job, records[job.key])
            and records[job.key][-1].get("outcome") != "diverged"
        }

    def _select(self, candidates: dict[str, list[Record]]) -> list[str]:
        if self._selection.mode == "all":
            return list(candidates)
        best: dict[tuple[object, ...], str] = {}
        for key in sorted(candidates, key=lambda k: self._selection.compute_cost(candidates[k])):
            method = tuple(candidates[key][-1][name] for name in self._selection.method_fields)
            best.setdefault(method, key)
        return [key for key in candidates if key in best.values()]

    def _list_files(self, key: str) -> list[str]:
        return [name for name in self._run.artifacts if name.startswith(f"{self._dirs[key]}/")]

    def _delete(self, key: str) -> None:
        """Delete a job's files and the directories that this leaves empty."""
        assert self._run.path is not None  # noqa: S101 - otherwise no job has a directory
        for name in self._list_files(key):
            (self._run.path / name).unlink(missing_ok=True)
            self._run.artifacts.remove(name)
            for directory in PurePosixPath(name).parents[:-1]:
                with contextlib.suppress(OSError):  # It still contains files.
                    (self._run.path / directory).rmdir()


def make_model_dir_names(keys: Sequence[str]) -> dict[str, str]:
    """Map job keys to distinct directories, e.g. "local, seed 0" to "models/local-seed-0"."""
    slugs = {key: re.sub(r"[^A-Za-z0-9._]+", "-", key).strip("-.") for key in keys}
    counts = Counter(slug.casefold() for slug in slugs.values())
    for key, slug in slugs.items():
        if counts[slug.casefold()] > 1 or not 0 < len(slug) <= MAX_DIR_NAME_LENGTH:
            slugs[key] = f"{slug[-MAX_DIR_NAME_LENGTH:]}-{derive_seed(0, key):08x}".lstrip("-.")
    return {key: f"{MODELS_DIR}/{slug}" for key, slug in slugs.items()}

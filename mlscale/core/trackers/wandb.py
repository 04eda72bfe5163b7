"""The Weights & Biases tracker. The client's `WANDB_*` environment variables apply."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.trackers.base import (
    DEFAULT_PROJECT,
    FINAL_METRIC_PREFIX,
    TRACKER_STATE_DIR,
    Point,
    RunInfo,
    read_state,
    write_state,
)


class WandbTracker:
    """Logs each record as the history row with its position, and plots it against its `step`.

    Online, the server reports how many rows it has. W&B cannot resume offline, so each attempt
    writes the whole history under the same ID and replaces the earlier attempt's directory.
    """

    def __init__(self, info: RunInfo) -> None:
        import wandb

        run_path = Path(info.path)
        state_file = run_path / TRACKER_STATE_DIR / f"wandb{info.suffix}.json"
        state = read_state(state_file)
        new_id = (os.environ.get("WANDB_RUN_ID") or secrets.token_hex(6)) + info.suffix
        run_id = state.get("id") or new_id
        name = (os.environ.get("WANDB_NAME") or run_path.name) + info.suffix
        project = state.get("project") or os.environ.get("WANDB_PROJECT")
        write_state(state_file, {**state, "id": run_id})
        self._run: Any = wandb.init(
            id=run_id,
            resume="allow",
            project=project or wandb.setup().settings.project or DEFAULT_PROJECT,
            entity=state.get("entity") or None,
            name=None if "project" in state else name,
            job_type=os.environ.get("WANDB_JOB_TYPE") or info.study,
            dir=os.environ.get("WANDB_DIR") or run_path,
            # The client would measure its own process, and not those that train.
            settings=wandb.Settings(console="off", silent=True, x_disable_stats=True),
        )
        if not self._run.name:  # Only a server remembers the name of a resumed run.
            self._run.name = name
        write_state(
            state_file, {"id": run_id, "project": self._run.project, "entity": self._run.entity}
        )
        run_config: Any = self._run.config
        run_config.update(info.config, allow_val_change=True)
        self._next_position = self._run.step
        self._series: set[str] = set()

    def log(self, points: Sequence[Point]) -> None:
        """Log the points that the run does not have yet."""
        for point in points:
            step_name = f"{point.series}step"
            if point.series not in self._series:
                self._series.add(point.series)
                self._run.define_metric(step_name, hidden=True)
                self._run.define_metric(f"{point.series}*", step_metric=step_name)
            if point.position >= self._next_position:
                row = {point.series + name: value for name, value in point.values.items()}
                self._run.log(row | {step_name: point.step}, step=point.position, commit=True)
                self._next_position = point.position + 1

    def finish(self, status: str, metrics: Mapping[str, float]) -> None:
        """Write the summary, and end the attempt as finished, preempted or failed."""
        summary = {FINAL_METRIC_PREFIX + name: value for name, value in metrics.items()}
        self._run.summary.update({**summary, "status": status})
        directory = Path(self._run.dir).parent
        run_id = self._run.id
        is_offline = self._run.offline
        if status == "interrupted":
            self._run.mark_preempting()
        self._run.finish(exit_code=0 if status == "complete" else 1)
        if is_offline:
            for earlier in directory.parent.glob("offline-run-*"):
                if earlier != directory and earlier.name.split("-", 3)[-1] == run_id:
                    shutil.rmtree(earlier, ignore_errors=True)

"""`mlscale quant recipe`: train one model under many recipes, quantize all, set them side by side.

Each training run is a job and a function of its condition and seed alone. The same seed gives all
conditions the same first weights and the same batches, so they are compared seed by seed.
"""

from __future__ import annotations

import re
import shutil
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.engine.make import engine_for
from mlscale.core.errors import UserError
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.core.report.numbers import compact
from mlscale.core.seeding import derive_seed
from mlscale.quant.recipe.conditions import condition_of, make_conditions
from mlscale.quant.recipe.plan import flops, num_parameters
from mlscale.quant.recipe.results import outcome
from mlscale.quant.recipe.text import load_tokens, write_tokens

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.quant.recipe.config import RecipeConfig

WORK = "mlscale.quant.recipe.job:train_job"
UNFINISHED = "unfinished"
"""Folder of tokens, and of the checkpoints of unfinished training runs."""
MODELS = "models"
MOST_CPU_FLOPS = 1e16
"""Of a grid on a CPU: a day of one core, more or less."""
MANY_PASSES = 10
"""Passes over a text from which on they are mentioned."""


def run(config: RecipeConfig, run: Run) -> Result:
    """Train what is missing of the grid and compare all conditions.

    Raises:
        UserError: The grid is too large for a CPU, or the text cannot be read.
        WorkFailed: A training run failed; `partial` holds the result of the others.
    """
    # Whether this machine can do it
    run.device = resolve_device(config.device)
    if run.device == "cpu":
        check_size(config)

    # The text, read once and shared by all training runs
    tokens, num_words, source = load_tokens(config)
    passes = config.tokens / len(tokens.train)
    if passes > MANY_PASSES:
        size = f"{len(tokens.train):,} tokens"
        run.note(f"a training run reads the text {passes:,.0f} times: it has {size}")
    folder = None if run.path is None or config.engine == "ray" else run.path / UNFINISHED
    if folder is not None:
        write_tokens(folder / "tokens", tokens)
    models = run.path / MODELS if config.keep_models and run.path is not None else None
    if models is not None:
        _keep_validation(models, tokens.windows(config.measured_sequences, config.length))

    # A job for each condition and seed: train, quantize, measure
    devices = devices_for_jobs(run.device)
    jobs = make_jobs(config, folder=folder, models=models, num_words=num_words, devices=devices)
    engine = engine_for(config, devices)
    progress = GridProgress(run, "step", {job.key: config.steps for job in jobs})
    grid = Grid(work=WORK, jobs=jobs, key_of=key_of)
    ended = run_grid(run, grid, engine, take=progress.take)
    if folder is not None and not ended.failures:
        shutil.rmtree(folder, ignore_errors=True)

    # Conditions side by side, seed by seed
    result = outcome(run, config, source=source, passes=passes, status=ended.status)
    return ended.checked(result)


def check_size(config: RecipeConfig) -> None:
    """Refuse what no CPU finishes.

    Raises:
        UserError: It is that large.
    """
    num_runs = len(make_conditions(config)) * config.seeds
    total = num_runs * flops(config)
    if total > MOST_CPU_FLOPS:
        raise UserError(
            f"{num_runs} training runs of {compact(num_parameters(config))} parameters on "
            f"{compact(config.tokens)} tokens are {total:.1e} FLOPs: too many for a CPU",
            "--plan says what they take; --device cuda trains them on a GPU",
        )


def make_jobs(
    config: RecipeConfig,
    *,
    folder: Path | None,
    models: Path | None,
    num_words: int,
    devices: Sequence[str],
) -> list[Job]:
    """Return one job for each training run, conditions taking turns.

    Args:
        config: The grid.
        folder: Where tokens and the checkpoints of unfinished runs are; None for nowhere.
        models: Where trained models are kept; None for nowhere.
        num_words: Rows of the embedding.
        devices: Where they train, taking turns.
    """
    settings = to_dict(config)
    jobs: list[Job] = []
    for seed in range(config.seed, config.seed + config.seeds):
        for condition in make_conditions(config):
            names: Record = {**condition.to_dict(), "seed": seed}
            key = key_of(names)
            payload = {
                "names": names,
                "config": settings,
                "num_words": num_words,
                "device": devices[len(jobs) % len(devices)],
                "tokens": None if folder is None else str((folder / "tokens").absolute()),
                "folder": None if folder is None else str((folder / file_name(key)).absolute()),
                "model": None if models is None else str((models / file_name(key)).absolute()),
            }
            jobs.append(Job(key, payload))
    return jobs


def key_of(names: Mapping[str, Any]) -> str:
    """Return the name of a training run, from a record of it."""
    return f"{condition_of(names).label}, seed {names['seed']}"


def file_name(key: str) -> str:
    """Return a name for a training run's folder."""
    words = re.sub(r"[^A-Za-z0-9.]+", "-", key).strip("-")
    return f"{words}-{derive_seed(0, key):08x}"


def _keep_validation(models: Path, windows: Any) -> None:
    """Write the ids that models were measured on beside them, for `mlscale quant probe`."""
    import numpy as np

    models.mkdir(parents=True, exist_ok=True)
    np.save(models / "validation.npy", windows[:, :-1])

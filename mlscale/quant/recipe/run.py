"""`mlscale quant recipe`: train a model under many recipes and compare their quantization error.

Each training run is a job that depends only on its condition and seed. A seed gives every condition
the same initial weights and batches, so comparisons are paired by seed.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, JobEngine, Record
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_compact
from mlscale.core.resources.devices import describe_device
from mlscale.core.resources.size_checks import fit_sweep, override
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.sweeps.grid import JobGrid
from mlscale.core.sweeps.seed_sweep import get_seeds, run_sweep
from mlscale.quant.recipe.conditions import make_conditions, parse_condition
from mlscale.quant.recipe.config import UNFINISHED_JOB_FILES, RecipeConfig
from mlscale.quant.recipe.memory import estimate_training
from mlscale.quant.recipe.plan import count_parameters, estimate_training_flops
from mlscale.quant.recipe.results import build_result
from mlscale.quant.recipe.text import load_tokens, score_bigram_baseline, write_tokens

TRAIN_JOB_PATH = "mlscale.quant.recipe.job:train_job"
UNFINISHED_JOBS_DIR = "unfinished"
"""Directory for the tokenized corpus and the checkpoints of unfinished training runs."""
MODELS_DIR = "models"
MAX_CPU_FLOPS = 1e16
"""Largest sweep allowed on a CPU: roughly one core-day."""
EPOCH_WARNING_THRESHOLD = 10
"""A note is shown if a training run makes more epochs than this."""


def run(config: RecipeConfig, run: Run) -> Result:
    """Run the unfinished jobs of the sweep and compare all conditions.

    Raises:
        UserError: The sweep is too large for a CPU, or the training text cannot be read.
        WorkFailed: A training run failed; `partial` holds the result of the others.
    """
    engine = _fit_to_machine(config, run, make_job_engine(config))
    run.reporter.note(describe_device(", ".join(config.dtypes), engine.device or "cpu"))

    # Tokenize the corpus once for all training runs
    tokens, vocab_size, source = load_tokens(config, run.note)
    if vocab_size > config.num_words:
        engine = _fit_to_machine(override(config, vocabulary=vocab_size), run, engine)
    epochs = config.tokens / len(tokens.train)
    if epochs > EPOCH_WARNING_THRESHOLD:
        size = f"{len(tokens.train):,} tokens"
        run.note(f"each training run makes {epochs:,.0f} epochs because the corpus has only {size}")
    work_dir = (
        None if run.path is None or config.engine == "ray" else run.path / UNFINISHED_JOBS_DIR
    )
    if work_dir is not None:
        write_tokens(work_dir / "tokens", tokens)
    models_dir = run.path / MODELS_DIR if config.keep_models and run.path is not None else None
    if models_dir is not None:
        _save_validation_ids(
            models_dir, tokens.get_validation_windows(config.measured_sequences, config.seq_len)
        )

    # One job per condition and seed
    jobs = make_jobs(
        config, directory=work_dir, save_models=models_dir is not None, vocab_size=vocab_size
    )
    grid = JobGrid(work=TRAIN_JOB_PATH, jobs=jobs, get_job_key=get_job_key)
    outcome = run_sweep(run, grid, engine, unit="step", job_size=config.steps)
    if work_dir is not None and not outcome.failures:
        run.remove_directory(UNFINISHED_JOBS_DIR, UNFINISHED_JOB_FILES)

    result = build_result(
        run,
        config,
        grid.select_records(run),
        source=source,
        epochs=epochs,
        baseline=score_bigram_baseline(tokens, config, vocab_size),
        status=outcome.status,
    )
    return outcome.raise_on_failure(result)


def _fit_to_machine(config: RecipeConfig, run: Run, engine: JobEngine) -> JobEngine:
    """Check the memory and the CPU budget, and report both if both are exceeded."""
    device = engine.device or "cpu"
    jobs_per_seed = len(make_conditions(config))
    errors = []
    try:
        estimate = functools.partial(estimate_training, device=device)
        engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=jobs_per_seed)
    except UserError as error:
        errors.append(error)
    try:
        if device == "cpu":
            check_cpu_budget(config)
    except UserError as error:
        errors.append(error)
    if errors:
        raise UserError(
            "; ".join(error.message for error in errors),
            "; ".join(error.hint for error in errors if error.hint),
        )
    return engine


def check_cpu_budget(config: RecipeConfig) -> None:
    """Reject a sweep that is too large to finish on a CPU.

    Raises:
        UserError: The estimated FLOPs exceed `MAX_CPU_FLOPS`.
    """
    num_runs = len(make_conditions(config)) * config.seeds
    total = num_runs * estimate_training_flops(config)
    if total > MAX_CPU_FLOPS:
        raise UserError(
            f"the sweep is too large for a CPU: {num_runs} training runs of "
            f"{format_compact(count_parameters(config))} parameters on "
            f"{format_compact(config.tokens)} tokens "
            f"need {total:.1e} FLOPs",
            "use --plan to estimate the cost, or --device cuda to train on a GPU",
        )


def make_jobs(
    config: RecipeConfig, *, directory: Path | None, save_models: bool, vocab_size: int
) -> list[Job]:
    """Return one job per condition and seed, ordered by seed.

    Args:
        config: Sweep config.
        directory: Directory for the tokenized corpus and checkpoints, or None.
        save_models: Whether the jobs return their trained models.
        vocab_size: Vocabulary size.
    """
    config_dict = to_dict(config)
    jobs: list[Job] = []
    for seed in get_seeds(config):
        for condition in make_conditions(config):
            names: Record = {**condition.to_dict(), "seed": seed}
            key = get_job_key(names)
            payload = {
                "names": names,
                "config": config_dict,
                "num_words": vocab_size,
                "tokens": None if directory is None else str((directory / "tokens").absolute()),
                "folder": None
                if directory is None
                else str((directory / make_job_dir_name(key)).absolute()),
                "model_dir": f"{MODELS_DIR}/{make_job_dir_name(key)}" if save_models else None,
            }
            jobs.append(Job(key, payload))
    return jobs


def get_job_key(names: Mapping[str, Any]) -> str:
    """Return the job key of a training run from one of its log records."""
    return f"{parse_condition(names).label}, seed {names['seed']}"


def make_job_dir_name(key: str) -> str:
    """Return a unique, filesystem-safe directory name for a job key."""
    slug = re.sub(r"[^A-Za-z0-9.]+", "-", key).strip("-")
    return f"{slug}-{derive_seed(0, key):08x}"


def _save_validation_ids(models: Path, windows: Any) -> None:
    """Save the validation token IDs next to the models, for `mlscale quant probe`."""
    import numpy as np

    models.mkdir(parents=True, exist_ok=True)
    np.save(models / "validation.npy", windows[:, :-1])

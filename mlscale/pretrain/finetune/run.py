"""`mlscale pretrain finetune`: fine-tune an encoder with several seeds and compare baselines.

Each fine-tuning run is a job whose result depends only on its model and seed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.data.labeled.base import LabeledDataset, hash_labeled_texts
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.resources.allocations import Allocation
from mlscale.core.resources.devices import describe_device
from mlscale.core.resources.size_checks import Estimator, fit_sweep
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid
from mlscale.core.sweeps.seed_sweep import get_seeds, run_sweep
from mlscale.core.system.files import remove_if_only_run_files
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.final_records import collect_final_records
from mlscale.pretrain.finetune.finetuner import tokenize_examples
from mlscale.pretrain.finetune.job import (
    BAG_OF_WORDS_BASELINE,
    PRETRAINED_MODEL,
    RANDOM_INIT_BASELINE,
    check_dataset_unchanged,
    load_configured_task,
    make_paths_absolute,
    select_train_examples,
)
from mlscale.pretrain.finetune.model import get_candidate_model_dir, select_best_model
from mlscale.pretrain.finetune.report import write_report
from mlscale.pretrain.finetune.results import build_finetune_result
from mlscale.pretrain.memory import NUM_MEASURED_EXAMPLES, EncoderSize, estimate_finetuning
from mlscale.pretrain.runs import record_dtype, resolve_run_dtype
from mlscale.pretrain.trained import LoadedEncoder, load_trained

FINETUNE_JOB_FUNCTION = "mlscale.pretrain.finetune.job:run_finetune_job"
PRELOADED_MODULES = ("torch._dynamo", "sklearn.metrics")
JOB_CHECKPOINTS_DIR_NAME = "unfinished"
"""Directory for the checkpoints of fine-tuning runs in progress."""

EXAMPLES_PER_CALL = 1_000


def run(config: FinetuneConfig, run: Run) -> Result:
    """Run the missing fine-tuning jobs, compare all models and save the best one.

    Raises:
        UserError: The model or the task cannot be loaded.
        WorkFailed: A job failed. `partial` holds the result of the other jobs.
    """
    # Load the model and the task.
    engine = make_job_engine(config, PRELOADED_MODULES)
    dtype: Any = resolve_run_dtype(config.dtype, run, engine)
    run.reporter.note(describe_device(dtype, engine.device or "cpu"))
    config = replace(config, dtype=dtype)
    trained = load_trained(config.ckpt)
    task = load_configured_task(config)
    check_dataset_unchanged(task, run.records)
    task = _count_truncated(config, trained, task)  # also rejects tokens without an embedding
    estimate = _make_estimator(config, trained, task, engine.device or "cpu")
    jobs_per_seed = 1 + (RANDOM_INIT_BASELINE in config.baselines)
    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=jobs_per_seed)
    run.note(task.source.format_summary())
    run.test_set = {"digest": hash_labeled_texts(task.test), "examples": len(task.test)}
    for note in (*trained.notes, *task.notes):
        run.note(note)
    # Create one job per model and seed.
    checkpoint_dir = (
        None if run.path is None or config.engine == "ray" else run.path / JOB_CHECKPOINTS_DIR_NAME
    )
    jobs = make_finetune_jobs(
        config,
        data=task.source.sha256,
        checkpoint_dir=checkpoint_dir,
        save_models=run.path is not None,
    )
    grid = JobGrid(work=FINETUNE_JOB_FUNCTION, jobs=jobs, get_job_key=get_job_key)
    # Run the unfinished jobs.
    steps = config.epochs * -(-len(select_train_examples(task, config)) // config.batch_size)

    def begin() -> None:
        record_dtype(dtype, run)

    outcome = run_sweep(run, grid, engine, unit="step", job_size=steps, begin=begin)
    if checkpoint_dir is not None and not outcome.failures:
        remove_if_only_run_files(checkpoint_dir)
    # Compare the models and save the best one.
    records = collect_final_records(task, grid.select_records(run), run.note)
    result = build_finetune_result(
        run, config, task, trained, status=outcome.status, records=records
    )
    has_scores = any(row["seeds"] for row in result.tables["models"])
    if config.report and run.path is not None and has_scores:
        write_report(run, result)
    best_model = select_best_model(
        run, [record for record in records if is_best_model_candidate(record)]
    )
    result = replace(result, protocol={**result.protocol, "model": best_model})
    if best_model and trained.for_finetuning().boundary.table:
        run.note("the model takes boundary_ids in addition to input_ids; see model/README.md")
    return outcome.raise_on_failure(result)


def _count_truncated(
    config: FinetuneConfig, trained: LoadedEncoder, task: LabeledDataset
) -> LabeledDataset:
    """Return the task with its number of truncated examples in its provenance and notes."""
    length = min(config.length, trained.max_length)
    examples = (*select_train_examples(task, config), *task.dev, *task.test)
    num_truncated = 0
    for start in range(0, len(examples), EXAMPLES_PER_CALL):
        chunk = examples[start : start + EXAMPLES_PER_CALL]
        texts = [[item.text] if item.pair is None else [item.text, item.pair] for item in chunk]
        inputs = trained.tokenize(texts, length=length)
        full = [text for text, kept in zip(texts, inputs, strict=True) if len(kept.ids_T) >= length]
        longer = trained.input_tokenizer.tokenize_batch(full, length + 1) if full else []
        num_truncated += sum(len(text.ids_T) > length for text in longer)
    usage = dict(task.source.usage or {})
    usage["examples"] = {**usage.get("examples", {}), "truncated": num_truncated}
    note = f"truncating {num_truncated:,} of {len(examples):,} examples to {length} tokens"
    return replace(
        task,
        source=replace(task.source, usage=usage),
        split_notes=(*task.split_notes, note) if num_truncated else task.split_notes,
    )


def _make_estimator(
    config: FinetuneConfig, trained: LoadedEncoder, task: LabeledDataset, device: str
) -> Estimator[FinetuneConfig]:
    """Measure a sample of the training examples and return the estimator of one job."""
    examples = select_train_examples(task, config)
    size = EncoderSize.from_model(trained.model)
    sample = examples[:: max(1, len(examples) // NUM_MEASURED_EXAMPLES)]
    texts = tokenize_examples(trained, task, sample, config.length).texts

    def estimate(sizes: FinetuneConfig) -> list[Allocation]:
        lengths = [min(len(text.ids_T), sizes.length) for text in texts]
        # A batch is padded to its longest example.
        length = max(lengths) if sizes.batch_size >= len(examples) else sum(lengths) // len(lengths)
        num_tokens = min(sizes.batch_size, len(examples)) * length
        return estimate_finetuning(size, num_tokens=num_tokens, dtype=config.dtype, device=device)

    return estimate


def is_best_model_candidate(record: Mapping[str, Any]) -> bool:
    """Return whether a record belongs to a completed fine-tuning run of the pretrained model."""
    return record["model"] == PRETRAINED_MODEL and record.get("outcome") == "trained"


def make_finetune_jobs(
    config: FinetuneConfig,
    *,
    data: str,
    checkpoint_dir: Path | None,
    save_models: bool = False,
) -> list[Job]:
    """Create one job per model and seed, and a single job for the deterministic bag of words.

    Args:
        config: Names the model, the task and the baselines.
        data: Hash of the task's dataset.
        checkpoint_dir: Checkpoint directory, or None to save no checkpoints.
        save_models: Whether the pretrained model's jobs return their fine-tuned models.
    """
    settings = to_dict(make_paths_absolute(config))
    jobs: list[Job] = []
    for seed in get_seeds(config):
        for model in (PRETRAINED_MODEL, *config.baselines):
            if model == BAG_OF_WORDS_BASELINE and seed != config.seed:
                continue
            names: Record = {"model": model, "seed": seed}
            subdir = f"{model}-{seed}-{data[:8]}"
            payload = {
                "names": names,
                "config": settings,
                "data": data,
                "folder": None
                if checkpoint_dir is None
                else str((checkpoint_dir / subdir).absolute()),
                "model_dir": get_candidate_model_dir(seed)
                if save_models and model == PRETRAINED_MODEL
                else None,
            }
            jobs.append(Job(get_job_key(names), payload))
    return jobs


def get_job_key(names: Mapping[str, Any]) -> str:
    """Return the job key for a record's model and seed."""
    return f"{names['model']}, seed {names['seed']}"

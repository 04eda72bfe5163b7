"""The job that trains one model or baseline and yields per-epoch and final records."""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import from_dict
from mlscale.core.data.labeled.base import Example, LabeledDataset, remove_held_out_copies
from mlscale.core.data.labeled.columns import ColumnSelection, get_text_columns
from mlscale.core.data.labeled.registry import BUILTIN_TASK_NAMES, load_labeled_dataset
from mlscale.core.data.labeled.stratify import sample_stratified, stratify_dataset
from mlscale.core.data.model_names import HUB_PREFIX as HUB
from mlscale.core.data.model_names import parse_hub_model_id
from mlscale.core.engine.job_files import read_directory
from mlscale.core.engine.jobs import JobFiles, JobOutput, Progress, Record
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.seeding import make_rng
from mlscale.core.training.deferred import DeferredValues
from mlscale.pretrain.finetune.bag_of_words import predict_bag_of_words
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.coverage import describe_class_coverage
from mlscale.pretrain.finetune.finetuner import Finetuner, TokenizedExamples
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.trained import load_trained

HEARTBEAT_INTERVAL_S = 0.5
"""Seconds between progress heartbeats."""
PRETRAINED_MODEL = "trained"
RANDOM_INIT_BASELINE = "random-start"
BAG_OF_WORDS_BASELINE = "bag-of-words"


def run_finetune_job(payload: Mapping[str, Any], finished: Sequence[Record]) -> Iterator[JobOutput]:
    """Fine-tune and evaluate one model, or fit and evaluate the bag-of-words baseline.

    Args:
        payload: Contains `names` (the model and seed, added to every record), `config`, `device`,
            `data` (the dataset hash), `folder` (checkpoint directory or None) and optionally
            `model_dir` (the model's directory, relative to the run).
        finished: Records from earlier attempts of this job.

    Raises:
        UserError: The task or the model cannot be loaded, or the dataset has changed.
    """
    # Load the task and check that its data has not changed.
    names: Record = {**payload["names"], "data": payload["data"]}
    config = from_dict(FinetuneConfig, dict(payload["config"]), where="job config")
    if payload["device"] == "cpu":
        set_torch_threads()
        keep_freed_memory()
    task = load_configured_task(config)
    if task.source.sha256 != payload["data"]:
        raise UserError(
            f"the data of task {task.name} has changed since the run started",
            "start a new run with another --out directory",
        )
    examples = select_train_examples(task, config)
    yield None
    # The bag-of-words baseline needs no training loop.
    if names["model"] == BAG_OF_WORDS_BASELINE:
        predicted = predict_bag_of_words(task, examples, task.test)
        metrics = compute_metrics(task, task.targets(task.test), predicted)
        yield {**names, "outcome": "trained", **metrics}
        return
    # Fine-tune the encoder, resuming from its last checkpoint.
    tuner = Finetuner(
        config,
        load_trained(config.ckpt),
        task,
        examples,
        seed=int(str(names["seed"])),
        use_pretrained=names["model"] == PRETRAINED_MODEL,
        device=str(payload["device"]),
    )
    checkpoint_dir = None if payload["folder"] is None else Path(payload["folder"])
    recorded = {record.get("epoch") for record in finished}
    for item in _run_finetune_loop(tuner, task, config, checkpoint_dir):
        if item is None or isinstance(item, Progress):
            yield item
        elif "outcome" in item:
            if payload.get("model_dir") and item["outcome"] == "trained":
                files = _serialize_best_model(tuner, task, {**names, **item})
                yield JobFiles(files, payload["model_dir"])
            yield {**names, **item}
        elif item["epoch"] not in recorded:
            yield {**names, **item}


def _serialize_best_model(
    tuner: Finetuner, task: LabeledDataset, outcome: Record
) -> dict[str, bytes]:
    """Return the files of the best epoch's model."""
    tuner.restore_best_weights()
    metadata = {"task": task.name, "kind": task.kind, "score": task.primary_metric}
    # A tagger predicts on whole texts, not on the words from which it learned.
    columns = {"text_columns": [] if task.kind == "tags" else list(get_text_columns(task.columns))}
    selection = {"seed": outcome["seed"], "epoch": outcome["best_epoch"], "dev": outcome["dev"]}
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary, "model")
        tuner.save_model(directory, metadata | columns | selection)
        return read_directory(directory)


def load_configured_task(
    config: FinetuneConfig, *, is_text_for_corpus: bool = False
) -> LabeledDataset:
    """Load and split the task that a config specifies, with notes on classes missing from a split.

    See `ColumnSelection` for `is_text_for_corpus`.

    Raises:
        UserError: The task cannot be read, or its training split has only one class.
    """
    columns = ColumnSelection(
        config.text_column,
        config.pair,
        config.label_column,
        is_optional=config.optional_columns,
        is_text_for_corpus=is_text_for_corpus,
    )
    task = load_labeled_dataset(config.task, config.data, columns, kind=config.kind)
    if config.stratify:
        task = stratify_dataset(task)
    task = remove_held_out_copies(task)
    if not task.dev or not task.test:
        raise UserError(
            f"{task.source.origin} has too few distinct texts per label for training, "
            "validation and test splits",
            "add examples; copies of a text always share a split",
        )
    if task.kind != "number" and len(task.labels) < 2:
        raise UserError(
            f"{task.source.origin}: all training examples have the label {task.labels[0]!r}",
            "add examples of the other labels" if config.stratify else "use --stratify",
        )
    train = select_train_examples(task, config)
    notes = describe_class_coverage(task, train, is_stratified=config.stratify)
    return replace(task, split_notes=(*task.split_notes, *notes))


def make_paths_absolute(config: FinetuneConfig) -> FinetuneConfig:
    """Return the config with absolute paths, for workers with a different working directory."""
    is_name = config.task in BUILTIN_TASK_NAMES or config.task.startswith(HUB)
    return replace(
        config,
        ckpt=config.ckpt if parse_hub_model_id(config.ckpt) else config.ckpt.absolute(),
        task=config.task if is_name else str(Path(config.task).absolute()),
        data=config.data and config.data.absolute(),
    )


def check_dataset_unchanged(task: LabeledDataset, records: Sequence[Record]) -> None:
    """Raise a `UserError` if the task's earlier records were trained on a different dataset."""
    if any(record.get("data", task.source.sha256) != task.source.sha256 for record in records):
        raise ChangedInputError(
            f"this run already has results for a different dataset named {task.name}",
            "choose another directory with --out DIR",
        )


def select_train_examples(task: LabeledDataset, config: FinetuneConfig) -> Sequence[Example]:
    """Return the training examples, subsampled to `max_train_samples` independently of the seed."""
    if config.max_train_samples is None or config.max_train_samples >= len(task.train):
        return task.train
    if config.stratify:
        return sample_stratified(task, config.max_train_samples)
    order = make_rng(0, "texts").permutation(len(task.train))[: config.max_train_samples]
    return [task.train[index] for index in sorted(order)]


def _run_finetune_loop(
    tuner: Finetuner, task: LabeledDataset, config: FinetuneConfig, checkpoint_dir: Path | None
) -> Iterator[Record | Progress | None]:
    """Run the fine-tuning loop and yield a record per epoch, including epochs from a checkpoint."""
    # Resume from the last checkpoint, whose records may not have been logged.
    state: dict[str, Any] = {"records": [], "loss": 0.0, "best": {}}
    if checkpoint_dir is not None:
        state = tuner.load_checkpoint(checkpoint_dir) or state
    yield from state["records"]
    dev = tuner.tokenize(task.dev)
    test = tuner.tokenize(task.test)
    # Train, and evaluate on the validation split after each epoch.
    heartbeat_s = saved_s = time.monotonic()
    losses = DeferredValues(max_pending=None)
    while tuner.step < config.epochs * tuner.steps_per_epoch:
        losses.append(tuner.advance())
        ends_epoch = tuner.step % tuner.steps_per_epoch == 0
        is_save_due = time.monotonic() - saved_s >= config.checkpoint_every_s
        first_step = tuner.step - len(losses) + 1
        for step, loss in enumerate(losses.pop_all(wait=ends_epoch or is_save_due), first_step):
            if not math.isfinite(loss):
                yield {"outcome": "diverged", "why": f"the loss is {loss} at step {step}"}
                return
            state["loss"] += loss / tuner.steps_per_epoch
        if ends_epoch:
            yield (yield from _end_epoch(tuner, task, dev, state))
        if is_save_due:  # without a directory, it is still the time to look for a divergence
            if checkpoint_dir is not None:
                tuner.save_checkpoint(checkpoint_dir, state)
            saved_s = time.monotonic()
        if time.monotonic() - heartbeat_s > HEARTBEAT_INTERVAL_S:
            heartbeat_s = time.monotonic()
            yield Progress({"step": tuner.step})
    tuner.restore_best_weights()
    metrics = compute_metrics(task, test.targets, (yield from tuner.predict(test)))
    outcome = {"outcome": "trained", "head": type(tuner.model).__name__}
    yield {**outcome, **state["best"]["chosen"], **metrics}


def _end_epoch(
    tuner: Finetuner, task: LabeledDataset, dev: TokenizedExamples, state: dict[str, Any]
) -> Generator[None, None, Record]:
    """Evaluate on the validation split, snapshot the best weights and return the epoch's record."""
    metrics = compute_metrics(task, dev.targets, (yield from tuner.predict(dev)))
    value = metrics[task.primary_metric]
    epoch = tuner.step // tuner.steps_per_epoch
    if not state["best"] or value > state["best"]["chosen"]["dev"]:
        tuner.snapshot_best_weights()
        state["best"] = {"chosen": {"best_epoch": epoch, "dev": value}}
    record: Record = {
        "epoch": epoch,
        "train_loss": state["loss"],
        f"dev_{task.primary_metric}": value,
    }
    state["loss"] = 0.0
    state["records"].append(record)
    return record

"""One fine-tuning or baseline as a job: it yields a record an epoch, and what it came to."""

from __future__ import annotations

import math
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.config import from_dict
from mlscale.core.data.hub import PREFIX as HUB
from mlscale.core.data.hub_models import hub_name
from mlscale.core.devices import use_threads
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import UserError
from mlscale.core.seeding import generator
from mlscale.pretrain.finetune.bag_of_words import predict_by_words
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.scores import scores
from mlscale.pretrain.finetune.tasks.columns import Columns
from mlscale.pretrain.finetune.tasks.registry import NAMES, load_task
from mlscale.pretrain.finetune.tuner import Tuner
from mlscale.pretrain.trained import load_trained

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence

    from mlscale.pretrain.finetune.tasks.base import Example, Task
    from mlscale.pretrain.finetune.tuner import Read

PULSE_S = 0.5
"""Between two signs of life."""
TRAINED, RANDOM_START, BAG_OF_WORDS = "trained", "random-start", "bag-of-words"


def tune_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Fine-tune a model and measure it, or measure a baseline; see `Work`.

    Args:
        payload: names (what every record begins with: model and seed), config (all settings),
            device, data (hash of the task's texts), folder for checkpoints or None, kept (where
            the model goes; left out or None for nowhere).
        finished: Records of earlier attempts.

    Raises:
        UserError: The task or the model cannot be read, or the texts are others than before.
    """
    # What is learnt, from the same texts as before.
    names: Record = {**payload["names"], "data": payload["data"]}
    config = from_dict(FinetuneConfig, dict(payload["config"]), where="settings of the job")
    if payload["device"] == "cpu":
        use_threads()
        keep_freed_memory()
    task = task_of(config)
    if task.source.sha256 != payload["data"]:
        raise UserError(f"the texts of {task.name} have changed", "start again in another run")
    examples = chosen(task, config)
    yield None
    # The baseline that takes no steps.
    if names["model"] == BAG_OF_WORDS:
        predicted = predict_by_words(task, examples, task.measured)
        found = scores(task, task.targets(task.measured), predicted)
        yield {**names, "outcome": "trained", **found}
        return
    # An encoder, from its last checkpoint on.
    tuner = Tuner(
        config,
        load_trained(config.ckpt, legacy=bool(payload.get("legacy"))),
        task,
        examples,
        seed=int(str(names["seed"])),
        keeps=names["model"] == TRAINED,
        device=str(payload["device"]),
    )
    folder = None if payload["folder"] is None else Path(payload["folder"])
    recorded = {record.get("epoch") for record in finished}
    for item in _tune(tuner, task, config, folder):
        if item is None or isinstance(item, Progress):
            yield item
        elif "outcome" in item:
            if payload.get("kept") and item["outcome"] == "trained":
                _keep(tuner, task, {**names, **item}, Path(payload["kept"]))
            yield {**names, **item}
        elif item["epoch"] not in recorded:
            yield {**names, **item}


def _keep(tuner: Tuner, task: Task, outcome: Record, folder: Path) -> None:
    """Write the weights of the best epoch, where the run's directory is to be seen."""
    if not folder.parent.parent.is_dir():
        return  # a machine of Ray's with a disk of its own
    tuner.recall()
    facts = {"task": task.name, "kind": task.kind, "score": task.headline}
    tuner.write(
        folder,
        facts | {"seed": outcome["seed"], "epoch": outcome["best_epoch"], "dev": outcome["dev"]},
    )


def task_of(config: FinetuneConfig) -> Task:
    """Return the task of a configuration."""
    columns = Columns(config.text, config.pair, config.label)
    return load_task(config.task, config.data, columns, kind=config.kind)


def with_whole_paths(config: FinetuneConfig) -> FinetuneConfig:
    """Return settings that mean the same in a worker with another working directory."""
    is_name = config.task in NAMES or config.task.startswith(HUB)
    return replace(
        config,
        ckpt=config.ckpt if hub_name(config.ckpt) else config.ckpt.absolute(),
        task=config.task if is_name else str(Path(config.task).absolute()),
        data=config.data and config.data.absolute(),
    )


def check_texts(task: Task, records: Sequence[Record]) -> None:
    """Check that earlier training runs for a task have learnt from the texts that it has now.

    Args:
        task: As it is now.
        records: Of `tune_job`, all of tasks with this name.

    Raises:
        UserError: They had others.
    """
    if any(one.get("data", task.source.sha256) != task.source.sha256 for one in records):
        raise UserError(
            f"this run has results for other texts called {task.name}",
            "choose another directory with --out DIR",
        )


def chosen(task: Task, config: FinetuneConfig) -> Sequence[Example]:
    """Return the texts to learn from: all, or so many that are the same for every seed."""
    if config.train_texts is None or config.train_texts >= len(task.train):
        return task.train
    order = generator(0, "texts").permutation(len(task.train))[: config.train_texts]
    return [task.train[place] for place in sorted(order)]


def _tune(
    tuner: Tuner, task: Task, config: FinetuneConfig, folder: Path | None
) -> Iterator[Record | Progress | None]:
    """Train to the end, yielding a record of every epoch; those of a checkpoint come again."""
    # From the last checkpoint on, whose records were perhaps not logged.
    state: dict[str, Any] = {"records": [], "loss": 0.0, "best": {}}
    if folder is not None:
        state = tuner.restore(folder) or state
    yield from state["records"]
    dev, test = tuner.read(task.dev), tuner.read(task.test) if task.test else None
    # Steps, with a record of every epoch.
    seen_s = saved_s = time.monotonic()
    while tuner.step < config.epochs * tuner.steps_per_epoch:
        loss = tuner.advance()
        if not math.isfinite(loss):
            yield {"outcome": "diverged", "why": f"the loss is {loss} at step {tuner.step}"}
            return
        state["loss"] += loss / tuner.steps_per_epoch
        if tuner.step % tuner.steps_per_epoch == 0:
            yield (yield from _end_epoch(tuner, task, dev, state))
        if folder is not None and time.monotonic() - saved_s >= config.checkpoint_every_s:
            tuner.save(folder, state)
            saved_s = time.monotonic()
        if time.monotonic() - seen_s > PULSE_S:
            seen_s = time.monotonic()
            yield Progress({"step": tuner.step})
    # The best epoch, measured on texts that chose nothing.
    found = state["best"]["scores"]
    if test is not None:
        tuner.recall()
        found = scores(task, test.targets, (yield from tuner.predict(test)))
    own = {"outcome": "trained", "head": type(tuner.model).__name__}
    yield {**own, **state["best"]["chosen"], **found}


def _end_epoch(
    tuner: Tuner, task: Task, dev: Read, state: dict[str, Any]
) -> Generator[None, None, Record]:
    """Return the record of an epoch; keep the weights of the one that is best on `dev`."""
    found = scores(task, dev.targets, (yield from tuner.predict(dev)))
    value = found[task.headline]
    epoch = tuner.step // tuner.steps_per_epoch
    if not state["best"] or value > state["best"]["chosen"]["dev"]:
        tuner.keep()
        state["best"] = {"chosen": {"best_epoch": epoch, "dev": value}, "scores": found}
    record: Record = {"epoch": epoch, "train_loss": state["loss"], f"dev_{task.headline}": value}
    state["loss"] = 0.0
    state["records"].append(record)
    return record

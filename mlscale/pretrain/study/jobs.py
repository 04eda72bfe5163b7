"""The jobs of a grid: one for each cell and seed, and one for all bags of words.

In a job an encoder is trained, then fine-tuned for every task. Its records are of three kinds: with
`step`, of pre-training on the way; with `outcome` and no `task`, what that came to; with `task`, of
a fine-tuning or a baseline, as `tune_job` yields them.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.reporter import Silent
from mlscale.core.results import Result
from mlscale.core.runs import Run
from mlscale.pretrain.data.text import FOLDER as TEXT
from mlscale.pretrain.data.text import Text
from mlscale.pretrain.finetune.job import (
    BAG_OF_WORDS,
    RANDOM_START,
    TRAINED,
    chosen,
    tune_job,
    with_whole_paths,
)
from mlscale.pretrain.finetune.tasks.base import Task
from mlscale.pretrain.study.cells import CELL, Cell, tokenizer_folder
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.run import run
from mlscale.pretrain.training.trainer import DivergedError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.pretrain.finetune.config import FinetuneConfig

PULSE_S = 1.0
"""Between two looks at how far a training run is."""
CURVE = ("step", "chars", "tokens", "loss", "validation_nll_per_char", "validation_words_right")
"""What is kept of the records of a pre-training."""
PRETRAINED, DIVERGED = "pretrained", "diverged"
NAMES = (*CELL, "seed")
MODELS, TUNING = "models", "tuning"
"""Folders of a run; that of a model has one of the checkpoints of fine-tunings."""


class ShareDone(Silent):
    """Keeps how much of a training run is done.

    Attributes:
        share: Of its steps.
    """

    def __init__(self) -> None:
        self.share = 0.0

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Take the state of the work."""
        self.share = done / total if total else self.share


def cell_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train an encoder and judge it by every task; see `Work`.

    Args:
        payload: names (what every record begins with), pretraining (settings of a training run, its
            folder, that of its tokens, and the characters it reads; None for bags of words),
            tunings (payloads of `tune_job`, each with the characters that it reads).
        finished: Records of earlier attempts.

    Raises:
        UserError: A task or the model cannot be read.
        WorkFailed: The disk is full.
    """
    # The encoder, unless an earlier attempt has trained it.
    done_chars = 0
    if payload["pretraining"] is not None:
        done_chars = int(payload["pretraining"]["chars"])
        outcome = outcome_of(finished)
        if outcome is None:
            for item in _pretrain(payload["names"], payload["pretraining"], finished):
                yield item
                if isinstance(item, dict):
                    outcome = item.get("outcome", outcome)
        if outcome == DIVERGED:
            return
    # Every task, from trained weights and from random ones.
    for tuning in payload["tunings"]:
        own = records_of(tuning["names"], finished)
        if not any("outcome" in one for one in own):
            for item in tune_job(tuning, own):
                yield None if isinstance(item, Progress) else item
        done_chars += tuning["chars"]
        yield Progress({"chars": done_chars})


def outcome_of(records: Sequence[Record]) -> Any:
    """Return what a job's pre-training came to, None where it has not ended."""
    return next((one["outcome"] for one in records if "outcome" in one and "task" not in one), None)


def records_of(names: Mapping[str, Any], records: Sequence[Record]) -> list[Record]:
    """Return the records that begin with some names."""
    return [one for one in records if names.items() <= one.items()]


def _pretrain(
    names: Mapping[str, Any], pretraining: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train an encoder in a run of its own, which `mlscale pretrain run` could have made."""
    config = from_dict(RunConfig, dict(pretraining["config"]), where="settings of the job")
    progress = ShareDone()
    opened = Run("pretrain.run", config, _folder(pretraining), progress)
    opened.begin()
    reported = progress.share
    with ThreadPoolExecutor(1) as pool:  # the training run yields nothing by itself
        training = pool.submit(run, config, opened)
        while wait([training], PULSE_S).not_done:
            if progress.share != reported:  # else it may hang, and must not seem alive
                reported = progress.share
                yield Progress({"chars": reported * pretraining["chars"]})
    try:
        result = training.result()
    except WorkFailed as error:
        opened.finish(error.partial or Result(study=opened.study, status="failed"))
        if not isinstance(error.__cause__, DivergedError):
            raise
        yield {**names, "outcome": DIVERGED, "why": error.message}
        return
    opened.finish(result)
    recorded = {one.get("step") for one in finished}
    for record in opened.records:
        if "validation_nll_per_char" in record and record["step"] not in recorded:
            yield {**names, **{name: record[name] for name in CURVE}}
    yield {**names, "outcome": PRETRAINED, "parameters": result.protocol["parameters"]}


def _folder(pretraining: Mapping[str, Any]) -> Path:
    """Return the folder of a training run, with the tokens that it shares."""
    folder, text = Path(pretraining["folder"]), Path(pretraining["text"])
    if not text.is_dir():
        raise UserError(
            f"{text} is not there",
            "machines that share a study need a disk that all of them see, with --out on it",
        )
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / TEXT).is_symlink():
        (folder / TEXT).symlink_to(Path("..", "..", text.parent.name, text.name))
    return folder


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """What a grid trains, and with what.

    Args:
        config: The settings.
        cells: Each trained with every seed.
        texts: The corpus in tokens, by `Cell.text`.
        tasks: By how the configuration writes them.
        devices: Where training runs take turns.
        number_format: Of activations.
        folder: Of the run, from the root.
    """

    config: StudyConfig
    cells: Sequence[Cell]
    texts: Mapping[str, Text]
    tasks: Mapping[str, Task]
    devices: Sequence[str]
    number_format: str
    folder: Path

    def jobs(self) -> list[Job]:
        """Return one job for each cell and seed, cells taking turns, after that of the baseline."""
        seeds = range(self.config.seed, self.config.seed + self.config.seeds)
        trainings = enumerate(itertools.product(seeds, self.cells))
        devices = self.devices
        return [
            self._words(),
            *(self._job(cell, seed, devices[n % len(devices)]) for n, (seed, cell) in trainings),
        ]

    def _words(self) -> Job:
        names: Record = dict.fromkeys(NAMES) | {"seed": self.config.seed}
        tunings = [
            self._tuning(names, self.folder, task, BAG_OF_WORDS, "cpu") for task in self.tasks
        ]
        return Job(key_of(names), {"names": names, "pretraining": None, "tunings": tunings})

    def _job(self, cell: Cell, seed: int, device: str) -> Job:
        names: Record = {**cell.names(), "seed": seed}
        folder = self.folder / MODELS / f"{cell.scale}-{cell.tokenizer}-{cell.boundary}-s{seed}"
        texts = self.folder / TEXT
        settings = self.config.pretraining(
            cell.boundary, cell.scale, seed=seed, tokenizer=tokenizer_folder(texts, cell)
        )
        pretraining = {
            "config": to_dict(settings) | {"number_format": self.number_format, "device": device},
            "folder": str(folder),
            "text": str(texts / cell.text),
            "chars": int(settings.epochs * self.texts[cell.text].chars_D.sum()),
        }
        tunings = [
            self._tuning(names, folder, task, model, device)
            for task in self.tasks
            for model in (TRAINED, RANDOM_START)
        ]
        return Job(key_of(names), {"names": names, "pretraining": pretraining, "tunings": tunings})

    def _tuning(
        self, names: Record, folder: Path, name: str, model: str, device: str
    ) -> dict[str, Any]:
        """Return what `tune_job` takes, and the characters it reads."""
        task, seed = self.tasks[name], int(str(names["seed"]))
        settings = with_whole_paths(self.config.tuning(name, seed=seed, ckpt=folder))
        checkpoints = folder / TUNING / f"{task.name}-{model}-{task.source.sha256[:8]}"
        return {
            "names": {**names, "task": task.name, "model": model},
            "config": to_dict(settings) | {"number_format": self.number_format},
            "data": task.source.sha256,
            "device": device,
            "folder": None if model == BAG_OF_WORDS else str(checkpoints),
            "chars": 0 if model == BAG_OF_WORDS else chars_of(task, settings),
        }


def chars_of(task: Task, config: FinetuneConfig) -> int:
    """Return how many characters a fine-tuning reads."""
    return config.epochs * sum(len(one.text) for one in chosen(task, config))


def size_of(job: Job) -> int:
    """Return how many characters a job reads, at least one."""
    pretraining = job.payload["pretraining"]
    own = int(pretraining["chars"]) if pretraining else 0
    return max(1, own + sum(int(tuning["chars"]) for tuning in job.payload["tunings"]))


def is_done(job: Job, records: Sequence[Record]) -> bool:
    """Return whether nothing is left to do of a job."""
    if outcome_of(records) == DIVERGED:
        return True
    return all(
        any("outcome" in one for one in records_of(tuning["names"], records))
        for tuning in job.payload["tunings"]
    )


def key_of(names: Mapping[str, Any]) -> str:
    """Return what a job is called, of a record's names."""
    if names["scale"] is None:
        return "bags of words"
    return f"{names['scale']}, {names['tokenizer']}, {names['boundary']}, seed {names['seed']}"

"""Rules that have changed, so that a stored run may not continue as it began.

A run that used such a rule still opens, but resuming it fails and names the rule. A rule that only
changes the examples needs no entry, since their digest already stops the run.

To change a rule, add one entry to `CHANGED_RULES`. Its `version` is the `FORMAT_VERSION`
of the next release: if the current one has been released, increment it.
"""

from __future__ import annotations

import contextlib
import gzip
import json
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mlscale.core.runs.manifest import RunManifest, read_manifest
from mlscale.core.runs.migration.settings import TASK_STUDIES
from mlscale.core.runs.migration.tables import matches_study

RULE_SETTINGS = {
    "columns_version": 3,
    "data_version": 2,
    "finetuning_version": 3,
    "imagenet_version": 2,
    "relabel": False,
}
"""The settings that selected rules up to 0.5.0, with the values that selected today's."""
FINETUNING_STUDIES = ("pretrain.finetune", "pretrain.study")
ROUND_COLUMN_PATTERN = re.compile(
    rb"^[^#%\n]*\b(rounds?|round.?(id|index)|(time.?)?step|iteration|phase)\b", re.I | re.M
)
GRAPH_HEADER_BYTES = 2**16


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierRun:
    """The evidence of the rules that a stored run used.

    Attributes:
        config: Its settings under today's names, including those of `RULE_SETTINGS`.
        directory: The run directory, or None if only its result is available.
    """

    config: Mapping[str, Any]
    directory: Path | None = None

    def used(self, setting: str, *, below: int) -> bool:
        """Return whether a setting of `RULE_SETTINGS` had a lower value, or did not exist yet."""
        value = self.config.get(setting, 1)
        return isinstance(value, int) and value < below

    @property
    def has_model(self) -> bool:
        """Whether the run trained `--model`."""
        return self.config.get("model") is not None

    @property
    def manifest(self) -> RunManifest:
        """The run's manifest. Only the first two builds of 0.1.0 have `has_untracked_work`."""
        manifest = read_manifest(self.directory) if self.directory else None
        return manifest or RunManifest(has_untracked_work=True)

    @property
    def first_record(self) -> Mapping[str, Any]:
        """The first record of `metrics.jsonl`, or an empty one."""
        if self.directory is not None:
            log = self.directory / "metrics.jsonl"
            # Opening the run reports a corrupt log.
            with contextlib.suppress(OSError, ValueError, TypeError), log.open("rb") as file:
                return dict(json.loads(file.readline()))
        return {}


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangedRule:
    """A rule that stored runs used, and that today's code does not follow.

    Attributes:
        name: Names the rule in messages, manifests and results.
        change: Says what differs today.
        version: The first format version whose runs do not use the rule.
        studies: The names or patterns of the affected studies.
        applies: Whether a stored run may have used the rule.
        confirmed_by: Lets a run resume if the rule made no difference to it, by testing its
            `TrainingTask`. With None, no run to which the rule applies can resume.
        changes_test_set: Whether the run was evaluated or tuned on other examples than today's. It
            is then no baseline for a new run. `applies` must need only the config.
    """

    name: str
    change: str
    version: int
    studies: tuple[str, ...]
    applies: Callable[[EarlierRun], bool]
    confirmed_by: Callable[[Any], bool] | None = None
    changes_test_set: bool = False


def _detected_corpus_column_by_length(run: EarlierRun) -> bool:
    """Return whether 0.3.0 chose the column of a corpus. Before, the config named it."""
    names_column = run.config.get("text_column") or run.config.get("column")
    return run.used("columns_version", below=3) and not names_column


def _has_only_text_files(run: EarlierRun) -> bool:
    files = [entry.name for entry in run.manifest.inputs if entry.kind == "file"]
    corpus_files = [name for name in files if not name.endswith(("tokenizer.json", ".model"))]
    return bool(corpus_files) and all(name.endswith(".txt") for name in corpus_files)


def _merged_graph_rounds(run: EarlierRun) -> bool:
    """Return whether a run's edge list has a column that now makes it a schedule."""
    graph = str(run.config.get("graph"))
    if not graph.startswith("file:"):
        return False
    path = Path(graph.removeprefix("file:"))
    open_file: Callable[..., Any] = gzip.open if path.suffix == ".gz" else open
    with contextlib.suppress(OSError, EOFError, ValueError):  # Resuming reports a missing file.
        if path.is_file():
            with open_file(path, "rb") as file:
                return ROUND_COLUMN_PATTERN.search(file.read(GRAPH_HEADER_BYTES)) is not None
    return False


def _has_towers(task: Any) -> bool:
    models = task.causal_models
    return models is not None and bool(models.towers or models.checkpoint.prefers_whole_class)


def _has_adapter_without_task_type(task: Any) -> bool:
    """Return whether a custom task's PEFT model has a `forward` that names no labels."""
    if not task.is_custom or "peft" not in sys.modules:  # Loading a task builds its model once.
        return False
    import torch

    with torch.random.fork_rng(devices=[]):
        return type(task.build()) is sys.modules["peft"].PeftModel


CHANGED_RULES = (
    ChangedRule(
        name="encoded column",
        change="the column named text is read, and not the longest one",
        version=2,
        studies=("tokenize.encode",),
        applies=lambda run: (
            _detected_corpus_column_by_length(run) and not _has_only_text_files(run)
        ),
    ),
    ChangedRule(
        name="dtype of frozen weights",
        change="the weights under an adapter have the dtype of --dtype, and not float32",
        version=2,
        studies=TASK_STUDIES,
        applies=lambda run: (
            run.has_model
            and run.used("finetuning_version", below=2)
            and run.config.get("dtype", "float32") != "float32"
        ),
        confirmed_by=lambda task: bool(
            task.causal_models and task.causal_models.checkpoint.has_adapter
        ),
    ),
    ChangedRule(
        name="frozen towers",
        change="the vision and audio towers of a language model are not trained",
        version=2,
        studies=TASK_STUDIES,
        applies=lambda run: run.has_model and run.used("finetuning_version", below=3),
        confirmed_by=_has_towers,
    ),
    ChangedRule(
        name="token rows",
        change="an adapter also trains the embedding rows of tokens that the model cannot predict",
        version=2,
        studies=TASK_STUDIES,
        applies=lambda run: run.has_model and run.used("finetuning_version", below=3),
        confirmed_by=lambda task: bool(
            task.causal_models and task.causal_models.tokens.trainable_ids
        ),
    ),
    ChangedRule(
        name="loss of a PEFT model",
        change="a PEFT model without a task type is trained on the loss that it computes itself",
        version=2,
        studies=TASK_STUDIES,
        applies=lambda run: any(mark in str(run.config.get("task")) for mark in (":", ".py")),
        confirmed_by=_has_adapter_without_task_type,
    ),
    ChangedRule(
        name="graph rounds",
        change="an edge list with a round column is a schedule, and not one merged graph",
        version=2,
        studies=("decentral.train",),
        applies=_merged_graph_rounds,
    ),
    ChangedRule(
        name="ImageNet crops",
        change="crops are taken from the whole image, and not from its central square",
        version=2,
        studies=TASK_STUDIES,
        applies=lambda run: (
            run.config.get("task") == "imagenet" and run.used("imagenet_version", below=2)
        ),
        changes_test_set=True,
    ),
    ChangedRule(
        name="fine-tuning protocol",
        change=(
            "the classification head, the token IDs of tokenizer.json, the scores of absent "
            "classes and the removal of validation text from the corpus have been corrected"
        ),
        version=2,
        studies=FINETUNING_STUDIES,
        applies=lambda run: run.manifest.has_untracked_work,
    ),
    ChangedRule(
        name="learning rate selection",
        change="a sweep holds out validation examples, and chooses on them and not on the test set",
        version=2,
        studies=("batch.study", "interlock.bench", "decentral.bench"),
        applies=lambda _: True,
        changes_test_set=True,
    ),
    ChangedRule(
        name="word splitting",
        change="text is split into words differently before a tokenizer is trained",
        version=2,
        studies=("tokenize.train", "tokenize.compare"),
        applies=lambda run: (
            bool(run.first_record) and run.first_record.get("pre_tokenization", 1) == 1
        ),
    ),
    ChangedRule(
        name="Stable-Baselines3 actions",
        change="actions are sampled, and FIRE is pressed as during training",
        version=2,
        studies=("atari.eval",),
        applies=lambda run: (
            str(run.config.get("agent")).endswith(".zip")
            and bool(run.first_record)
            and "fire" not in run.first_record
        ),
    ),
)


def select_rules(study: str, version: int) -> list[ChangedRule]:
    """Return the rules of a study that have changed since a format version."""
    return [
        rule
        for rule in CHANGED_RULES
        if version < rule.version and matches_study(rule.studies, study)
    ]

"""Config of `mlscale pretrain study`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.options import (
    checkpoint_interval_option,
    label_column_option,
    report_option,
    seeds_option,
)
from mlscale.core.config.validation import InvalidOptionError, validate_fields
from mlscale.core.data.corpus.config import CorpusConfig
from mlscale.core.engine.config import JobSettings
from mlscale.core.resources.devices import check_device_name
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.pretrain.finetune.config import FinetuneConfig, TaskTypeName
from mlscale.pretrain.options import (
    activation_dtype_option,
    corpus_option,
    documents_option,
    passage_chars_option,
)
from mlscale.pretrain.training.config import BoundaryName, DocumentMode, RunConfig, ScaleName
from mlscale.tokenize.train.config import SENTENCEPIECE_COVERAGE

TokenizerAlgorithm = Literal["bpe", "wordpiece", "unigram"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(CorpusConfig, JobSettings):
    """Config of `mlscale pretrain study`."""

    corpus: tuple[str, ...] = corpus_option()
    documents: DocumentMode = documents_option()
    tasks: tuple[str, ...] = opt(
        help=(
            "Comma-separated fine-tuning tasks: FILE.csv, hf:OWNER/NAME, or a built-in task with "
            "its data path, e.g. movies=PATH."
        ),
        metavar="TASKS",
        may_change=True,
        section="Grid",
    )
    tokenizers: tuple[TokenizerAlgorithm, ...] = opt(
        ("bpe", "wordpiece", "unigram"),
        help="Comma-separated tokenization algorithms to compare: bpe, wordpiece, unigram.",
        metavar="NAMES",
        may_change=True,
        section="Grid",
    )
    boundaries: tuple[BoundaryName, ...] = opt(
        ("none", "marker", "space-token", "binary", "wb-head"),
        help=(
            "Comma-separated word-boundary methods (see `pretrain run --boundary`). Must include "
            "none, the reference."
        ),
        metavar="NAMES",
        may_change=True,
        section="Grid",
    )
    scales: tuple[ScaleName, ...] = opt(
        ("very-low",),
        help="Comma-separated model sizes: very-low, low, medium, high.",
        metavar="NAMES",
        may_change=True,
        section="Grid",
    )
    seeds: int = seeds_option(
        3, per="model size, tokenizer and word-boundary method", section="Grid"
    )
    stratify: bool = opt(
        False,
        help=(
            "Stratify the automatic splits of the tasks by label, so that every split contains "
            "the rare classes."
        ),
        section="Grid",
    )
    epochs: float = opt(
        1.0, help="Number of pretraining epochs; can be fractional.", gt=0, section="Training"
    )
    batch_chars: int | None = opt(
        None,
        help="Pretraining batch size in characters. Default: set by the model size.",
        ge=2,
        flag=False,
    )
    passage_chars: int = passage_chars_option()
    finetune_epochs: int = opt(
        5,
        help="Number of fine-tuning epochs per task.",
        ge=1,
        section="Training",
    )
    dtype: Literal["auto", "float32", "bfloat16"] = activation_dtype_option(section="Training")
    plan: bool = opt(
        False, help="Print the planned training runs and a time estimate, without training."
    )
    vocab_size: int = opt(16_000, help="Vocabulary size of each tokenizer.", ge=6, flag=False)
    coverage: float | None = opt(
        None,
        help="Character coverage of each tokenizer, as in `tokenize train`.",
        gt=0,
        le=1,
        flag=False,
    )
    kind: TaskTypeName | None = opt(
        None,
        help="Task type of all fine-tuning tasks. Default: inferred from each task's labels.",
        metavar="KIND",
        section="Grid",
    )
    label_column: str | None = label_column_option(
        help="Column with the label, in the tasks that have it. Default: detected.", section="Grid"
    )
    max_train_samples: int | None = opt(
        None, help="Maximum number of training examples per fine-tuning task.", ge=2, flag=False
    )
    num_validations: int = opt(
        20,
        help="Number of validation passes during pretraining, for the learning curves.",
        ge=1,
        flag=False,
    )
    checkpoint_every_s: float = checkpoint_interval_option(300.0, ge=0, flag=False)
    report: bool = report_option()
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the grid and the pretraining config of each model size."""
        validate_fields(self)
        check_device_name(self.device)
        for name in ("tasks", "tokenizers", "boundaries", "scales"):
            values = getattr(self, name)
            if not values or len(set(values)) != len(values):
                raise InvalidOptionError(
                    (name,), "must list one or more distinct values", has_flag=True
                )
        if "none" not in self.boundaries:
            raise InvalidOptionError(
                ("boundaries",),
                "must include none, the reference for the other methods",
                has_flag=True,
            )
        for scale in self.scales:
            self.pretraining("none", scale, seed=self.seed, tokenizer=None)

    def pretraining(
        self, boundary: BoundaryName, scale: ScaleName, *, seed: int, tokenizer: Path | None
    ) -> RunConfig:
        """Build the `mlscale pretrain run` config for one grid cell and seed."""
        return RunConfig(
            corpus=self.corpus,
            documents=self.documents,
            text_column=self.text_column,
            encoding=self.encoding,
            errors=self.errors,
            long_lines=self.long_lines,
            max_line_bytes=self.max_line_bytes,
            tokenizer=tokenizer,
            vocab_size=self.vocab_size,
            coverage=self.coverage,
            boundary=boundary,
            scale=scale,
            seed=seed,
            epochs=self.epochs,
            batch_chars=self.batch_chars,
            passage_chars=self.passage_chars,
            device=self.device,
            threads=1,
            checkpoint_every_s=self.checkpoint_every_s,
            num_validations=self.num_validations,
        )

    def tuning(self, task: str, *, seed: int, ckpt: Path) -> FinetuneConfig:
        """Build the `mlscale pretrain finetune` config for one task and seed."""
        name, data = parse_task_spec(task)
        return FinetuneConfig(
            ckpt=ckpt,
            task=name,
            data=data,
            encoding=self.encoding,
            kind=self.kind,
            text_column=self.text_column or None,
            label_column=self.label_column,
            optional_columns=True,
            stratify=self.stratify,
            seed=seed,
            seeds=1,
            epochs=self.finetune_epochs,
            max_train_samples=self.max_train_samples,
            device=self.device,
            checkpoint_every_s=self.checkpoint_every_s,
        )


def parse_task_spec(task: str) -> tuple[str, Path | None]:
    """Split a task given as `NAME=PATH` or `NAME` into its name and optional data path."""
    name, _, path = task.partition("=")
    return (name, Path(path)) if path else (task, None)


def make_tiny_config() -> StudyConfig:
    """Return the `tiny` study preset, which takes about a minute. Its task is a placeholder."""
    return StudyConfig(
        corpus=("docstrings:numpy",),
        tasks=("movies",),
        tokenizers=("bpe",),
        boundaries=("none", "marker", "binary"),
        seeds=2,
        epochs=0.1,
        finetune_epochs=1,
        vocab_size=1_000,
        max_train_samples=256,
        num_validations=3,
    )


def make_laptop_config() -> StudyConfig:
    """Return the `laptop` study preset: about three hours on two cores with a 20 MB corpus."""
    return StudyConfig(
        tasks=("movies",),
        boundaries=("none", "marker", "space-token", "binary"),
        finetune_epochs=3,
        vocab_size=8_000,
        passage_chars=400,
        max_train_samples=2_000,
        num_validations=8,
    )


def make_findings_config() -> StudyConfig:
    """Return the `findings` study preset, for a 48 MB corpus. Its tasks need their data paths."""
    return replace(
        make_laptop_config(),
        tasks=("brown-names", "brown-tags"),
        tokenizers=("wordpiece",),
        boundaries=("none", "marker", "binary"),
        seeds=5,
        epochs=0.12,
        coverage=SENTENCEPIECE_COVERAGE,
    )


def make_equivalence_config() -> StudyConfig:
    """Return the preset of `benchmarks/claims/word_boundaries.py`, which supplies the data."""
    return replace(make_findings_config(), seed=1_000, seeds=8, epochs=0.5, finetune_epochs=6)


STUDY_PRESETS = {
    "tiny": make_tiny_config,
    "laptop": make_laptop_config,
    "findings": make_findings_config,
    "findings_equivalence": make_equivalence_config,
}

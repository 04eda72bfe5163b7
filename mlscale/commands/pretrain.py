"""`mlscale pretrain`: encoders with and without word-boundary information."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation, TrainingReport
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.inputs.named import find_paths
from mlscale.core.report.panels import Panel
from mlscale.core.runs.files import RunPolicy, contains_run, find_run_files
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.state_files import (
    CHECKPOINT_FILES,
    MODEL_FILES,
    TOKEN_ID_FILES,
    TOKENIZER_FILES,
    in_directory,
)
from mlscale.pretrain.finetune.config import CANDIDATE_MODEL_FILES, FINETUNE_PRESETS, FinetuneConfig
from mlscale.pretrain.predict.config import FillConfig, PredictConfig, set_output_file
from mlscale.pretrain.study.config import STUDY_PRESETS, StudyConfig
from mlscale.pretrain.training.config import PRETRAIN_PRESETS, RunConfig, get_run_defaults

_CORPUS_FILES = (*TOKEN_ID_FILES, "chars.npy", "text.json")


def _get_pretraining_state(prefix: str = "") -> tuple[str, ...]:
    """Return the patterns of the files that a resumed pretraining run reuses."""
    return (
        f"{prefix}number_format.txt",
        f"{prefix}tokenization.txt",
        *in_directory(f"{prefix}text", (*_CORPUS_FILES, *TOKENIZER_FILES)),
        *in_directory(f"{prefix}text/*", (*_CORPUS_FILES, *TOKENIZER_FILES)),
    )


def _label_pretraining_run(config: RunConfig) -> str:
    if config.init_from is not None:
        return f"from-{Path(config.init_from).name}"
    return f"{config.scale}-{config.boundary}"


def _resolve_output_file(invocation: Invocation[PredictConfig]) -> Invocation[PredictConfig]:
    """Interpret `--out` as the predictions file instead of a run directory."""
    return replace(invocation, config=set_output_file(invocation.config, invocation.out), out=None)


def _check_predictions_file(invocation: Invocation[PredictConfig]) -> None:
    config = invocation.config
    if config.file is not None:
        inputs = [*find_paths([config.texts]), *invocation.config_files]
        inputs += find_run_files(config.model, RunPolicy()) if contains_run(config.model) else ()
        check_replaceable(
            [config.file], owned=[config.file], inputs=inputs, destination=config.file
        )


def _select_variant(invocation: Invocation[StudyConfig]) -> Invocation[StudyConfig]:
    """With `--plan`, select the variant that only estimates the cost."""
    return (
        replace(invocation, command=PRETRAIN_STUDY_PLAN_COMMAND)
        if invocation.config.plan
        else invocation
    )


_ACCURACIES = ("validation_words_right", "accuracy")
_LOSSES = ("validation_loss", "validation_perplexity", "validation_nll_per_char", "loss")
_SPEEDS = ("tokens_per_s", "flops_utilisation")
RUN_METRICS = MetricSet(
    higher=(*_ACCURACIES, *_SPEEDS),
    lower=_LOSSES,
    neither=(
        "tokens",
        "chars",
        *prefix_names("initial_", *_ACCURACIES, *_LOSSES, "tokens", "chars"),
    ),
    timings=_SPEEDS,
    details=("loss", "accuracy"),  # of the training text, which may differ between the runs
    conditions={
        "corpus": "protocol.corpus",
        **read_conditions("config", "validation", "validation_chars", "mask_frac"),
    },
    worst_values=at_least_zero(*_ACCURACIES, *_SPEEDS),
)
_CORRELATIONS = prefix_names("{model}/", "matthews", "spearman", "pearson")
FINETUNE_METRICS = MetricSet(
    higher=prefix_names(
        "{model}/",
        *("accuracy", "macro_f1", "micro_f1", "exact_match", "f1", "matthews"),
        *("spearman", "pearson", "span_f1", "span_precision", "span_recall"),
    ),
    placeholders=lambda config: {"model": ["trained", *config["baselines"]]},
    conditions={
        **read_conditions("protocol", "data", "kind", "measured_on"),
        "stratify": "config.stratify",
    },
    worst_values=dict.fromkeys(_CORRELATIONS, -1.0) | at_least_zero(*ALL_METRICS),
    over_seeds=("trained/{metric}", "random-start/{metric}"),
)
PREDICT_METRICS = MetricSet(neither=("texts",), conditions={"texts": "config.texts"})
_STUDY_CELL = "{scale}/{tokenizer}/{boundary}/"
STUDY_METRICS = MetricSet(
    higher=prefix_names(_STUDY_CELL, "{task}/trained", "{task}/random-start"),
    lower=(_STUDY_CELL + "validation_nll_per_char",),
    placeholders=lambda config: {"scale": config["scales"], "boundary": config["boundaries"]},
    conditions={
        "corpus": "protocol.data",
        "tasks": lambda document: {
            name: task["data"] for name, task in document["protocol"]["tasks"].items()
        },
        **read_conditions("config", "kind", "stratify"),
    },
    worst_values=dict.fromkeys(prefix_names("{task}/", "trained", "random-start"), -1.0),
    over_seeds=ALL_METRICS,
)
STUDY_PLAN_METRICS = MetricSet(lower=("hours",), neither=("chars", "trainings"))

PRETRAIN_RUN_COMMAND = Command(
    name="pretrain.run",
    summary="Pretrain an encoder with masked language modeling.",
    details="With --init-from, pretraining continues from an existing encoder.",
    examples=(
        "mlscale pretrain run --corpus corpus.txt --out runs/encoder",
        "mlscale pretrain run --init-from FacebookAI/roberta-base --corpus corpus.txt",
    ),
    config_type=RunConfig,
    run="mlscale.pretrain.training.run:run",
    summarize="mlscale.pretrain.terminal:summarize_run",
    answer="mlscale.pretrain.answer:answer_run",
    metrics=RUN_METRICS,
    presets=PRETRAIN_PRESETS,
    defaults=get_run_defaults,
    label=_label_pretraining_run,
    distributed=True,
    policy=RunPolicy(state=_get_pretraining_state(), copies_inputs=True),
    report=TrainingReport(
        panels=(
            Panel("Training loss (nats per masked token)", {"loss": "loss"}),
            Panel("Validation loss (nats per masked token)", {"validation_loss": "loss"}),
            Panel("Validation perplexity", {"validation_perplexity": "perplexity"}),
            Panel("Validation NLL per character", {"validation_nll_per_char": "NLL"}),
            Panel(
                "Masked prediction accuracy",
                {"accuracy": "training tokens", "validation_words_right": "validation words"},
            ),
            Panel("Learning rate", {"lr": "learning rate"}),
            Panel("Gradient norm before clipping", {"grad_norm": "gradient norm"}),
            Panel("Throughput (tokens per second)", {"tokens_per_s": "tokens per second"}),
            Panel("FLOPs utilization", {"flops_utilisation": "utilization"}),
            Panel("Text processed", {"chars": "characters", "tokens": "tokens"}),
            Panel("Epoch", {"epoch": "epoch"}),
        ),
        next_commands=(
            'mlscale pretrain fill "This is a [MASK]." --ckpt RUN',
            "mlscale pretrain finetune RUN --task sst2",
        ),
    ),
)
PRETRAIN_FINETUNE_COMMAND = Command(
    name="pretrain.finetune",
    summary="Fine-tune an encoder for classification, regression or tagging.",
    examples=("mlscale pretrain finetune runs/encoder --task reviews.csv --out runs/classifier",),
    config_type=FinetuneConfig,
    run="mlscale.pretrain.finetune.run:run",
    summarize="mlscale.pretrain.terminal:summarize_finetune",
    answer="mlscale.pretrain.answer:answer_finetune",
    metrics=FINETUNE_METRICS,
    presets=FINETUNE_PRESETS,
    label=lambda config: Path(config.task).stem,
    policy=RunPolicy(
        state=(
            *in_directory("unfinished/**", CHECKPOINT_FILES),
            "number_format.txt",
            "tokenization.txt",
            *CANDIDATE_MODEL_FILES,
        )
    ),
)
PRETRAIN_FILL_COMMAND = Command(
    name="pretrain.fill",
    summary="Predict masked tokens with a pretrained encoder.",
    examples=('mlscale pretrain fill "un[MASK]able" --ckpt runs/encoder',),
    config_type=FillConfig,
    run="mlscale.pretrain.predict.fill:run",
    summarize="mlscale.pretrain.terminal:summarize_fill",
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
PRETRAIN_PREDICT_COMMAND = Command(
    name="pretrain.predict",
    summary="Predict labels with a fine-tuned model.",
    examples=("mlscale pretrain predict runs/classifier texts.txt --out labels.csv",),
    config_type=PredictConfig,
    run="mlscale.pretrain.predict.run:run",
    summarize="mlscale.pretrain.terminal:summarize_predict",
    metrics=PREDICT_METRICS,
    details="--out names the predictions file, e.g. labels.csv or labels.jsonl.",
    rewrite=_resolve_output_file,
    check_outputs=_check_predictions_file,
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
PRETRAIN_STUDY_COMMAND = Command(
    name="pretrain.study",
    summary="Measure the effect of word boundaries over a grid of encoders.",
    examples=("mlscale pretrain study --corpus corpus.txt --tasks reviews.csv --plan",),
    config_type=StudyConfig,
    run="mlscale.pretrain.study.run:run",
    summarize="mlscale.pretrain.terminal:summarize_study",
    answer="mlscale.pretrain.answer:answer_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    label=lambda config: "-".join(config.scales),
    rewrite=_select_variant,
    policy=RunPolicy(
        state=(
            *_get_pretraining_state(),
            *_get_pretraining_state("models/*/"),
            "models/*/text",
            *in_directory("models/*/model", (*MODEL_FILES, "README.md")),
            *in_directory("tuning/**", CHECKPOINT_FILES),
            *in_directory("models/*/tuning/**", CHECKPOINT_FILES),
        ),
        nested_runs=("models/*",),
        nested_study="pretrain.run",
        copies_inputs=True,
    ),
)
PRETRAIN_STUDY_PLAN_COMMAND = replace(
    PRETRAIN_STUDY_COMMAND,
    name="pretrain.study_plan",
    run="mlscale.pretrain.study.plan:run",
    summarize="mlscale.pretrain.terminal:summarize_plan",
    answer="mlscale.pretrain.answer:answer_plan",
    metrics=STUDY_PLAN_METRICS,
    creates_run_dir=False,
    policy=RunPolicy(),
    hidden=True,
)

GROUP_COMMANDS = (
    PRETRAIN_RUN_COMMAND,
    PRETRAIN_FINETUNE_COMMAND,
    PRETRAIN_FILL_COMMAND,
    PRETRAIN_PREDICT_COMMAND,
    PRETRAIN_STUDY_COMMAND,
    PRETRAIN_STUDY_PLAN_COMMAND,
)

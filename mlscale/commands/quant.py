"""`mlscale quant`: activation outliers and quantization."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation
from mlscale.core.config.serialization import from_dict
from mlscale.core.gates.comparability import read_path
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    ConditionSource,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.runs.files import RunPolicy
from mlscale.core.runs.migration.result_fields import COMPARABLE_CORPUS_HASHES
from mlscale.core.runs.state_files import MODEL_FILES, in_directory
from mlscale.quant.diff.config import DiffConfig
from mlscale.quant.probe.config import PROBE_PRESETS, ProbeConfig
from mlscale.quant.quantize.config import QUANTIZE_PRESETS, QuantizeConfig
from mlscale.quant.quantize.tasks.metrics import is_function_task, list_metric_names
from mlscale.quant.recipe.config import PRESETS as RECIPE_PRESETS
from mlscale.quant.recipe.config import UNFINISHED_JOB_FILES, RecipeConfig
from mlscale.quant.survey.checkpoints import expand_trainer_directories
from mlscale.quant.survey.config import SURVEY_PRESETS, SurveyConfig


def _select_variant(invocation: Invocation[RecipeConfig]) -> Invocation[RecipeConfig]:
    """With `--plan`, select the variant that only estimates the cost."""
    return (
        replace(invocation, command=QUANT_RECIPE_PLAN_COMMAND)
        if invocation.config.plan
        else invocation
    )


def _list_surveyed_checkpoints(invocation: Invocation[SurveyConfig]) -> Invocation[SurveyConfig]:
    """List the checkpoints of `Trainer` directories in the config, where gates find them."""
    ckpts = expand_trainer_directories(invocation.config.ckpts, invocation.working_dir or Path())
    return replace(invocation, config=replace(invocation.config, ckpts=ckpts))


def _label_quantize_run(config: QuantizeConfig) -> str:
    """Name a run after the option that selects its precision."""
    targets = {"mb": config.target_mb, "bpw": config.target_bpw, "kl": config.target_kl}
    target = next(
        (f"{value:g}{unit}" for unit, value in targets.items() if value), config.gguf_size
    )
    suffix = f"-{config.format}" if config.format in ("gguf", "onnx") else ""
    return f"{config.ckpt.name}-{target or config.gguf_type or config.main_scheme}{suffix}"


def _identify_data(path: str) -> tuple[ConditionSource, ...]:
    """Return the identities of the data at a path. The first that two results have is compared.

    Generated tokens change with the seed and the model, so they are identified by their name.
    """

    def read_source(extents: tuple[bool | None, ...]) -> ConditionSource:
        def read(document: Mapping[str, Any]) -> Any:
            source = read_path(document, path)
            is_generated = source["name"] in ("random tokens", "sampled tokens")
            is_complete = read_path(source, "usage.is_complete")
            return source if is_complete in extents and not is_generated else None

        return read

    return *map(read_source, COMPARABLE_CORPUS_HASHES), f"{path}.name"


def _read_spread(document: Mapping[str, Any]) -> str:
    """Distinguish `--sampling spread` from the others, if results identify data only by name."""
    return "spread" if read_path(document, "config.sampling") == "spread" else "start"


def _list_own_metrics(config: Mapping[str, Any]) -> dict[str, list[str]]:
    """Allow any name for the metrics of the user's function, which only a run reveals."""
    task = config.get("task")
    return {} if task and is_function_task(task) else {"task_metric": []}


def _list_recipes(values: Mapping[str, Any]) -> dict[str, list[str]]:
    from mlscale.quant.recipe.conditions import make_conditions

    config = from_dict(RecipeConfig, values, where="config.json")
    return {"recipe": [condition.label for condition in make_conditions(config)]}


PROBE_METRICS = MetricSet(
    higher=(
        *("top1", "hidden_sqnr", "hidden_cosine"),
        *("mean_sqnr", "worst_sqnr", "worst_weight_sqnr", "coverage"),
    ),
    lower=("kl", "perplexity_change", "score_error", "variation_error", "unreached_experts"),
    conditions={
        "data": _identify_data("protocol.text"),
        "sampling": _read_spread,
        "scheme": "protocol.headline_scheme",
        "length": "config.seq_len",
    },
    worst_values=at_least_zero("top1", "coverage"),
)
QUANTIZE_METRICS = MetricSet(
    higher=("top1", "hidden_sqnr_db", "task_top1", *list_metric_names(higher_is_better=True)),
    lower=(
        *("bytes", "kl", "perplexity_change", "score_error", "box_error", "variation_error"),
        *("task_kl", "task_score_error", "task_variation_error"),
        *list_metric_names(higher_is_better=False),
        *("output_bytes", "size_ratio"),
        *("bits_per_weight", "bytes_per_token", "unreached_experts", "borrowing_experts"),
    ),
    neither=(
        *("bytes_before", "input_bytes", "original_bytes"),
        *("latency_ms", "latency_ms_before", "latency_ms_onnx_float32", "latency_ratio"),
        "task_{task_metric}",
    ),
    placeholders=_list_own_metrics,
    synonyms={"task_wer_change": "task_word_error_rate_change"},
    conditions={
        "data": _identify_data("protocol.compared_on.text"),
        "sampling": _read_spread,
        "offset": "config.eval_offset",
        "task": "tables.task.source",
        "length": "config.seq_len",
    },
    worst_values={
        "top1": 0.0,
        "task_accuracy": 0.0,
        "task_accuracy_change": -1.0,
        "task_entity_f1": 0.0,
        "task_entity_f1_change": -1.0,
    },
)
DIFF_METRICS = MetricSet(
    higher=("mean_sqnr_change", "least_sqnr_change", "top1", "hidden_sqnr_db"),
    lower=(
        *("relative_change", "kl", "score_error", "box_error", "variation_error"),
        *("output_bytes", "size_ratio"),
    ),
    neither=(
        *("same", "changed", "added", "removed", "reshaped", "original_bytes"),
        *("latency_ms", "latency_ms_before", "latency_ratio", "task_{task_metric}"),
    ),
    placeholders=_list_own_metrics,
    conditions={
        **read_conditions("protocol", "compared", "headline_scheme"),
        "data": _identify_data("protocol.compared_on.text"),
        "offset": "config.eval_offset",
        "task": "tables.task.source",
        "length": "config.seq_len",
    },
    worst_values={"top1": 0.0},
)
SURVEY_METRICS = MetricSet(
    lower=prefix_names("{model}/", "outlier_features", "max_activation", "kl"),
    placeholders=lambda config: {"model": config["ckpts"]},
    conditions={
        "data": ("protocol.data_sha256", "protocol.data"),
        **read_conditions("protocol", "num_sequences", "seq_len"),
        "sampling": _read_spread,
    },
)
RECIPE_METRICS = MetricSet(
    lower=prefix_names("{recipe}/", "loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl"),
    placeholders=_list_recipes,
    conditions={
        "data": "protocol.data",
        **read_conditions("config", "tokenizer", "seq_len", "validation_sequences"),
    },
    over_seeds=ALL_METRICS,
)
RECIPE_PLAN_METRICS = MetricSet(
    lower=("flops_per_training", "flops", "device_days", "memory_{dtype}"),
    neither=("parameters", "tokens", "tokens_per_parameter", "trainings", "sum_of_learning_rates"),
    placeholders=lambda config: {"dtype": config["dtypes"]},
)

QUANT_PROBE_COMMAND = Command(
    name="quant.probe",
    summary="Find activation outliers and the layers most sensitive to int8.",
    examples=(
        "mlscale quant probe --ckpt model.pt",
        "mlscale quant probe --ckpt distilbert/distilgpt2 --text calibration.txt",
    ),
    config_type=ProbeConfig,
    run="mlscale.quant.probe.run:run",
    summarize="mlscale.quant.probe.terminal:summarize_probe",
    answer="mlscale.quant.probe.answer:answer_probe",
    summarize_briefly="mlscale.quant.probe.answer:summarize_probe_briefly",
    metrics=PROBE_METRICS,
    presets=PROBE_PRESETS,
    label=lambda config: config.ckpt.name,
    saves_progress=lambda config: config.sweep,
)
QUANT_QUANTIZE_COMMAND = Command(
    name="quant.quantize",
    summary="Quantize a checkpoint, then export and verify the result.",
    examples=(
        "mlscale quant quantize --ckpt distilbert/distilgpt2 --out runs/int8",
        "mlscale quant quantize --ckpt model.pt --task evaluate.py:score",
        "mlscale quant quantize --ckpt model.pt --scheme gptq --text calibration.txt",
        "mlscale quant quantize --ckpt model.pt --format gguf --target-bpw 5",
        "mlscale quant quantize --ckpt dslim/bert-base-NER --format onnx",
        "mlscale quant quantize --ckpt model.onnx --inputs examples.npz",
    ),
    config_type=QuantizeConfig,
    run="mlscale.quant.quantize.run:run",
    summarize="mlscale.quant.quantize.terminal:summarize_quantize",
    answer="mlscale.quant.quantize.answer:answer_quantize",
    metrics=QUANTIZE_METRICS,
    presets=QUANTIZE_PRESETS,
    label=_label_quantize_run,
    list_main_files=lambda _config: {"changed examples": "changed_examples.csv"},
    # Finished blocks carry a fingerprint of their inputs, so they cannot become stale.
    policy=RunPolicy(
        recomputes=True,
        state=(
            "unfinished/block-*.safetensors",
            "unfinished/.block-*.safetensors.tmp",
            "tensor_errors.bin",
            ".tensor_errors.bin.tmp",
            "..tensor_errors.bin.tmp.tmp",
            ".unverified/**/*",
        ),
        replaces=("model",),
    ),
)
QUANT_DIFF_COMMAND = Command(
    name="quant.diff",
    summary="Compare two checkpoints, two ONNX files or two probe runs.",
    examples=(
        "mlscale quant diff before.safetensors after.safetensors",
        "mlscale quant diff model.onnx model_int8.onnx --inputs examples.npz",
    ),
    config_type=DiffConfig,
    run="mlscale.quant.diff.run:run",
    summarize="mlscale.quant.diff.terminal:summarize_diff",
    answer="mlscale.quant.diff.answer:answer_diff",
    metrics=DIFF_METRICS,
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
    saves_progress=lambda config: False,
)
QUANT_SURVEY_COMMAND = Command(
    name="quant.survey",
    summary="Relate the outliers and int8 error of several models to their size.",
    examples=("mlscale quant survey --ckpts distilbert/distilgpt2,openai-community/gpt2",),
    config_type=SurveyConfig,
    run="mlscale.quant.survey.run:run",
    summarize="mlscale.quant.survey.report:summarize_survey",
    answer="mlscale.quant.survey.answer:answer_survey",
    metrics=SURVEY_METRICS,
    presets=SURVEY_PRESETS,
    label=lambda config: f"{len(expand_trainer_directories(config.ckpts, Path()))}-models",
    rewrite=_list_surveyed_checkpoints,
)
QUANT_RECIPE_COMMAND = Command(
    name="quant.recipe",
    summary="Measure how training hyperparameters affect quantization error.",
    examples=("mlscale quant recipe --preset tiny", "mlscale quant recipe --preset 410m --plan"),
    config_type=RecipeConfig,
    run="mlscale.quant.recipe.run:run",
    summarize="mlscale.quant.recipe.terminal:summarize_recipe",
    answer="mlscale.quant.recipe.answer:answer_recipe",
    metrics=RECIPE_METRICS,
    presets=RECIPE_PRESETS,
    label=lambda config: config.grid,
    rewrite=_select_variant,
    policy=RunPolicy(
        state=(
            *UNFINISHED_JOB_FILES,
            "models/validation.npy",
            *in_directory("models/*", MODEL_FILES),
        )
    ),
)
QUANT_RECIPE_PLAN_COMMAND = replace(
    QUANT_RECIPE_COMMAND,
    name="quant.recipe_plan",
    run="mlscale.quant.recipe.plan:run",
    summarize="mlscale.quant.recipe.terminal:summarize_plan",
    answer="mlscale.quant.recipe.answer:answer_plan",
    metrics=RECIPE_PLAN_METRICS,
    creates_run_dir=False,
    policy=RunPolicy(),
    hidden=True,
)

GROUP_COMMANDS = (
    QUANT_PROBE_COMMAND,
    QUANT_QUANTIZE_COMMAND,
    QUANT_DIFF_COMMAND,
    QUANT_SURVEY_COMMAND,
    QUANT_RECIPE_COMMAND,
    QUANT_RECIPE_PLAN_COMMAND,
)

"""Loading of the task that `--model` and `--data` define."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import nn

from mlscale.core.data.base_models import CHANGED_BASE_HINT, find_trained_base
from mlscale.core.data.copies import leaves_out_copies
from mlscale.core.data.corpus_copies import NO_SCORES_WARNING
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.model_names import HUB_PREFIX, parse_hub_model_id, qualify_model_name
from mlscale.core.data.reader_flags import replace_flags, replace_flags_in_errors
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import decide
from mlscale.core.training.activation_checkpointing import enable_activation_checkpointing
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.options import NUMERIC_TABLE_HINT, TaskOptions
from mlscale.supervised.tasks.pretrained.causal_models import prepare_causal_task
from mlscale.supervised.tasks.pretrained.chat.task import build_chat_task
from mlscale.supervised.tasks.pretrained.classifier_adapters import (
    ClassifierExport,
    add_classifier_adapter,
)
from mlscale.supervised.tasks.pretrained.export import PretrainedExport
from mlscale.supervised.tasks.pretrained.image_classification import build_image_classification_task
from mlscale.supervised.tasks.pretrained.image_learning_rates import choose_image_lr
from mlscale.supervised.tasks.pretrained.language_modeling import build_language_modeling_task
from mlscale.supervised.tasks.pretrained.models import PretrainedModel, open_pretrained_model
from mlscale.supervised.tasks.pretrained.objectives import choose_objective
from mlscale.supervised.tasks.pretrained.quantization import check_quantization, get_checkpoint_bits
from mlscale.supervised.tasks.pretrained.short_checks import prepare_on_short_examples
from mlscale.supervised.tasks.pretrained.text_classification import build_text_classification_task
from mlscale.supervised.tasks.text import compute_perplexity

TASK_BUILDERS = {
    "causal-lm": build_language_modeling_task,
    "masked-lm": build_language_modeling_task,
    "text-classification": build_text_classification_task,
    "image-classification": build_image_classification_task,
}
READER_FLAG_REPLACEMENTS = {
    r"(; )?use --kind multilabel": "",
    r"use --errors replace to substitute U\+FFFD, or ": "",
    r"(?<=classes); override this with --kind": "",
    r"--kind( classes)?": "--objective text-classification",
    r"--task(?! FILE\.py)": "--data",
    r"(?=choose one with --text-column)": f"{NUMERIC_TABLE_HINT}; for texts, ",
}
"""The shared readers name the flags of `pretrain` and `tokenize`; these are their equivalents."""


def load_pretrained_task(
    options: TaskOptions, *, max_train_samples: int | None, seed: int, lazy: bool = False
) -> TrainingTask:
    """Load the model and the data, and validate them together.

    Raises:
        UserError: The model or the data is unavailable, or they do not fit the objective.
    """
    assert options.model is not None  # noqa: S101 - checked by the configuration
    assert options.data is not None  # noqa: S101
    leaves_out_copies()  # Every run records this, since a run without the answer keeps its copies.
    name = options.model
    data = resolve_data("--data", options.data)
    if options.test_data is not None:
        options = replace(options, test_data=resolve_data("--test-data", options.test_data))
        if (
            options.test_data == data
            and data.startswith(HUB_PREFIX)
            and parse_dataset_spec(data).split
        ):
            raise UserError(f"--test-data {data} is also the training data", "name another split")
    with quiet_transformers():
        model = open_pretrained_model(_find_model_name(name, options), options.lora_rank)
        model = replace(model, prefers_lazy_weights=lazy)
        with replace_flags_in_errors(READER_FLAG_REPLACEMENTS):
            objective, has_records, objective_notes = choose_objective(model, data, options)
            is_quantized = options.load_in_4bit or get_checkpoint_bits(model.config)
            if is_quantized and objective != "causal-lm":
                raise UserError(
                    f"quantized weights are supported only with causal-lm, not with {objective}",
                    "remove --load-in-4bit" if options.load_in_4bit else "use the original model",
                )
            check_quantization(
                name, model.config, in_4bit=options.load_in_4bit, has_adapter=model.has_adapter
            )
            build = (
                functools.partial(build_chat_task, seed=seed)
                if has_records
                else TASK_BUILDERS[objective]
            )
            built = build(model, objective, data, options, max_train_samples)
        if objective == "causal-lm":
            task = replace(prepare_causal_task(model, built, options), name=name)
        else:
            factory = _ModelFactory(model, objective, options)
            built = built._replace(definition=replace(built.definition, model=factory))
            task = prepare_on_short_examples(
                built, name, max_train_samples=max_train_samples, seed=seed
            )
            task = replace(task, notes=(*factory.notes, *task.notes))
            if factory.default_lr is not None:
                task = _set_default_lr(task, options, *factory.default_lr)
        if objective == "masked-lm":
            task = replace(task, export=PretrainedExport(model, objective))
        elif objective != "causal-lm" and model.has_adapter:
            task = replace(task, export=ClassifierExport())
    inferred = " (inferred; set --objective to change it)" if options.objective == "auto" else ""
    notes = [f"objective: {objective}{inferred}", *objective_notes]
    notes += [replace_flags(note, READER_FLAG_REPLACEMENTS) for note in built.notes]
    return replace(
        task,
        may_be_pretrained=True,
        source=built.source,
        processor=built.processor,
        test_digest=built.test_digest,
        test_selection=built.test_selection,
        reports_test_scores=NO_SCORES_WARNING not in built.notes,
        list_split_keys=built.list_split_keys,
        derived=compute_perplexity if objective == "causal-lm" else task.derived,
        notes=(*notes, *task.notes),
    )


def _set_default_lr(task: TrainingTask, options: TaskOptions, lr: float, kind: str) -> TrainingTask:
    notes = [f"the default learning rate of {kind} is {lr:g}"] if options.use_task_lr else []
    return replace(task, lr=lr, notes=(*task.notes, *notes))


@dataclass(eq=False)
class _ModelFactory:
    """Builds a classifier or a masked language model, and keeps the notes from loading it."""

    checkpoint: PretrainedModel
    objective: str
    options: TaskOptions
    notes: tuple[str, ...] = ()
    default_lr: tuple[float, str] | None = None

    def __call__(self) -> nn.Module:
        loaded = self.checkpoint.load_weights(self.objective, dtype=torch.float32)
        if self.checkpoint.adapter is None:  # a saved adapter replaces the random weights
            self.notes = tuple(loaded.notes)
        model: nn.Module = loaded.model
        if self.checkpoint.has_adapter:
            model = add_classifier_adapter(loaded, self.checkpoint, self.objective)
        elif self.objective == "image-classification":
            self.default_lr = choose_image_lr(model)
        if self.options.gradient_checkpointing:
            enable_activation_checkpointing(loaded.model, getattr(self.options, "device", "cpu"))
        return model


def resolve_data(flag: str, data: str) -> str:
    """Return an existing path, or a Hub dataset specification with its prefix."""
    if data.startswith(HUB_PREFIX) or Path(data).exists():
        return data
    repository = data.partition(":")[0]
    has_file_suffix = re.search(r"\.[a-z]{2,7}$", repository) is not None
    if parse_hub_model_id(repository) is None or has_file_suffix:
        raise UserError(
            f"{flag} {data}: no such file or directory",
            f"pass a path, or a Hugging Face Hub dataset as {HUB_PREFIX}OWNER/NAME",
        )
    return HUB_PREFIX + data


def _find_model_name(name: str, options: TaskOptions) -> str:
    """Return the model to open, which for a continued adapter is the base that it had."""
    qualified = qualify_model_name(name, options.revision, options.subfolder)
    source: Path | None = getattr(options, "continue_from", None)
    if source is None or not options.lora_rank:
        return qualified

    def find_base() -> str:
        base = find_trained_base(source, qualified)
        if base != qualified and Path(base).is_dir():  # The original is elsewhere.
            raise UserError(f"{name} is not the base model of {source}", CHANGED_BASE_HINT)
        return base

    return str(decide("the base model of --continue-from", find_base))

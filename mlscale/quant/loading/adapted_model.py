"""Load the base model of a LoRA adapter, with the adapter's task head and tokenizer."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.data.base_models import find_trained_base
from mlscale.core.data.model_files import CLASSIFIER_CONFIG_FILE
from mlscale.core.data.model_names import parse_hub_model_id, qualify_model_name
from mlscale.core.data.multimodal import find_class_names, find_whole_class
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.core.system.private_names import shorten_path
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.loading.adapter_merge import BASE_MODEL_HINT, merge_adapter
from mlscale.quant.loading.adapters import (
    LoraAdapter,
    complete_base_weights,
    convert_to_whole_class,
)
from mlscale.quant.loading.checkpoint import Checkpoint, RawWeights
from mlscale.quant.loading.checks import AlreadyQuantizedError
from mlscale.quant.loading.configs import find_config
from mlscale.quant.loading.contents import (
    WeightsFile,
    locate_checkpoint,
    read_weights,
    validate_weights,
)
from mlscale.quant.loading.identify.catalog import find_base_model_by_name
from mlscale.quant.loading.identify.hub_files import HubFiles
from mlscale.quant.loading.identify.preprocessing import PreprocessorResolver
from mlscale.quant.loading.identify.resolve import ModelOverrides, identify_model
from mlscale.quant.loading.identify.task_heads import build_from_base_config
from mlscale.quant.loading.model_classes import (
    ConfigMismatchError,
    NoModelClassError,
    build_meta_model,
    list_candidate_classes,
    make_config,
)
from mlscale.quant.loading.pickled import UntrustedPickleError
from mlscale.quant.loading.tokenizers import has_tokenizer

PEFT_TASK_MAPPINGS = {
    "CAUSAL_LM": "MODEL_FOR_CAUSAL_LM_MAPPING",
    "SEQ_2_SEQ_LM": "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING",
    "SEQ_CLS": "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING",
    "TOKEN_CLS": "MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING",
    "QUESTION_ANS": "MODEL_FOR_QUESTION_ANSWERING_MAPPING",
    "FEATURE_EXTRACTION": "MODEL_MAPPING",
}
"""The Transformers mapping for each of PEFT's task types."""


def load_with_adapter(
    source: WeightsFile,
    weights: RawWeights,
    adapter: LoraAdapter,
    overrides: ModelOverrides,
    run: Run,
    max_eager_bytes: int | None = None,
) -> Checkpoint:
    """Load an adapter's base model and merge the adapter into it.

    Raises:
        UserError: The base model is not available, or the adapter does not fit it.
    """
    if adapter.includes_base:
        contents = validate_weights(source, replace(weights, state=adapter.full_tensors))
        return merge_adapter(identify_model(contents, overrides, run.note), adapter)

    # Load the base model's weights and config.
    name = _get_base_name(source, adapter, overrides.base_model)
    shown = name if overrides.base_model else shorten_path(Path(name))
    run.note(
        f"{source.path} is a LoRA adapter; loading its base model {sanitize_for_display(shown)}"
    )
    with _suggest_other_base_model():
        base = locate_checkpoint(Path(name), run)
    if base.format == "gguf":
        raise UserError(f"cannot merge an adapter into the GGUF file {base.file}", BASE_MODEL_HINT)
    with _suggest_other_base_model():
        base_weights = read_weights(base, trust=False, max_eager_bytes=max_eager_bytes)
    config_file = overrides.model_config
    if config_file is None and (source.folder / CLASSIFIER_CONFIG_FILE).is_file():
        config_file = source.folder / CLASSIFIER_CONFIG_FILE
    config = find_config(base.path, base_weights.settings, config_file, overrides.num_heads)
    if config.model_type is None:
        raise UserError(
            f"the base model {sanitize_for_display(name)} has no config.json", BASE_MODEL_HINT
        )

    # Build the model class for the adapter's task, including the adapter's full tensors.
    try:
        model_class = _find_model_class(adapter, config.settings)
        model_config = make_config(config.settings)
        with quiet_transformers():
            is_generative = model_class is None or model_class.can_generate()
            if is_generative and (class_names := find_class_names(model_config)):
                adapter = convert_to_whole_class(adapter, class_names)
                model_class = find_whole_class(model_config)
            skeleton = build_meta_model(
                model_class or list_candidate_classes(model_config)[0], model_config
            )
        with _suggest_other_base_model():
            contents = validate_weights(base, base_weights)
        state = complete_base_weights(
            contents.tensors.weights,
            adapter,
            skeleton.base_model_prefix,
            skeleton.all_tied_weights_keys,
        )
        contents = replace(contents, tensors=replace(contents.tensors, weights=state)).to_float32()
        checkpoint = build_from_base_config(contents, config, model_class)
    except (NoModelClassError, ConfigMismatchError) as error:
        raise UserError(
            f"{source.path} is incompatible with the base model {sanitize_for_display(name)}: "
            f"{error}",
            BASE_MODEL_HINT,
        ) from None

    # Fine-tuning may have added tokens, so the adapter's own tokenizer takes precedence
    tokenizer = overrides.tokenizer
    if not tokenizer and has_tokenizer(source.folder):
        tokenizer = str(source.folder)
    method = "given by --base-model" if overrides.base_model else "named by the adapter"
    checkpoint = checkpoint.with_identification(base_model=shown, base_model_method=method)
    checkpoint = merge_adapter(replace(checkpoint, base_folder=base.folder), adapter)
    return PreprocessorResolver(HubFiles(run.note), contents, tokenizer, "", None).attach(
        checkpoint
    )


@contextlib.contextmanager
def _suggest_other_base_model() -> Iterator[None]:
    """Adapt the hint of an error about the base model, which was written for `--ckpt`."""
    try:
        yield
    except UserError as error:
        if isinstance(error, AlreadyQuantizedError):  # QLoRA names a bitsandbytes checkpoint
            error.hint = "pass the unquantized version of the adapter's base model to --base-model"
        elif error.hint and not isinstance(error, UntrustedPickleError):
            error.hint += f"; or {BASE_MODEL_HINT}"
        else:  # --trust does not extend to a file that the adapter's config names
            error.hint = BASE_MODEL_HINT
        raise


def _get_base_name(source: WeightsFile, adapter: LoraAdapter, base_model: str) -> str:
    """Return the path or Hub ID of the base model."""
    name = base_model or adapter.settings.get("base_model_name_or_path")
    if not isinstance(name, str) or not name:
        raise UserError(f"the adapter {source.path} does not name its base model", BASE_MODEL_HINT)
    # Transformers ignores the revision of a directory.
    has_revision = not base_model and not Path(name).exists() and not Path(name).is_absolute()
    revision = str(adapter.settings.get("revision") or "") if has_revision else ""
    if not base_model:
        recorded = qualify_model_name(name, revision, "")
        if (trained := find_trained_base(source.folder, recorded)) != recorded:
            return trained
    if Path(name).exists():
        return name
    if parse_hub_model_id(name):
        repository = name
    elif known := find_base_model_by_name(name):
        repository = known.repo
    else:
        raise UserError(
            f"the base model {sanitize_for_display(name)} of {source.path} was not found",
            BASE_MODEL_HINT,
        )
    return qualify_model_name(repository, revision, "")


@disable_hub_kernels()
def _find_model_class(adapter: LoraAdapter, settings: Any) -> Any:
    """Return the class that the adapter was trained with, or None if its config does not say."""
    import transformers

    task = adapter.settings.get("task_type")
    mapping = adapter.settings.get("auto_mapping")
    if task in PEFT_TASK_MAPPINGS:
        return _get_task_class(task, settings)
    if not isinstance(mapping, dict) or not mapping.get("base_model_class"):
        return None
    name = str(mapping["base_model_class"])
    library = str(mapping.get("parent_library"))
    model_class = getattr(transformers, name, None)
    is_model = isinstance(model_class, type) and issubclass(
        model_class, transformers.PreTrainedModel
    )
    # The custom code of an older model has the same class name as its port to Transformers.
    if not is_model or not library.startswith("transformers"):
        raise NoModelClassError(
            f"it was trained with {sanitize_for_display(f'{library}.{name}')}, which is not a "
            "Transformers model"
        )
    return model_class


def _get_task_class(task: str, settings: Any) -> Any:
    import transformers

    mapping: Any = getattr(transformers, PEFT_TASK_MAPPINGS[task])
    config = make_config(settings)
    model_class = mapping.get(type(config), None)
    if model_class is None and task == "CAUSAL_LM":  # e.g. Mistral 3
        model_class = find_whole_class(config)
    if model_class is None:
        raise NoModelClassError(f"Transformers has no {task} class for {settings['model_type']}")
    return model_class

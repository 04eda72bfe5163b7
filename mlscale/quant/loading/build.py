"""Build a Transformers model from an architecture and tensors, accounting for every tensor.

Transformers initializes missing weights randomly. This module never allows that: it rejects a class
that needs a missing weight, and reports unused tensors.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.data.transformers_models import quiet_transformers, select_eager_experts
from mlscale.core.data.weight_conversions import WeightConversions
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import DetailNote, WarningNote
from mlscale.core.streaming.tensor import LazyTensor, defer_operations, materialize
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.loading.architecture import Architecture
from mlscale.quant.loading.configs import CONFIG_FILE_NAMES
from mlscale.quant.loading.model_classes import (
    ConfigMismatchError,
    NoModelClassError,
    build_meta_model,
    check_parameter_count,
    list_candidate_classes,
    make_config,
    make_missing_library_error,
)
from mlscale.quant.loading.model_copies import describe_copies
from mlscale.quant.loading.tensor_names import (
    describe_shape_mismatch,
    find_model_prefixes,
    find_shape_mismatch,
    strip_wrapper_prefix,
)

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel  # noqa: TC004 - slow to import


POOLER_PATTERN = re.compile(r"(?:.*\.)?pooler\..+")
TRAINING_ONLY_TENSOR_PATTERN = re.compile(r"(?:.*\.)?(?:num_batches_tracked|masked_spec_embed)")
"""Tensors that do not affect inference and that older checkpoints lack."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelBuildResult:
    """A built model, or the reason why none could be built.

    Args:
        model: The model in float32 and evaluation mode, or None.
        failure_reason: Why the model could not be built; "" on success.
        notes: Notes on unused tensors and fallback classes.
        has_foreign_config: Whether the config next to the weights belongs to another model.
        unused_tensors: Names of the tensors that are not part of the model.
        buffers: Names of the architecture's constants that the model has loaded.
    """

    model: PreTrainedModel | None
    failure_reason: str = ""
    notes: tuple[str, ...] = ()
    has_foreign_config: bool = False
    unused_tensors: tuple[str, ...] = ()
    buffers: tuple[str, ...] = ()


def build_model(architecture: Architecture, path: Path) -> ModelBuildResult:
    """Build the Transformers model for an architecture and load its weights.

    Raises:
        UserError: An explicit config contradicts the tensors.
    """
    if architecture.config is None:
        return ModelBuildResult(model=None, failure_reason=architecture.failure_reason)
    try:
        with quiet_transformers():
            return _build_first_matching_class(architecture)
    except NoModelClassError as error:
        return ModelBuildResult(model=None, failure_reason=str(error))
    except ConfigMismatchError as error:
        if architecture.is_inferred:
            return ModelBuildResult(
                model=None,
                failure_reason=(
                    f"the tensor names resemble {architecture.family}, but {error}; pass the base "
                    "model to --base-model"
                ),
            )
        if (
            path.is_file() and architecture.source in CONFIG_FILE_NAMES
        ):  # it may belong to another file
            return ModelBuildResult(
                model=None,
                failure_reason=(
                    f"the {architecture.source} next to the checkpoint belongs to another model "
                    f"({error})"
                ),
                has_foreign_config=True,
            )
        raise UserError(
            f"{architecture.source} contradicts {path}: {error}",
            "pass the matching config with --model-config FILE",
        ) from None


def _build_first_matching_class(architecture: Architecture) -> ModelBuildResult:
    config = make_config(architecture.config or {})
    first_error: ConfigMismatchError | None = None
    classes = list_candidate_classes(config)
    for index, cls in enumerate(classes[:1] if architecture.is_inferred else classes):
        try:
            model, _ = load_model_as_class(cls, config, architecture)
        except ConfigMismatchError as error:
            first_error = first_error or error
            continue
        notes = []
        if index and first_error:
            notes.append(f"loaded as {cls.__name__}, since {first_error}")
        expected = model.state_dict()
        used, *others = find_model_prefixes(architecture.tensors, expected, cls.base_model_prefix)
        if others:
            notes.append(WarningNote(describe_copies([used], others)))
        unused = _find_unused_tensors(model, architecture.tensors, used, others)
        if unused:
            notes.append(
                DetailNote(
                    f"{format_count(len(unused), 'tensor')} in the checkpoint not used by "
                    f"{cls.__name__}: {format_name_list(unused)}"
                )
            )
        return ModelBuildResult(
            model=model,
            notes=tuple(notes),
            unused_tensors=(*unused, *architecture.unused_tensors),
            buffers=tuple(_select_buffers(model, architecture.constants)),
        )
    raise first_error or NoModelClassError(
        f"Transformers has no model class for {config.model_type}"
    )


def _find_unused_tensors(
    model: PreTrainedModel, names: Collection[str], wrapper: str, others: Sequence[str]
) -> list[str]:
    """Return the stored names that a model does not load, given the prefixes of all models.

    Transformers' own report has the names after its conversions, and omits the tensors that a class
    ignores on purpose, e.g. a draft head.
    """
    rules = WeightConversions(model)

    def is_loaded(name: str) -> bool:
        owner = max(filter(name.startswith, (wrapper, *others)), key=len, default=None)
        if owner in others or (owner is None and wrapper + name in names):
            return False
        return rules.find_loaded_name(name.removeprefix(wrapper)) is not None

    return sorted(name for name in names if not is_loaded(name))


def load_model_as_class(
    cls: type[PreTrainedModel], config: PreTrainedConfig, architecture: Architecture
) -> tuple[PreTrainedModel, list[str]]:
    """Load the tensors into a model of class `cls`; return it and the unused tensor names.

    Raises:
        ConfigMismatchError: A tensor is missing or has the wrong shape.
    """
    skeleton = build_meta_model(cls, config)
    expected = skeleton.state_dict()
    buffers = _select_buffers(skeleton, architecture.constants)
    tensors: Mapping[str, Tensor] = {
        **architecture.tensors,
        **{name: materialize(buffer) for name, buffer in buffers.items()},
    }
    tensors = strip_wrapper_prefix(tensors, expected, cls.base_model_prefix)
    if mismatch := find_shape_mismatch(tensors, expected, cls.base_model_prefix):
        raise ConfigMismatchError(mismatch)
    check_parameter_count(expected, sum(tensor.numel() for tensor in tensors.values()))
    model, missing, unexpected = _from_pretrained(cls, config, tensors)
    if missing and all(POOLER_PATTERN.fullmatch(name) for name in missing):
        model, missing, unexpected = _from_pretrained(cls, config, tensors, pooler=False)
    if missing:
        raise ConfigMismatchError(
            f"{cls.__name__} needs tensors that the checkpoint lacks: "
            f"{format_name_list(missing, 3)}"
        )
    if architecture.is_inferred:
        disallowed = [
            name
            for name in unexpected
            if not re.fullmatch(architecture.unused_tensor_pattern, name)
        ]
    else:
        disallowed = _find_extra_layers(unexpected, expected)
    if disallowed:
        raise ConfigMismatchError(
            f"{cls.__name__} with this config does not expect the tensors "
            f"{format_name_list(disallowed)}"
        )
    return model, unexpected


def _select_buffers(model: PreTrainedModel, constants: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the constants that the model stores as persistent buffers.

    Examples are DeepSeek-V4's routing table `tid2eid` and MRA's `position_ids`. Only the last part
    of a name is compared, because Transformers may rename the modules on loading.
    """
    stored = model.state_dict().keys()
    attributes = {
        name.rpartition(".")[2]
        for name, _ in model.named_buffers()
        if name in stored and not TRAINING_ONLY_TENSOR_PATTERN.fullmatch(name)
    }
    return {
        name: tensor for name, tensor in constants.items() if name.rpartition(".")[2] in attributes
    }


@defer_operations()  # weights that Transformers converts, e.g. fused experts, stay lazy
@disable_hub_kernels()
def _from_pretrained(
    cls: type[PreTrainedModel],
    config: PreTrainedConfig,
    tensors: Mapping[str, Tensor],
    *,
    pooler: bool = True,
) -> tuple[PreTrainedModel, list[str], list[str]]:
    """Call `from_pretrained`; return the model and the sorted missing and unexpected names."""
    extra: dict[str, Any] = {} if pooler else {"add_pooling_layer": False}
    loader: Any = cls  # the return type omits the loading info
    try:
        model, report = loader.from_pretrained(
            None,
            config=config,
            state_dict=dict(tensors),
            dtype=torch.float32,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
            local_files_only=True,
            **extra,
        )
    except ImportError as error:
        raise make_missing_library_error(error) from None
    except Exception as error:  # noqa: BLE001 - an invalid config can raise any exception
        raise ConfigMismatchError(
            f"cannot build the model: {sanitize_for_display(summarize_error(error), 200)}"
        ) from None
    for name, actual, expected in sorted(report["mismatched_keys"]):
        raise ConfigMismatchError(describe_shape_mismatch(name, actual, expected))
    missing = [
        key for key in report["missing_keys"] if not TRAINING_ONLY_TENSOR_PATTERN.fullmatch(key)
    ]
    if any(isinstance(tensor, LazyTensor) for tensor in tensors.values()):
        select_eager_experts(model)  # a grouped matmul would read all experts at once
    return model.eval(), sorted(missing), sorted(report["unexpected_keys"])


def _find_extra_layers(unexpected: list[str], expected: Mapping[str, Tensor]) -> list[str]:
    """Return unexpected tensors that differ from expected ones only in a layer index."""
    patterns = {re.sub(r"\d+", "#", name) for name in expected}
    return [
        name
        for name in unexpected
        if any(re.sub(r"\d+", "#", name).endswith(pattern) for pattern in patterns)
    ]

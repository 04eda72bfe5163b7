"""Build a Transformers model from an architecture and tensors, accounting for every tensor.

Transformers initializes missing weights randomly. This module never allows that: it rejects a class
that needs a missing weight, and reports unused tensors. Size limits prevent a tiny malicious config
from exhausting memory.
"""

from __future__ import annotations

import inspect
import re
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import transformers
from torch import Tensor
from transformers import PreTrainedConfig, PreTrainedModel

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.report.numbers import format_count
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.configs import CONFIG_FILE_NAMES, drop_ignored_config_keys
from mlscale.quant.loading.formatting import format_name_list, sanitize_for_display
from mlscale.quant.multimodal import is_vision_language_class
from mlscale.quant.streaming.tensor import defer_operations

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from mlscale.quant.loading.architecture import Architecture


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
    """

    model: PreTrainedModel | None
    failure_reason: str = ""
    notes: tuple[str, ...] = ()
    has_foreign_config: bool = False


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
            model, unused = load_model_as_class(cls, config, architecture)
        except ConfigMismatchError as error:
            first_error = first_error or error
            continue
        notes = []
        if index and first_error:
            notes.append(f"loaded as {cls.__name__}, since {first_error}")
        if unused:
            notes.append(
                f"{format_count(len(unused), 'tensor')} in the checkpoint not used by "
                f"{cls.__name__}: "
                f"{format_name_list(unused)}"
            )
        return ModelBuildResult(model=model, notes=tuple(notes))
    raise first_error or NoModelClassError(
        f"Transformers has no model class for {config.model_type}"
    )


def load_model_as_class(
    cls: type[PreTrainedModel], config: PreTrainedConfig, architecture: Architecture
) -> tuple[PreTrainedModel, list[str]]:
    """Load the tensors into a model of class `cls`; return it and the unused tensor names.

    Raises:
        ConfigMismatchError: A tensor is missing or has the wrong shape.
    """
    expected = build_meta_state_dict(cls, config)
    tensors = strip_wrapper_prefix(architecture.tensors, expected, cls.base_model_prefix)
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


@defer_operations()  # weights that Transformers converts, e.g. fused experts, stay lazy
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
    return model.eval(), sorted(missing), sorted(report["unexpected_keys"])


def _find_extra_layers(unexpected: list[str], expected: Mapping[str, Tensor]) -> list[str]:
    """Return unexpected tensors that differ from expected ones only in a layer index."""
    patterns = {re.sub(r"\d+", "#", name) for name in expected}
    return [
        name
        for name in unexpected
        if any(re.sub(r"\d+", "#", name).endswith(pattern) for pattern in patterns)
    ]


def strip_wrapper_prefix(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> Mapping[str, Tensor]:
    """Strip the wrapper prefix under which most of the expected tensor names are found.

    Args:
        tensors: Tensors under their names in the checkpoint.
        expected: Tensors that the model class expects.
        base: The class's `base_model_prefix`, which the names may or may not have.
    """
    expected_names = {_strip_base_prefix(name, base) for name in expected}
    counts: Counter[str] = Counter()
    for name in tensors:
        for prefix in _list_prefixes(name):
            if name[len(prefix) :] in expected_names:
                counts[prefix] += 1
    if not counts:
        return tensors
    max_count = max(counts.values())
    prefix = min((candidate for candidate, count in counts.items() if count == max_count), key=len)
    outer = prefix[: -len(base) - 1] if base and f".{prefix}".endswith(f".{base}.") else prefix
    if not outer:
        return tensors
    return {name.removeprefix(outer): tensor for name, tensor in tensors.items()}


def find_shape_mismatch(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> str | None:
    """Describe the first tensor whose shape differs from the expected one, or return None.

    Names are compared without the backbone prefix `base`.
    """
    shapes = {
        _strip_base_prefix(name, base): tuple(param.shape) for name, param in expected.items()
    }
    for name, tensor in tensors.items():
        expected_shape = shapes.get(_strip_base_prefix(name, base))
        if expected_shape is not None and expected_shape != tuple(tensor.shape):
            return describe_shape_mismatch(name, tensor.shape, expected_shape)
    return None


def describe_shape_mismatch(name: str, actual: Iterable[int], expected: Iterable[int]) -> str:
    """Format an error message for a tensor whose shape differs from the model's."""
    return (
        f"{sanitize_for_display(name)} has shape {list(actual)} in the checkpoint, but the model "
        "expects "
        f"{list(expected)}"
    )


def _strip_base_prefix(name: str, base: str) -> str:
    return name.removeprefix(f"{base}.") if base else name


def _list_prefixes(name: str) -> list[str]:
    """Return "" and every prefix of a tensor name that ends in a dot."""
    return ["", *(name[: index + 1] for index, char in enumerate(name) if char == ".")]


class NoModelClassError(Exception):
    """Transformers has no supported model class for the config."""


EXCLUDED_MODEL_CLASS = "ElectraForPreTraining"
"""A class that is never used, because it outputs one discriminator score per token."""


def make_config(settings: Mapping[str, Any]) -> PreTrainedConfig:
    """Create a Transformers config from a dict, ignoring keys that refer to custom code.

    Raises:
        NoModelClassError: The model type is unknown or the values are invalid.
        ConfigMismatchError: The config asks for an implausible number of layers.
    """
    model_type = settings["model_type"]
    if model_type not in transformers.CONFIG_MAPPING:
        version = transformers.__version__
        raise NoModelClassError(
            f"Transformers {version} does not support the model type "
            f"{sanitize_for_display(model_type)!r}"
        )
    try:
        safe = _decode_floats(drop_ignored_config_keys(dict(settings)))
        names = safe.get("architectures")
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            safe.pop("architectures", None)  # some versions of transformers validate it
        config: PreTrainedConfig = transformers.CONFIG_MAPPING[model_type].from_dict(safe)
    except Exception as error:  # noqa: BLE001 - config values may have any type
        raise NoModelClassError(
            f"invalid config for model type {model_type}: "
            f"{sanitize_for_display(summarize_error(error), 200)}"
        ) from None
    check_layer_count(config)
    return config


def _decode_floats(value: Any) -> Any:
    """Decode infinity and NaN, which Transformers writes as e.g. {"__float__": "Infinity"}."""
    if isinstance(value, list):
        return [_decode_floats(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"__float__"}:
        return float(value["__float__"])
    return {key: _decode_floats(item) for key, item in value.items()}


def list_candidate_classes(config: PreTrainedConfig) -> list[type[PreTrainedModel]]:
    """List the model classes to try: the config's own, then those with a head, then the backbone.

    Raises:
        NoModelClassError: No class takes text, images or audio, or is a vision-language model.
    """
    config_class = type(config)
    names = config.architectures if isinstance(config.architectures, list) else []
    named = [getattr(transformers, str(name), None) for name in names]
    tasks: tuple[str, ...] = (
        DECODER_TASKS if getattr(config, "is_decoder", False) else ENCODER_TASKS
    )
    if getattr(config, "is_encoder_decoder", False):
        tasks = ENCODER_DECODER_TASKS
    if {"text_config", "vision_config"} <= config.sub_configs.keys():
        tasks = ("FOR_IMAGE_TEXT_TO_TEXT_", *tasks)
    mappings: list[Any] = [getattr(transformers, f"MODEL_{task}MAPPING") for task in tasks]
    candidates = [*named, *(mapping.get(config_class, None) for mapping in mappings)]
    supported = [
        candidate for candidate in candidates if _is_supported_class(candidate, config_class)
    ]
    if multimodal := [
        candidate
        for candidate in named
        if isinstance(candidate, type)
        and _is_multimodal(candidate)
        and not is_vision_language_class(candidate)
    ]:
        raise NoModelClassError(
            f"{multimodal[0].__name__} is a multimodal model, and only decoder-only "
            "vision-language models such as Gemma 3 and LLaVA are supported"
        )
    if not supported:
        raise NoModelClassError(
            f"{config.model_type} has no model class that takes only text, images or audio"
        )
    return list(dict.fromkeys(supported))


ENCODER_TASKS = (
    "FOR_MASKED_LM_",
    "FOR_CAUSAL_LM_",
    "FOR_IMAGE_CLASSIFICATION_",
    "FOR_CTC_",
    "",
)
"""Task heads to try, as parts of Transformers' auto-mapping names; "" is the bare backbone."""
DECODER_TASKS = ("FOR_CAUSAL_LM_", "FOR_MASKED_LM_", "")
ENCODER_DECODER_TASKS = (
    "FOR_SEQ_TO_SEQ_CAUSAL_LM_",
    "FOR_SPEECH_SEQ_2_SEQ_",
    "FOR_OBJECT_DETECTION_",
    "",
)
SUPPORTED_MODEL_INPUT_NAMES = ("input_ids", "pixel_values", "input_features", "input_values")
"""Values of `main_input_name` for which calibration data can be built."""


def _is_supported_class(candidate: Any, config_class: type) -> bool:
    return (
        isinstance(candidate, type)
        and issubclass(candidate, PreTrainedModel)
        and candidate.config_class is config_class
        and candidate.__name__ != EXCLUDED_MODEL_CLASS
        and candidate.main_input_name in SUPPORTED_MODEL_INPUT_NAMES
    )


def _is_multimodal(candidate: type) -> bool:
    """Return whether a model class takes more than one input modality."""
    accepted = inspect.signature(getattr(candidate, "forward", dict)).parameters
    return sum(name in accepted for name in SUPPORTED_MODEL_INPUT_NAMES) > 1


MAX_PARAMETER_RATIO = 4
PARAMETER_COUNT_SLACK = 2**26
"""Parameters that a model may have beyond `MAX_PARAMETER_RATIO` times its checkpoint's count."""
LAYER_COUNT_KEYS = (
    "num_hidden_layers",
    "n_layer",
    "n_layers",
    "num_layers",
    "num_experts",
    "num_local_experts",
    "n_routed_experts",
)
MAX_CONFIG_LAYERS = 2000


class ConfigMismatchError(Exception):
    """The checkpoint's tensors do not match the model config."""


def make_missing_library_error(error: ImportError) -> UserError:
    """Convert an ImportError from Transformers into a user error with an install hint."""
    match = re.search(r"requires the (\S+) library", str(error))
    name = match[1] if match else error.name
    if not name:
        return UserError(
            "the model requires a library that is not installed: "
            f"{sanitize_for_display(summarize_error(error), 200)}"
        )
    return UserError(
        f"the model requires the library {name}, which is not installed", f"pip install {name}"
    )


def check_layer_count(config: PreTrainedConfig) -> None:
    """Reject a config with an implausible number of layers or experts.

    Raises:
        ConfigMismatchError: A count exceeds `MAX_CONFIG_LAYERS`.
    """
    for key in config.sub_configs:
        if isinstance(nested := getattr(config, key, None), PreTrainedConfig):
            check_layer_count(nested)
    for name in LAYER_COUNT_KEYS:
        value = getattr(config, name, None)
        if isinstance(value, int) and value > MAX_CONFIG_LAYERS:
            raise ConfigMismatchError(
                f"the config's {name} of {value:,} exceeds the limit of {MAX_CONFIG_LAYERS:,}"
            )


def check_parameter_count(expected: Mapping[str, Tensor], num_stored: int) -> None:
    """Reject a config that describes a model far larger than its checkpoint.

    Raises:
        ConfigMismatchError: The model has too many parameters.
    """
    num_required = sum(tensor.numel() for tensor in expected.values())
    if num_required > MAX_PARAMETER_RATIO * num_stored + PARAMETER_COUNT_SLACK:
        raise ConfigMismatchError(
            f"the config requires {num_required:,} parameters, but the checkpoint has only "
            f"{num_stored:,}"
        )


def build_meta_state_dict(
    cls: type[PreTrainedModel], config: PreTrainedConfig
) -> dict[str, Tensor]:
    """Return the state dict of a model class on the meta device, without allocating weights.

    Raises:
        ConfigMismatchError: The model cannot be built from the config.
    """
    try:
        with torch.device("meta"):
            return dict(cls(config).state_dict())
    except ImportError as error:
        raise make_missing_library_error(error) from None
    except Exception as error:  # noqa: BLE001 - an invalid config can raise any exception
        raise ConfigMismatchError(
            f"cannot build the model: {sanitize_for_display(summarize_error(error), 200)}"
        ) from None

"""From an architecture and tensors to a transformers model, with every tensor accounted for.

transformers fills what a file lacks with random numbers. Here that never passes: a class that
would need them is not used, and what is left over is named. Limits on what settings may ask for
keep files of a few bytes from filling the memory.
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

from mlscale.core.errors import UserError, one_line
from mlscale.core.report.numbers import counted
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.configs import BESIDE, without_unfollowed
from mlscale.quant.loading.words import listed, printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from mlscale.quant.loading.architecture import Architecture


POOLER = re.compile(r"(?:.*\.)?pooler\..+")
ONLY_TRAINED_WITH = re.compile(r"(?:.*\.)?(?:num_batches_tracked|masked_spec_embed)")
"""Tensors that no output depends on; old files lack them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Built:
    """A model, or why there is none.

    Args:
        model: In float32 and evaluation mode, or None.
        why_not: "" when there is a model.
        notes: What was left over.
        has_foreign_config: Whether the config next to the weights belongs to another model.
    """

    model: PreTrainedModel | None
    why_not: str = ""
    notes: tuple[str, ...] = ()
    has_foreign_config: bool = False


def build_model(architecture: Architecture, path: Path) -> Built:
    """Return the model of an architecture.

    Raises:
        UserError: A config that was given contradicts the tensors.
    """
    if architecture.config is None:
        return Built(model=None, why_not=architecture.why_not)
    try:
        with quiet_transformers():
            return _first_that_fits(architecture)
    except NoClassError as error:
        return Built(model=None, why_not=str(error))
    except UnfitError as error:
        if architecture.is_deduced:
            return Built(
                model=None,
                why_not=f"its names are like those of {architecture.family}, but {error}; "
                "pass its base model to --like",
            )
        if path.is_file() and architecture.source in BESIDE:  # it need not be of this file
            return Built(
                model=None,
                why_not=f"{architecture.source} beside it is of another model ({error})",
                has_foreign_config=True,
            )
        raise UserError(
            f"{architecture.source} contradicts {path}: {error}",
            "name the right one with --model-config FILE",
        ) from None


def _first_that_fits(architecture: Architecture) -> Built:
    config = make_config(architecture.config or {})
    failed: UnfitError | None = None
    classes = classes_for(config)
    for number, cls in enumerate(classes[:1] if architecture.is_deduced else classes):
        try:
            model, left = load_as(cls, config, architecture)
        except UnfitError as error:
            failed = failed or error
            continue
        notes = []
        if number and failed:
            notes.append(f"loaded as {cls.__name__}, since {failed}")
        if left:
            notes.append(
                f"{counted(len(left), 'tensor')} of the file not used by {cls.__name__}: "
                f"{listed(left)}"
            )
        return Built(model=model, notes=tuple(notes))
    raise failed or NoClassError(f"transformers has no class for {config.model_type}")


def load_as(
    cls: type[PreTrainedModel], config: PreTrainedConfig, architecture: Architecture
) -> tuple[PreTrainedModel, list[str]]:
    """Return the model of a class, and the tensors it has no use for.

    Raises:
        UnfitError: A tensor is missing, or has another shape.
    """
    expected = expected_tensors(cls, config)
    tensors = aligned(architecture.tensors, expected, cls.base_model_prefix)
    if clash := contradiction(tensors, expected, cls.base_model_prefix):
        raise UnfitError(clash)
    check_numbers(expected, sum(each.numel() for each in tensors.values()))
    model, missing, unexpected = _from_pretrained(cls, config, tensors)
    if missing and all(POOLER.fullmatch(name) for name in missing):
        model, missing, unexpected = _from_pretrained(cls, config, tensors, pooler=False)
    if missing:
        raise UnfitError(f"{cls.__name__} needs {listed(missing, 3)}, not in the file")
    if architecture.is_deduced:
        odd = [name for name in unexpected if not re.fullmatch(architecture.spare, name)]
    else:
        odd = _beyond(unexpected, expected)
    if odd:
        raise UnfitError(f"{cls.__name__} of these settings has no {listed(odd)}")
    return model, unexpected


def _from_pretrained(
    cls: type[PreTrainedModel],
    config: PreTrainedConfig,
    tensors: Mapping[str, Tensor],
    *,
    pooler: bool = True,
) -> tuple[PreTrainedModel, list[str], list[str]]:
    """Return the model, and the names that are missing and left over, sorted."""
    extra: dict[str, Any] = {} if pooler else {"add_pooling_layer": False}
    loader: Any = cls  # the type of what comes back does not know of reports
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
        raise missing_library(error) from None
    except Exception as error:  # noqa: BLE001 - settings may be anything
        raise UnfitError(f"no model can be built: {printable(one_line(error), 200)}") from None
    for name, found, wanted in sorted(report["mismatched_keys"]):
        raise UnfitError(shapes_differ(name, found, wanted))
    missing = [one for one in report["missing_keys"] if not ONLY_TRAINED_WITH.fullmatch(one)]
    return model.eval(), sorted(missing), sorted(report["unexpected_keys"])


def _beyond(unexpected: list[str], expected: Mapping[str, Tensor]) -> list[str]:
    """Return left-over tensors that differ from expected ones in a number alone: more layers."""
    patterns = {re.sub(r"\d+", "#", name) for name in expected}
    return [
        name
        for name in unexpected
        if any(re.sub(r"\d+", "#", name).endswith(pattern) for pattern in patterns)
    ]


def aligned(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> Mapping[str, Tensor]:
    """Return tensors without the prefix under which most of the expected ones are found.

    Args:
        tensors: By the file's names.
        expected: By the names of the class.
        base: Prefix of the base model in the class, without its dot: names may lack or have it.
    """
    wanted = {_without(name, base) for name in expected}
    counts: Counter[str] = Counter()
    for name in tensors:
        for prefix in _prefixes(name):
            if name[len(prefix) :] in wanted:
                counts[prefix] += 1
    if not counts:
        return tensors
    most = max(counts.values())
    prefix = min((each for each, count in counts.items() if count == most), key=len)
    outer = prefix[: -len(base) - 1] if base and f".{prefix}".endswith(f".{base}.") else prefix
    if not outer:
        return tensors
    return {name.removeprefix(outer): each for name, each in tensors.items()}


def contradiction(
    tensors: Mapping[str, Tensor], expected: Mapping[str, Tensor], base: str
) -> str | None:
    """Return what is wrong with the first tensor of another shape than expected, or None.

    Args:
        tensors: By the file's names.
        expected: By the names of the class.
        base: As for `aligned`.
    """
    shapes = {_without(name, base): tuple(each.shape) for name, each in expected.items()}
    for name, tensor in tensors.items():
        wanted = shapes.get(_without(name, base))
        if wanted is not None and wanted != tuple(tensor.shape):
            return shapes_differ(name, tensor.shape, wanted)
    return None


def shapes_differ(name: str, found: Iterable[int], wanted: Iterable[int]) -> str:
    """Return the sentence that says that a tensor has another shape than settings ask for."""
    return (
        f"{printable(name)} has the shape {list(found)} in the file and {list(wanted)} by the "
        "settings"
    )


def _without(name: str, base: str) -> str:
    return name.removeprefix(f"{base}.") if base else name


def _prefixes(name: str) -> list[str]:
    """Return "" and every beginning of a name that ends in a dot."""
    return ["", *(name[: place + 1] for place, char in enumerate(name) if char == ".")]


class NoClassError(Exception):
    """transformers has no class for it that takes tokens; the message is one plain line."""


NOT_TAKEN = "ElectraForPreTraining"
"""Its output is a number for each token, which is no logit of anything."""


def make_config(settings: Mapping[str, Any]) -> PreTrainedConfig:
    """Return transformers' config of settings, of which none that names code is followed.

    Raises:
        NoClassError: It does not know the architecture, or cannot read the settings.
        UnfitError: They ask for more layers than a model has.
    """
    model_type = settings["model_type"]
    if model_type not in transformers.CONFIG_MAPPING:
        version = transformers.__version__
        raise NoClassError(
            f"transformers {version} does not know the architecture {printable(model_type)!r}"
        )
    try:
        safe = _decode_floats(without_unfollowed(dict(settings)))
        names = safe.get("architectures")
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            safe.pop("architectures", None)  # some versions of transformers validate it
        config: PreTrainedConfig = transformers.CONFIG_MAPPING[model_type].from_dict(safe)
    except Exception as error:  # noqa: BLE001 - settings may be of any type
        raise NoClassError(
            f"its settings are not those of {model_type}: {printable(one_line(error), 200)}"
        ) from None
    check_layers(config)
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


def classes_for(config: PreTrainedConfig) -> list[type[PreTrainedModel]]:
    """Return the classes to try: the one that the config names, then with a head, then without.

    Raises:
        NoClassError: None of them takes text, images or sounds alone.
    """
    kind = type(config)
    names = config.architectures if isinstance(config.architectures, list) else []
    named = [getattr(transformers, str(name), None) for name in names]
    tasks: tuple[str, ...] = DECODERS if getattr(config, "is_decoder", False) else ENCODERS
    if getattr(config, "is_encoder_decoder", False):
        tasks = ANSWERS
    mappings: list[Any] = [getattr(transformers, f"MODEL_{task}MAPPING") for task in tasks]
    tried = [*named, *(mapping.get(kind, None) for mapping in mappings)]
    fitting = [each for each in tried if _is_class_for(each, kind)]
    if several := [each for each in named if isinstance(each, type) and _takes_several(each)]:
        raise NoClassError(f"{several[0].__name__} takes several kinds of input at once")
    if not fitting:
        raise NoClassError(f"{config.model_type} takes neither text nor images nor sounds alone")
    return list(dict.fromkeys(fitting))


ENCODERS = (
    "FOR_MASKED_LM_",
    "FOR_CAUSAL_LM_",
    "FOR_IMAGE_CLASSIFICATION_",
    "FOR_CTC_",
    "",
)
"""Heads to try, by their names in transformers' mappings; the last is none."""
DECODERS = ("FOR_CAUSAL_LM_", "FOR_MASKED_LM_", "")
ANSWERS = (
    "FOR_SEQ_TO_SEQ_CAUSAL_LM_",
    "FOR_SPEECH_SEQ_2_SEQ_",
    "FOR_OBJECT_DETECTION_",
    "",
)
TAKEN = ("input_ids", "pixel_values", "input_features", "input_values")
"""Main arguments of models that can be run."""


def _is_class_for(candidate: Any, config_class: type) -> bool:
    return (
        isinstance(candidate, type)
        and issubclass(candidate, PreTrainedModel)
        and candidate.config_class is config_class
        and candidate.__name__ != NOT_TAKEN
        and candidate.main_input_name in TAKEN
    )


def _takes_several(candidate: type) -> bool:
    """Whether a model wants text and images, or the like, at once."""
    accepted = inspect.signature(getattr(candidate, "forward", dict)).parameters
    return sum(name in accepted for name in TAKEN) > 1


MOST_GROWTH = 4
SLACK = 2**26
"""A model may have this many numbers more than `MOST_GROWTH` times those of its file."""
LAYERS = (
    "num_hidden_layers",
    "n_layer",
    "n_layers",
    "num_layers",
    "num_experts",
    "num_local_experts",
    "n_routed_experts",
)
MOST_LAYERS = 2000


class UnfitError(Exception):
    """The tensors do not fit the settings; the message says which."""


def missing_library(error: ImportError) -> UserError:
    """Return the error for a model that transformers builds with a library that is not there."""
    found = re.search(r"requires the (\S+) library", str(error))
    name = found[1] if found else error.name
    if not name:
        return UserError(f"the model needs another library: {printable(one_line(error), 200)}")
    return UserError(f"the model needs the library {name}", f"pip install {name}")


def check_layers(config: PreTrainedConfig) -> None:
    """Refuse settings of more layers or experts than a model has.

    Raises:
        UnfitError: They ask for more.
    """
    for name in LAYERS:
        value = getattr(config, name, None)
        if isinstance(value, int) and value > MOST_LAYERS:
            raise UnfitError(f"it says {name} {value:,}")


def check_numbers(expected: Mapping[str, Tensor], held: int) -> None:
    """Refuse a model far larger than its file.

    Raises:
        UnfitError: It is.
    """
    wanted = sum(each.numel() for each in expected.values())
    if wanted > MOST_GROWTH * held + SLACK:
        raise UnfitError(f"it asks for {wanted:,} numbers, and the file holds {held:,}")


def expected_tensors(cls: type[PreTrainedModel], config: PreTrainedConfig) -> dict[str, Tensor]:
    """Return the tensors that a class has, without numbers.

    Raises:
        UnfitError: No model can be made of the settings.
    """
    try:
        with torch.device("meta"):
            return dict(cls(config).state_dict())
    except ImportError as error:
        raise missing_library(error) from None
    except Exception as error:  # noqa: BLE001 - settings may be anything
        raise UnfitError(f"no model can be built: {printable(one_line(error), 200)}") from None

"""Give a checkpoint the torchvision or timm model that its tensors belong to."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.loading.checkpoint import (
    Checkpoint,
    ModelIdentification,
    ModuleSource,
    PreprocessingNote,
    count_tensor_bytes,
)
from mlscale.quant.loading.configs import read_adjacent_settings
from mlscale.quant.loading.tensor_names import describe_shape_mismatch, find_wrapper_prefix
from mlscale.quant.loading.vision.catalog import find_catalog_match
from mlscale.quant.loading.vision.class_names import find_class_labels
from mlscale.quant.loading.vision.libraries import (
    ARCHITECTURE_PATTERN,
    MissingLibraryError,
    VisionArchitecture,
    build_model,
    create_model,
    create_transform,
    find_head,
)

if TYPE_CHECKING:
    from mlscale.quant.loading.contents import CheckpointContents

FACTORY_HINT = "build the module with --model-factory FILE.py:FUNCTION"
TIMM_TRAINING_KEYS = frozenset({"model", "aug_splits", "model_ema_decay"})
"""Arguments that identify a checkpoint of timm's `train.py`."""
TIMM_FORWARD_KEYS = ("model_kwargs", "gp", "bn_eps")
"""Its arguments that can change the forward pass, but not the shapes."""


class ArchitectureMismatchError(UserError):
    """A checkpoint has other tensors than an architecture, or a head that cannot be inferred."""


def is_vision_architecture(name: str) -> bool:
    """Return whether a value of `--base-model` is "torchvision/NAME" or "timm/NAME"."""
    return bool(ARCHITECTURE_PATTERN.fullmatch(name)) and not Path(name).exists()


def build_named_architecture(contents: CheckpointContents, name: str) -> Checkpoint:
    """Build the model of `--base-model`, or return only the weights if its library is missing.

    Raises:
        UserError: The library has no such model, or the weights do not fit it.
    """
    checkpoint = Checkpoint(
        path=contents.path,
        kind=contents.kind,
        family=None,
        model=None,
        state=contents.tensors.weights,
        config=None,
        tokenizer=None,
        why_no_model="",
        weights_note=contents.weights_note,
        notes=contents.notes,
        dtype=contents.dtype,
    )
    try:
        return _attach_model(checkpoint, contents, name, "given by --base-model")
    except MissingLibraryError as error:
        return _without_model(checkpoint, name, f"--base-model {name} cannot be built", error)


def identify_vision_model(checkpoint: Checkpoint, contents: CheckpointContents) -> Checkpoint:
    """Attach a model to a checkpoint without one, or say why its best match is not used."""
    folder = contents.path if contents.path.is_dir() else contents.path.parent
    settings = read_adjacent_settings(folder)
    if "pretrained_cfg" in settings:  # a timm repository
        source = "config.json"
        name = f"timm/{settings.get('architecture')}"
        changes = []
    elif args := _get_timm_training_args(contents):
        source = "the checkpoint's args entry"
        name = f"timm/{args['model']}"
        changes = [key for key in TIMM_FORWARD_KEYS if args.get(key)]
    else:
        return _identify_by_shapes(checkpoint, contents)
    if changes:
        reason = f"{source} changes {name} with {', '.join(changes)}; {FACTORY_HINT}"
        return replace(checkpoint, why_no_model=reason, likely_architecture=name)
    try:
        return _attach_model(checkpoint, contents, name, f"named in {source}", settings)
    except UserError as error:
        # Shapes alone would select the architecture without the changes of `model_args`.
        if isinstance(error, MissingLibraryError) or settings.get("model_args"):
            return _without_model(checkpoint, name, f"{source} names {name}", error)
        checkpoint = checkpoint.with_notes(f"{source} is not used: {error.message}")
    return _identify_by_shapes(checkpoint, contents)


def _get_timm_training_args(contents: CheckpointContents) -> Mapping[str, Any]:
    return contents.settings if contents.settings.keys() >= TIMM_TRAINING_KEYS else {}


def _identify_by_shapes(checkpoint: Checkpoint, contents: CheckpointContents) -> Checkpoint:
    match = find_catalog_match({name: x.shape for name, x in contents.tensors.weights.items()})
    if match is None:
        return checkpoint
    first = match.equivalent[0]
    if match.is_ambiguous:
        reason = (
            f"the tensors fit {format_name_list(match.equivalent, 3)}, but also "
            f"{format_name_list(match.variants, 4)}, with a different forward pass; name the "
            f"right one, e.g. with --base-model {first}"
        )
        return replace(checkpoint, why_no_model=reason, likely_architecture=first)
    errors: list[UserError] = []
    for name in match.equivalent:  # only one of the two libraries may be installed
        try:
            built = _attach_model(checkpoint, contents, name, "matched by tensor names and shapes")
        except UserError as error:
            errors.append(error)
            continue
        if not match.variants:
            return built
        return built.with_notes(
            f"assuming {name}; the tensors also fit {format_name_list(match.variants, 4)}, with "
            "a different forward pass, which --base-model selects"
        )
    return _without_model(checkpoint, first, f"the tensors match {first}", errors[0])


def _without_model(checkpoint: Checkpoint, name: str, finding: str, error: UserError) -> Checkpoint:
    reason = f"{finding}, but {error.message}; {error.hint or FACTORY_HINT}"
    return replace(checkpoint, why_no_model=reason, likely_architecture=name)


def _attach_model(
    checkpoint: Checkpoint,
    contents: CheckpointContents,
    name: str,
    method: str,
    settings: Mapping[str, Any] | None = None,
) -> Checkpoint:
    tensors = contents.tensors
    stored = {**tensors.weights, **tensors.buffers, **tensors.integers}
    settings = settings or {}
    model_args = settings.get("model_args") or {}
    if not isinstance(model_args, dict):
        raise UserError("its model_args is not a JSON object")
    with torch.random.fork_rng(devices=[]):
        model = create_model(name, model_args=model_args)
        prefix = find_wrapper_prefix(stored, model.state_dict())
        state = {key.removeprefix(prefix): x for key, x in stored.items() if key.startswith(prefix)}
        architecture = replace(_infer_head(name, model, state), model_args=model_args)
        unused = [key for key in stored if not key.startswith(prefix)]
        if matrices := [key for key in unused if key.endswith("weight") and stored[key].dim() > 1]:
            raise ArchitectureMismatchError(
                f"it is part of a larger module, which also has {format_name_list(matrices, 2)}",
                FACTORY_HINT,
            )
        if architecture != VisionArchitecture(name, model_args=model_args):
            model = build_model(architecture)
    _load_state(model.eval(), state, name)
    data_config = settings.get("pretrained_cfg") or {}
    training_args = _get_timm_training_args(contents)
    make_transform = functools.partial(create_transform, name, model, data_config, training_args)
    transform, preprocessing = make_transform()
    check_forward(model, transform, name)
    # The position embeddings of a ViT fit only one size.
    has_fixed_size = hasattr(model, "image_size") or (
        getattr(model, "pretrained_cfg", {}).get("fixed_input_size")
    )
    labels = find_class_labels(architecture, model, settings)

    notes = [*contents.notes, describe_preprocessing(name, preprocessing)]
    if architecture.head_layer:
        notes.append(
            f"assuming that the head applies only the linear layer {architecture.head_layer}"
        )
    if prefix:
        ignored = f"; ignored {format_name_list(unused, 3)}" if unused else ""
        notes.append(f"loaded the tensors under the prefix {format_name_list([prefix])}{ignored}")
    return replace(
        checkpoint,
        family=name,
        model=model,
        state={key: x for key, x in model.state_dict().items() if x.is_floating_point()},
        config=None,
        why_no_model="",
        notes=tuple(notes),
        identification=ModelIdentification(base_model=name, base_model_method=method),
        unused_tensors={key: contents.stored[key] for key in unused},
        module=ModuleSource(
            build=functools.partial(build_model, architecture),
            prefix=prefix,
            architecture=architecture,
            transform=transform,
            make_transform=make_transform,
            records_image_size=bool(has_fixed_size or training_args or "input_size" in data_config),
            label_names=labels.names,
            wordnet_ids=labels.wordnet_ids,
            num_stored_bytes=count_tensor_bytes(state.values()),
        ),
    )


def describe_preprocessing(name: str, preprocessing: str) -> PreprocessingNote:
    """Return the note on the preprocessing that `create_transform` describes."""
    return PreprocessingNote(
        f"images are preprocessed as for {name}: {preprocessing}; if the model was trained with "
        f"other preprocessing, pass --image-size, or {FACTORY_HINT}"
    )


def check_forward(model: nn.Module, transform: Callable[[Any], Tensor], name: str) -> None:
    """Run one image. Layers without weights, such as the pooling in a new head, may be missing."""
    from PIL import Image

    try:
        with torch.no_grad():
            model(transform(Image.new("RGB", (64, 64)))[None])
    except Exception as error:  # noqa: BLE001 - the libraries check shapes with any exception
        reason = sanitize_for_display(summarize_error(error), 160)
        raise ArchitectureMismatchError(
            f"{name} does not run with these weights ({reason})", FACTORY_HINT
        ) from None


def _infer_head(name: str, model: nn.Module, state: Mapping[str, Tensor]) -> VisionArchitecture:
    """Describe a head of one layer or none. The activations between more layers are not stored."""
    head, layer = find_head(model)
    keys = {key for key in state if key.startswith(f"{head}.")}
    if not keys:
        return VisionArchitecture(name, num_classes=0)
    owner = min(keys).rpartition(".")[0]
    weight = state.get(f"{owner}.weight")
    if weight is None or weight.dim() < 2 or not keys <= {f"{owner}.weight", f"{owner}.bias"}:
        raise ArchitectureMismatchError(
            f"its head {head} has several layers, whose activation functions are not stored",
            FACTORY_HINT,
        )
    if keys == {key for key in model.state_dict() if key.startswith(f"{layer}.")}:
        return VisionArchitecture(name, len(weight))
    return VisionArchitecture(name, len(weight), owner, has_bias=f"{owner}.bias" in keys)


def _load_state(model: nn.Module, state: Mapping[str, Tensor], name: str) -> None:
    """Load all tensors. Only integer buffers, which old checkpoints lack, may be missing."""
    expected = model.state_dict()  # Its version metadata is required by MNASNet.
    missing = [key for key, x in expected.items() if key not in state and x.is_floating_point()]
    unexpected = [key for key, x in state.items() if key not in expected and x.is_floating_point()]
    problems = [
        describe_shape_mismatch(key, state[key].shape, tensor.shape)
        for key, tensor in expected.items()
        if key in state and state[key].shape != tensor.shape
    ]
    for label, keys in (("unexpected keys", unexpected), ("missing keys", missing)):
        if keys:
            problems.insert(0, f"{label}: {format_name_list(keys, 3)}")
    if problems:
        raise ArchitectureMismatchError(
            f"the checkpoint does not fit {name}: {problems[0]}",
            f"name the model that it was trained from, or {FACTORY_HINT}",
        )
    expected.update({key: materialize(x) for key, x in state.items() if key in expected})
    model.load_state_dict(expected)

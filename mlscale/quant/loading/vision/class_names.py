"""The class names of a timm model.

Most repositories of timm list none, and timm then takes those of the ImageNet subset with as many
classes. Class 985 of `timm/resnet18.a1_in1k` is "daisy", and its WordNet ID is "n11939491".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from mlscale.quant.loading.vision.libraries import VisionArchitecture, import_library


class ClassLabels(NamedTuple):
    """The name of each class, and the WordNet IDs by which ImageNet names its directories."""

    names: tuple[str, ...] = ()
    wordnet_ids: tuple[str, ...] = ()


def find_class_labels(
    architecture: VisionArchitecture, model: Any, settings: Mapping[str, Any]
) -> ClassLabels:
    """Return the labels that a model's `config.json` lists or implies; empty if it has none."""
    stated = settings.get("pretrained_cfg") or {}
    names = settings.get("label_names") or stated.get("label_names") or stated.get("labels")
    num_classes = architecture.num_classes
    if isinstance(names, dict):  # by index, and possibly with gaps
        return ClassLabels(tuple(str(names.get(str(index), "")) for index in range(num_classes)))
    if isinstance(names, list):
        return ClassLabels(tuple(map(str, names)))
    # Fine-tuning often keeps the default of 1,000 outputs, so the size of the head is no evidence
    # without timm's config or the tag of pretrained weights.
    is_tagged = "." in architecture.name
    if not architecture.name.startswith("timm/") or not (stated or is_tagged):
        return ClassLabels()
    data = import_library(architecture.name).data
    subset = data.infer_imagenet_subset({"num_classes": num_classes})
    if not subset or (model.pretrained_cfg | stated).get("num_classes") != num_classes:
        return ClassLabels()
    imagenet = data.ImageNetInfo(subset)
    return ClassLabels(tuple(imagenet.label_descriptions()), tuple(imagenet.label_names()))

"""Image classification on a directory of class subdirectories, or on a saved or Hub dataset."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.utils.data import Subset

from mlscale.core.data.copies import select_without_copies
from mlscale.core.data.holdout import HELD_OUT_FRACTION, SplitKeys, assign_splits
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.labeled.files import find_split_directories
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.resolve import check_disjoint
from mlscale.core.data.saved_datasets import is_dataset_dict
from mlscale.core.data.source import hash_texts
from mlscale.core.errors import UserError
from mlscale.core.training.task import Task
from mlscale.supervised.data.labeled_images import (
    HUB_OFFLINE_HINT,
    ImageSplit,
    ImageSplits,
    open_image_splits,
)
from mlscale.supervised.tasks.options import TaskOptions, needs_validation
from mlscale.supervised.tasks.pretrained.base import (
    SPLIT_BY_CONTENT,
    PretrainedTask,
    check_test_classes,
    describe_data,
)

if TYPE_CHECKING:
    from mlscale.supervised.tasks.pretrained.models import PretrainedModel


class ProcessedImages:
    """A dataset of images that are resized and normalized by the model's image processor."""

    def __init__(self, split: ImageSplit, processor: Any, class_ids: Mapping[str, int]) -> None:
        self._read = split.read
        self._processor = processor
        self.targets = [class_ids[label] for label in split.labels]

    def __len__(self) -> int:
        """Return the number of images."""
        return len(self.targets)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        """Return the model's keyword arguments for one image."""
        processed = self._processor(self._read(index), return_tensors="pt")
        label = torch.tensor(self.targets[index])
        return {"pixel_values": processed["pixel_values"][0], "labels": label}


def build_image_classification_task(
    model: PretrainedModel,
    objective: str,
    data: str,
    options: TaskOptions,
    max_train_samples: int | None,
) -> PretrainedTask:
    """List the images, and give the model a head for their classes.

    Raises:
        UserError: The images are unavailable, or there are fewer than two classes.
    """
    train_split, test_split, validation_split = _open_splits(data, options)
    splits = [train_split] if test_split is None else [train_split, test_split]
    classes = list(dict.fromkeys(name for split in splits for name in split.classes))
    if len(classes) < 2:
        raise UserError(f"{data} has only one class of images", HUB_OFFLINE_HINT)
    notes = [] if test_split is None else check_test_classes(train_split.labels, test_split.labels)
    if validation_split is not None and not set(validation_split.labels).issubset(classes):
        validation_split = None
    model.config.problem_type = "single_label_classification"
    class_ids = model.set_classes(classes)
    processor = model.load_image_processor()
    train: Any = ProcessedImages(train_split, processor, class_ids)
    positions, image_classes = train_split.list_split_keys()
    if test_split is None:
        assignment = assign_splits(positions, test=HELD_OUT_FRACTION, classes=image_classes)
        if "test" not in assignment.splits:
            raise UserError(
                f"{data} has too few distinct images per class to hold out a test set",
                "add images, or pass --test-data",
            )
        notes += assignment.notes
        test: Any = Subset(train, assignment.select(range(len(train)), "test"))
        indices = assignment.select(range(len(train)), "train")
        contents = _describe_images(train_split.labels, positions)
        test_contents = assignment.select(contents, "test")
        source = describe_data(data, contents, "the class of each image, and a hash of its file")
    else:
        test = ProcessedImages(test_split, processor, class_ids)
        held_out = list(test_split.list_split_keys().positions)
        test_contents = _describe_images(test_split.labels, held_out)
        if validation_split is not None and needs_validation(options):
            held_out += validation_split.list_split_keys().positions
        indices, copy_notes = select_without_copies(positions, held_out, image_classes)
        notes += copy_notes
        labels = [*(train_split.labels[index] for index in indices), *test_split.labels]
        source = describe_data(data, labels, "the class of each image; no pixels")
    train = Subset(train, indices)
    list_split_keys = functools.partial(
        SplitKeys,
        [positions[index] for index in indices],
        [[train_split.labels[index]] for index in indices],
    )
    validation: Any = validation_split and ProcessedImages(validation_split, processor, class_ids)
    definition = Task(functools.partial(model.build, objective), train, test, validation=validation)
    note = f"{len(train):,} training and {len(test):,} test images with {len(classes):,} classes"
    selection = SPLIT_BY_CONTENT if test_split is None else "default"
    return PretrainedTask(
        definition,
        processor,
        source,
        [*notes, note],
        selection,
        list_split_keys=list_split_keys,
        test_digest=hash_texts(sorted(test_contents)),
    )


def _open_splits(data: str, options: TaskOptions) -> ImageSplits:
    splits = open_image_splits(data, options.label_column)
    if options.test_data is None:
        return splits
    # The validation split is not used, because `--test-data` may name it.
    return ImageSplits(
        splits.train, open_test_images(data, options.test_data, options.label_column)
    )


def _describe_images(labels: Sequence[str], positions: Sequence[float]) -> list[str]:
    return [f"{label}\t{position!r}" for label, position in zip(labels, positions, strict=True)]


def open_test_images(data: str, test_data: str, label_column: str | None) -> ImageSplit:
    """Return the images of `--test-data`: its held-out split, or all if it has no splits."""
    images, held_out, _ = open_image_splits(test_data, label_column)
    path = Path(test_data)
    if test_data.startswith(HUB_PREFIX):
        has_splits = parse_dataset_spec(test_data).split is None
    else:
        has_splits = (
            is_dataset_dict(path) or find_split_directories(path).get("train", path) != path
        )
    if has_splits and held_out is None:
        raise UserError(f"--test-data {test_data} has no labeled validation or test split")
    if has_splits and held_out is not None:
        return held_out
    train = find_split_directories(Path(data)).get("train", Path(data))
    check_disjoint([train], [path], "--test-data")
    return images

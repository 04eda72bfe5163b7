"""Image classification on a directory of class subdirectories, or on a saved or Hub dataset."""

from __future__ import annotations

import functools
import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from PIL.Image import Image
from torch.utils.data import Subset

from mlscale.core.data.binary_tables import read_arrow_schema
from mlscale.core.data.hub import load_hub_split, parse_dataset_spec
from mlscale.core.data.image_folder import list_images, read_rgb_image
from mlscale.core.data.labeled.files import find_split_directories
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.resolve import check_disjoint, resolve_dataset
from mlscale.core.data.saved_datasets import is_dataset_dict, is_saved_dataset, list_saved_shards
from mlscale.core.data.splits import SPLIT_ALIASES
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_inputs
from mlscale.core.seeding import make_rng
from mlscale.core.tasks.definition import Task
from mlscale.core.tasks.pretrained.base import (
    HELD_OUT_FRACTION,
    PretrainedTask,
    check_test_classes,
    describe_data,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor

    from mlscale.core.tasks.options import TaskOptions
    from mlscale.core.tasks.pretrained.models import PretrainedModel

HUB_TEST_SPLITS = SPLIT_ALIASES["test"] + SPLIT_ALIASES["dev"]
HUB_OFFLINE_HINT = "pass a directory with one subdirectory of images per class"


@dataclass(frozen=True, eq=False)
class ImageSplit:
    """Labeled images that are decoded on access.

    Args:
        read: Decodes the image with a given index.
        labels: The class name of each image.
        classes: All class names, in order.
    """

    read: Callable[[int], Image]
    labels: Sequence[str]
    classes: Sequence[str]


class ProcessedImages:
    """A dataset of images that are resized and normalized by the model's image processor."""

    def __init__(self, split: ImageSplit, processor: Any, class_ids: Mapping[str, int]) -> None:
        self._read, self._processor = split.read, processor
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
    model: PretrainedModel, objective: str, data: str, options: TaskOptions, max_train: int | None
) -> PretrainedTask:
    """List the images, and give the model a head for their classes.

    Raises:
        UserError: The images are unavailable, or there are fewer than two classes.
    """
    train_split, test_split = _open_splits(data, options.label_column)
    if options.test_data is not None:
        test_split = _open_test_data(data, options.test_data, options.label_column)
    splits = [train_split] if test_split is None else [train_split, test_split]
    classes = list(dict.fromkeys(name for split in splits for name in split.classes))
    if len(classes) < 2:
        raise UserError(f"{data} has only one class of images", HUB_OFFLINE_HINT)
    notes = [] if test_split is None else check_test_classes(train_split.labels, test_split.labels)
    model.config.problem_type = "single_label_classification"
    class_ids, processor = model.set_classes(classes), model.load_image_processor()
    train: Any = ProcessedImages(train_split, processor, class_ids)
    if test_split is None:
        order = make_rng(0, "held-out images").permutation(len(train))
        num_test = max(1, int(HELD_OUT_FRACTION * len(train)))
        test: Any = Subset(train, np.sort(order[:num_test]).tolist())
        train = Subset(train, np.sort(order[num_test:]).tolist())
    else:
        test = ProcessedImages(test_split, processor, class_ids)
    definition = Task(model=functools.partial(model.build, objective), train=train, test=test)
    labels = (label for split in splits for label in split.labels)
    note = f"{len(train):,} training and {len(test):,} test images with {len(classes):,} classes"
    source = describe_data(data, labels, "the class of each image; no pixels")
    return PretrainedTask(definition, processor, source, [*notes, note])


def _open_test_data(data: str, test_data: str, label_column: str | None) -> ImageSplit:
    """Return the images of `--test-data`: its held-out split, or all if it has no splits."""
    images, held_out = _open_splits(test_data, label_column)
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


def _open_splits(data: str, label_column: str | None) -> tuple[ImageSplit, ImageSplit | None]:
    """Return the training images, and the test or validation images if there are any."""
    if data.startswith(HUB_PREFIX):
        return _open_hub_splits(data, label_column)
    if is_saved_dataset(Path(data)):
        return _open_saved_splits(Path(data), label_column)
    directories = find_split_directories(Path(data))
    if not directories:
        raise UserError(f"{data} is not a directory of image classes", HUB_OFFLINE_HINT)
    # A test directory without class subdirectories is unlabeled.
    candidates = [directories.get("test"), directories.get("dev")]
    test_dir = next((path for path in candidates if path and any(path.glob("*/*"))), None)
    return _open_folder(directories["train"]), None if test_dir is None else _open_folder(test_dir)


def _open_folder(directory: Path) -> ImageSplit:
    track_inputs([directory])
    folder = list_images(directory)
    labels = [folder.classes[label] for label in folder.labels_N]
    return ImageSplit(lambda index: read_rgb_image(folder.paths[index]), labels, folder.classes)


def _open_hub_splits(data: str, label_column: str | None) -> tuple[ImageSplit, ImageSplit | None]:
    spec = parse_dataset_spec(data)
    loaded = load_hub_split(spec.repository, spec.config, spec.split, HUB_OFFLINE_HINT)
    loaded = loaded if spec.split is None else {"train": loaded}
    return _select_splits(loaded, spec.repository, spec.column, label_column)


def _open_saved_splits(
    path: Path, label_column: str | None
) -> tuple[ImageSplit, ImageSplit | None]:
    """Open a directory written by `save_to_disk`."""
    import datasets  # type: ignore[import-untyped]

    loaded: dict[str, Any] = {}
    for name, (directory,) in resolve_dataset(path).shards.items():
        shards = list_saved_shards(directory)
        track_inputs(shards)
        for shard in shards:
            read_arrow_schema(shard)  # reports a corrupt file as a user error
        loaded["validation" if name == "dev" else name] = datasets.load_from_disk(str(directory))
    return _select_splits(loaded, str(path), None, label_column)


def _select_splits(
    loaded: Mapping[str, Any], name: str, image_column: str | None, label_column: str | None
) -> tuple[ImageSplit, ImageSplit | None]:
    """Return the training split and the first labeled test split of a `DatasetDict`."""
    if "train" not in loaded:
        raise UserError(f"{name} has no split 'train'", f"splits: {', '.join(loaded)}")
    open_split = functools.partial(
        _open_hub_split, name=name, image_column=image_column, label_column=label_column
    )
    train = open_split(loaded["train"])
    if train is None:
        raise UserError(f"{name} contains training images without a label")
    tests = (open_split(loaded[split]) for split in HUB_TEST_SPLITS if split in loaded)
    return train, next((split for split in tests if split is not None), None)


def _open_hub_split(
    rows: Any, name: str, image_column: str | None, label_column: str | None
) -> ImageSplit | None:
    """Wrap a split of a Hub dataset, or return None if its labels are not public."""
    import datasets

    image_column = _find_column(rows, name, image_column, datasets.Image, "image")
    label_column = _find_column(rows, name, label_column, datasets.ClassLabel, "class label")
    classes, label_ids = rows.features[label_column].names, rows[label_column][:]
    if any(label is None or label < 0 for label in label_ids):
        return None
    files = rows.select_columns([image_column]).cast_column(
        image_column, datasets.Image(decode=False)
    )

    def read(index: int) -> Image:
        file = files[index][image_column]
        content = Path(file["path"]) if file["bytes"] is None else io.BytesIO(file["bytes"])
        return read_rgb_image(content, name=f"image {index:,} of {name}")

    return ImageSplit(read, [classes[label] for label in label_ids], classes)


def _find_column(rows: Any, name: str, requested: str | None, feature: type, role: str) -> str:
    columns = [column for column, kind in rows.features.items() if isinstance(kind, feature)]
    if requested in columns or (requested is None and len(columns) == 1):
        return requested or str(columns[0])
    if requested is None and columns:
        flag = "hf:ID::SPLIT:COLUMN" if role == "image" else "--label-column"
        raise UserError(
            f"{name} has several {role} columns: {', '.join(columns)}", f"choose one with {flag}"
        )
    named = "" if requested is None else f" named {requested!r}"
    raise UserError(f"{name} has no {role} column{named}", f"columns: {', '.join(rows.features)}")

"""The accuracy of an image classifier on a directory with one subdirectory per class.

With the labels ("tench, Tinca tinca", "goldfish", "great white shark"):

    goldfish/, Tinca_tinca/    classes 1 and 0, by name
    a/, b/, c/                 classes 0, 1 and 2, in the order of torchvision's `ImageFolder`
    a/, b/                     an error that asks for `--task-classes`
    a/, b/, goldfish/          the same, because the order contradicts a name
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from torch import Tensor

from mlscale.core.data.image_folder import IMAGE_SUFFIXES
from mlscale.core.data.source import DataSource
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.report.numbers import format_count, format_percent
from mlscale.core.runs.reporter import WarningNote
from mlscale.quant.calibration.images import check_image_size, make_image_preprocessor, read_image
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.rows import TaskKind
from mlscale.quant.quantize.tasks import folders
from mlscale.quant.quantize.tasks.base import TaskModel
from mlscale.quant.quantize.tasks.decisions import Classes, count_correct
from mlscale.quant.quantize.tasks.examples import TaskExample
from mlscale.quant.quantize.tasks.predictions import ExampleScores, PredictionTask

TASK_IMAGE_SUFFIXES = (*sorted(IMAGE_SUFFIXES), ".pgm", ".tif", ".tiff")
"""Those of `ImageFolder`."""
CLASSES_HINT = (
    "pass --task-classes FILE with one line per output of the model, which has the name of its "
    "directory; or name the directories after the model's labels"
)


@dataclass(frozen=True, slots=True)
class _ImageFiles:
    """Images that are decoded when they are read."""

    directory: Path
    names: Sequence[str]
    classes: dict[str, int]
    preprocess: Callable[[Any], Tensor]

    def __len__(self) -> int:
        return len(self.names)

    def __iter__(self) -> Iterator[TaskExample]:
        for name in self.names:
            with pause_file_tracking():
                image = read_image(self.directory / name)
            yield TaskExample(
                {"pixel_values": self.preprocess(image)}, self.get_label(name), texts=(name,)
            )

    def get_label(self, name: str) -> int:
        return self.classes[name.partition("/")[0]]


class ImageTask(PredictionTask):
    """Top-1 accuracy on image files.

    Attributes:
        chance_accuracy: Accuracy of random guessing, if the classes were matched by order.
    """

    kind: ClassVar[TaskKind] = "images"
    chunk_size: ClassVar[int] = 8
    chance_accuracy = 0.0

    def measure(self, original: TaskModel) -> ExampleScores:
        """Score each image, and warn if the order of the classes is evidently not the model's."""
        scores = super().measure(original)
        accuracy = count_correct(scores.decisions).mean()
        if accuracy < min(2 * self.chance_accuracy, (1 + self.chance_accuracy) / 2 - 0.15):
            self.notes.append(
                WarningNote(
                    f"the original model's accuracy of {format_percent(accuracy)} is near chance, "
                    "so its classes may have another order; --task-classes FILE lists them"
                )
            )
        return scores


def list_class_labels(checkpoint: Checkpoint) -> list[str]:
    """Return an image classifier's label for each output, or "" if unnamed; [] for other models."""
    model: Any = checkpoint.model
    module = checkpoint.module
    if module is None:
        if "ForImageClassification" not in type(model).__name__:
            return []
        return [str(model.config.id2label[index]) for index in range(model.config.num_labels)]
    num_classes = module.architecture.num_classes if module.architecture else 0
    has_names = len(module.label_names) == num_classes
    return list(module.label_names) if has_names else [""] * num_classes


def read_image_task(path: Path, checkpoint: Checkpoint, classes_file: Path | None) -> ImageTask:
    """List the images of a directory, or of its held-out split, and give each its class.

    Raises:
        UserError: There are no class directories, or their classes are unknown.
    """
    if not path.is_dir():
        raise UserError(
            f"--task {path} is not a directory", "pass a directory with one subdirectory per class"
        )
    splits = [
        item for item in folders.list_subdirectories(path) if folders.list_subdirectories(item)
    ]
    directory, notes = folders.select_held_out_split(path, splits)
    files = folders.list_files(directory)
    names = [name for name in files if "/" in name and name.lower().endswith(TASK_IMAGE_SUFFIXES)]
    if not names:
        raise UserError(
            f"{directory} has no subdirectories with images",
            "--task needs one subdirectory per class; pass unlabeled images with --images",
        )
    unused = sorted(set(files).difference(names))
    notes += folders.describe_unused_files(directory, unused, "not an image of a class")

    labels = list_class_labels(checkpoint)
    if classes_file is not None:
        labels = _read_class_names(classes_file, len(labels))
    used = sorted({name.partition("/")[0] for name in names})
    classes = match_by_name(used, labels)
    if classes_file is None and checkpoint.module is not None:
        classes |= match_by_name(used, checkpoint.module.wordnet_ids)
    is_ordered = len(classes) < len(used)
    if is_ordered and classes_file is not None:
        unknown = format_name_list(name for name in used if name not in classes)
        raise UserError(f"{classes_file} has no line, or several, for the directories {unknown}")
    if is_ordered:
        # An empty directory still takes an index in `ImageFolder`.
        everything = [item.name for item in folders.list_subdirectories(directory)]
        ordered = everything if len(everything) == len(labels) else used
        classes = _match_by_order(directory, ordered, labels, classes)
        notes.append(
            f"the {len(classes):,} directories of {directory} are the model's classes in the "
            f"order of ImageFolder: {format_name_list(classes, 4)}"
        )
    else:
        notes.append(
            f"the directories of {directory} are matched by name to {len(classes):,} of the "
            f"{len(labels):,} labels of {classes_file or 'the model'}"
        )

    preprocess = make_image_preprocessor(checkpoint)
    with pause_file_tracking():
        check_image_size(checkpoint, (directory / name for name in names), preprocess)
    images = _ImageFiles(directory, names, classes, preprocess)
    source = DataSource(
        name=f"images in {directory.name or directory}",
        origin=directory.as_posix(),
        sha256=folders.hash_files(directory, ((name, images.get_label(name)) for name in names)),
        hashed="the name, size and class of each file",
        usage={"classes": "in the order of ImageFolder" if is_ordered else "by name"},
    )
    directories = {index: name for name, index in classes.items()}
    class_names = [
        directories.get(index, label or str(index)) for index, label in enumerate(labels)
    ]
    task = ImageTask(images, Classes("classification", class_names), source.to_json(), notes)
    if is_ordered:
        task.chance_accuracy = 1 / len(labels)
    return task


def match_by_name(directories: Sequence[str], labels: Sequence[str]) -> dict[str, int]:
    """Return the class of each directory that has the name of exactly one label.

    An exact name takes precedence over another spelling, and that over one of ImageNet's
    comma-separated synonyms.
    """
    exact, spellings, synonyms = (defaultdict[str, set[int]](set) for _ in range(3))
    for index, label in enumerate(labels):
        exact[label].add(index)
        spellings[_normalize(label)].add(index)
        for synonym in label.split(","):
            synonyms[_normalize(synonym)].add(index)
    matches = {}
    for name in directories:
        key = _normalize(name) or name
        indices = exact[name] or spellings[key] or synonyms[key]
        if len(indices) == 1:
            (matches[name],) = indices
    return matches


def _normalize(name: str) -> str:
    return re.sub(r"[\s_-]+", " ", name).strip().casefold()


def _match_by_order(
    directory: Path, names: Sequence[str], labels: Sequence[str], named: dict[str, int]
) -> dict[str, int]:
    unmatched = format_name_list((name for name in names if name not in named), 3)
    problem = f"cannot tell the classes of {directory}: the model has no label named {unmatched}"
    if len(names) != len(labels):
        directories = format_count(len(names), "directory", "directories")
        outputs = format_count(len(labels), "output")
        raise UserError(f"{problem}, and {outputs} for {directories}", CLASSES_HINT)
    classes = {name: index for index, name in enumerate(names)}
    if moved := [name for name, index in named.items() if classes[name] != index]:
        raise UserError(
            f"{problem}, and has {format_name_list(moved, 1)} in another position", CLASSES_HINT
        )
    return classes


def _read_class_names(path: Path, num_classes: int) -> list[str]:
    names = [line.strip() for line in read_text_file(path)[0].rstrip().split("\n")]
    if len(names) != num_classes:
        raise UserError(
            f"--task-classes {path} has {format_count(len(names), 'line')}, but the model has "
            f"{format_count(num_classes, 'output')}",
            "write one directory name per output, and a dash for a class without images",
        )
    return names

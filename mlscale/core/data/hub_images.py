"""Labeled images of a set on the hub that is too large for memory, decoded one by one.

Shape letters: N images.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.hub import load_split, version_of_split
from mlscale.core.data.image_folder import read_square
from mlscale.core.errors import UserError


@dataclass(frozen=True, slots=True, eq=False)
class HubImages:
    """One split of a set, used as an `ImageFolder` is.

    Args:
        files: N rows, each with the bytes or the path of an image's file; on disk until asked for.
        labels_N: (N,) their class numbers.
        classes: Names of the classes.
        name: What errors call the split.
        version: Of the set, "" where it states none.
    """

    files: Any
    labels_N: NDArray[np.int64]
    classes: tuple[str, ...]
    name: str
    version: str

    def square(self, number: int, size: int, share: float) -> NDArray[np.uint8]:
        """Return an image by its number, as `read_square` does."""
        (found,) = self.files[number].values()
        image = Path(found["path"]) if found["bytes"] is None else io.BytesIO(found["bytes"])
        return read_square(image, size, share, name=f"image {number:,} of {self.name}")


def load_hub_images(repository: str, split: str, *, image: str, label: str) -> HubImages:
    """Return the images of one split, none of them decoded yet.

    Args:
        repository: Of the set.
        split: As the hub names it.
        image: Column of the images.
        label: Column of the classes.

    Raises:
        UserError: It cannot be had, has no such columns, or has images without a class.
    """
    rows = load_split(repository, None, split)
    import datasets  # type: ignore[import-untyped]

    name = f"{split} of {repository}"
    kinds = [
        (image, datasets.Image, "images"),
        (label, datasets.ClassLabel, "classes"),
    ]
    for column, kind, what in kinds:
        if not isinstance(rows.features.get(column), kind):
            raise UserError(
                f"{name} has no column {column!r} of {what}",
                f"its columns are {', '.join(rows.features)}",
            )
    classes = tuple(rows.features[label].names)
    labels_N = np.array(rows[label][:], np.int64)
    if len(labels_N) and not 0 <= labels_N.min() <= labels_N.max() < len(classes):
        raise UserError(f"{name} has images without a class")
    # Bytes, not images: they are decoded as those of a folder are.
    undecoded = rows.select_columns([image]).cast_column(image, datasets.Image(decode=False))
    return HubImages(undecoded, labels_N, classes, name, version_of_split(rows))

"""Handwritten digits that come with scikit-learn: data without any download."""

from __future__ import annotations

import gzip
import importlib.util
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.data.images import Images, ImageSet, image_set
from mlscale.core.environment import version_of

if TYPE_CHECKING:
    from numpy.typing import NDArray

LARGEST = 16
"""The brightest value of a pixel."""

TABLE = "datasets/data/digits.csv.gz"
"""In the package: a row for each image, its 64 pixels and its class."""

EVERY = 5
"""One image in so many of each class is for the test."""


def load_digits() -> ImageSet:
    """Return 1,797 gray images of 8 x 8 pixels, valued 0 to 16, in 10 classes.

    The set has no official test part: the fifth, tenth, ... image of each class makes one.
    """
    rows_NC = _read_table()
    pixels_NCHW = rows_NC[:, :-1].reshape(-1, 1, 8, 8)
    labels_N = rows_NC[:, -1].astype(np.int64)
    is_test_N = every_nth_of_class(labels_N, EVERY)
    return image_set(
        Images(pixels_NCHW[~is_test_N], labels_N[~is_test_N]),
        Images(pixels_NCHW[is_test_N], labels_N[is_test_N]),
        [str(digit) for digit in range(10)],
        name="digits",
        origin="package scikit-learn",
        version=version_of("scikit-learn") or "",
        licence="BSD-3-Clause",
    )


def _read_table() -> NDArray[np.uint8]:
    """Return pixels and class of each image (1797, 65).

    Importing scikit-learn takes as long as importing torch, so its file is read without it.
    """
    package = importlib.util.find_spec("sklearn")
    table = Path(package.origin).parent / TABLE if package and package.origin else None
    if table is not None and table.is_file():
        with gzip.open(table, "rt", encoding="ascii") as lines:
            return np.loadtxt(lines, dtype=np.uint8, delimiter=",")
    from sklearn.datasets import load_digits as sklearn_digits  # a version that keeps it elsewhere

    loaded = sklearn_digits()
    return np.column_stack((loaded.data, loaded.target)).astype(np.uint8)


def every_nth_of_class(labels_N: NDArray[np.int64], nth: int) -> NDArray[np.bool_]:
    """Return which examples are the nth, 2nth, ... of their class, in the order given.

    Args:
        labels_N: (N,) classes.
        nth: At least 1.

    Returns:
        (N,) true for those.
    """
    chosen_N = np.zeros(len(labels_N), bool)
    for label in np.unique(labels_N):
        chosen_N[np.flatnonzero(labels_N == label)[nth - 1 :: nth]] = True
    return chosen_N

"""Parameters of test matrices. CI runs a covering subset, and `pytest -m nightly` runs the rest."""

import itertools

import pytest


def nightly(*values, **options):
    """Return parameters for `pytest.mark.parametrize` that CI does not run."""
    return pytest.param(*values, marks=pytest.mark.nightly, **options)


def pairwise(*axes):
    """Return the Cartesian product of the axes, with all but a covering subset marked `nightly`.

    With three or more axes, CI runs every pair of values from two different axes. With two axes
    that would be the whole product, so CI runs every value of each axis instead.
    """
    axes = [list(axis) for axis in axes]
    rows = list(itertools.product(*(range(len(axis)) for axis in axes)))
    if len(axes) == 2:
        num_rows = max(map(len, axes))
        in_ci = {(index % len(axes[0]), index % len(axes[1])) for index in range(num_rows)}
    else:
        in_ci = _cover_pairs(rows)
    return [
        (pytest.param if row in in_ci else nightly)(
            *(axis[index] for axis, index in zip(axes, row, strict=True))
        )
        for row in rows
    ]


def _cover_pairs(rows):
    """Select rows greedily until they contain every pair of (axis, value index) entries."""
    pairs = {row: set(itertools.combinations(enumerate(row), 2)) for row in rows}
    uncovered, selected = set().union(*pairs.values()), set()
    while uncovered:
        best = max(rows, key=lambda row: len(pairs[row] & uncovered))
        selected.add(best)
        uncovered -= pairs[best]
    return selected

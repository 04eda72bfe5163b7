"""The subset of a test matrix that CI runs covers what `pairwise` promises."""

import itertools

import pytest
from matrix import pairwise


@pytest.mark.parametrize("sizes", [(2, 5), (4, 3), (2, 2, 2), (3, 4, 2, 3)])
def test_pairwise_keeps_the_product_and_covers_it_in_ci(sizes):
    axes = [range(size) for size in sizes]
    params = pairwise(*axes)
    assert [param.values for param in params] == list(itertools.product(*axes))
    in_ci = [param.values for param in params if not param.marks]
    assert len(in_ci) < len(params)
    for group in itertools.combinations(range(len(axes)), 1 if len(axes) == 2 else 2):
        covered = {tuple(row[axis] for axis in group) for row in in_ci}
        assert covered == set(itertools.product(*(axes[axis] for axis in group)))

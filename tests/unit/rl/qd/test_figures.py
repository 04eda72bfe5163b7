"""Tests of the static archive heatmap."""

import numpy as np
import pytest

from mlscale.rl.qd import QdProblem, QdSearch
from mlscale.rl.qd.figures import compute_heatmap

BOUNDS = [(0, 10), (-1, 1), (0, 1)]


@pytest.mark.parametrize(
    ("cells", "num_descriptors"),
    [("4", 1), ("4,6", 2), ("4,6,2", 3), ("cvt:20", 1), ("cvt:20", 2), ("cvt:20", 3)],
)
def test_compute_heatmap_puts_each_elite_at_its_descriptors(cells, num_descriptors):
    problem = QdProblem(2, BOUNDS[:num_descriptors])
    search = QdSearch(problem, cells=cells, batch_size=3)
    search.ask()
    # The first and the last solution differ only in the third descriptor.
    descriptors = np.array([[9.0, -0.8, 0.1], [1.0, 0.3, 0.1], [9.0, -0.8, 0.9]])
    search.tell([7.0, -2.0, 5.0], descriptors[:, :num_descriptors])
    heatmap = compute_heatmap(search.state.archive, problem.descriptors)
    width, height = heatmap.shape
    assert heatmap[int(0.9 * width), int(0.1 * height)] == 7
    assert heatmap[int(0.1 * width), int(0.65 * height)] == -2
    assert set(np.unique(heatmap)) == {-np.inf, -2, 7}

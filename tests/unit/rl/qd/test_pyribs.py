"""Parity tests against pyribs: cell indices, CSV format and QD-score. Requires `ribs`."""

import io

import numpy as np
import pandas as pd
import pytest
import torch

from mlscale.rl.qd import QdProblem, QdSearch
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.archive_csv import elites_to_csv
from mlscale.rl.qd.cells import CentroidCells, GridCells
from mlscale.rl.qd.tasks.arm import ArmTask

pytestmark = pytest.mark.nightly

archives = pytest.importorskip("ribs.archives")
SHAPE, RANGES = (7, 10, 33), ((-3.0, 1.7), (0.0, 1.0), (0.1, 0.7))


def test_grid_cell_indices_match_pyribs() -> None:
    reference = archives.GridArchive(
        solution_dim=1, dims=SHAPE, ranges=RANGES, measures_dtype=np.float32
    )
    low, high = torch.tensor(RANGES).T
    cells = GridCells(SHAPE, low, high)
    edges = [torch.linspace(*ends, num + 1) for ends, num in zip(RANGES, SHAPE, strict=True)]
    # On an edge itself, the cell depends on rounding, and pyribs computes in float64.
    corners, margin = torch.cartesian_prod(*edges), 1e-6 * (high - low)
    uniform = torch.rand(20_000, 3, generator=torch.Generator().manual_seed(0))
    descriptors = torch.cat(
        [corners - margin, corners + margin, low + (uniform * 1.4 - 0.2) * (high - low)]
    )
    assert np.array_equal(reference.index_of(descriptors.numpy()), cells.index(descriptors))


def test_archive_csv_loads_in_pyribs_with_same_qd_score() -> None:
    task = ArmTask()
    archive = Archive(GridCells((20, 30), torch.zeros(2), torch.ones(2)), 8, 2)
    genomes = torch.rand(5_000, 8)
    archive.add(genomes, *task.evaluate(genomes))
    frame = archives.ArchiveDataFrame(pd.read_csv(io.StringIO(elites_to_csv(archive.elites()))))
    reference = archives.GridArchive(
        solution_dim=8, dims=(20, 30), ranges=[(0, 1)] * 2, qd_score_offset=-1.0
    )
    reference.add(*(frame.get_field(name) for name in ("solution", "objective", "measures")))
    assert reference.stats.num_elites == len(archive.filled_F)
    assert reference.stats.coverage == pytest.approx(archive.coverage)
    assert reference.stats.qd_score == pytest.approx(archive.qd_score(-1.0), rel=1e-5)
    stored = reference.data(return_type="pandas").set_index("index")
    assert list(frame.columns) == [*stored.columns, "index"]
    exported = frame.set_index("index")
    for name in exported.columns:
        assert np.array_equal(
            exported[name].astype("f4"), stored.loc[exported.index, name].astype("f4")
        )


def test_cvt_cell_indices_match_pyribs() -> None:
    centroids = torch.rand(200, 3)
    reference = archives.CVTArchive(
        solution_dim=1, centroids=centroids.numpy(), ranges=[(0, 1)] * 3, measures_dtype=np.float32
    )
    descriptors = torch.rand(5_000, 3)
    assert np.array_equal(
        reference.index_of(descriptors.numpy()), CentroidCells(centroids).index(descriptors)
    )


@pytest.mark.filterwarnings("ignore:.*out-of-bounds descriptors:RuntimeWarning")
@pytest.mark.parametrize("learning_rate", [0.01, 0.5, 1.0])
def test_cma_mae_thresholds_and_result_archive_match_pyribs(learning_rate: float) -> None:
    shape = {"solution_dim": 3, "dims": (5, 4), "ranges": [(-1, 1)] * 2}
    soft = archives.GridArchive(**shape, learning_rate=learning_rate, threshold_min=-1.5)
    result = archives.GridArchive(**shape)
    search = QdSearch(
        QdProblem(3, shape["ranges"], offset=-1.5),
        algorithm="cma-mae",
        cells=shape["dims"],
        batch_size=72,
        cma_sigma=0.5,
        archive_lr=learning_rate,
    )
    for _ in range(30):
        genomes = search.ask().astype(np.float64)
        batch = genomes, -(genomes**2).sum(axis=1), genomes[:, :2]
        search.tell(*batch[1:])
        soft.add(*batch)
        result.add(*batch)

    expected = np.full(20, -1.5)
    expected[soft.data("index")] = soft.data("threshold")
    np.testing.assert_allclose(search.state.emitter.thresholds_C, expected, atol=1e-12)
    order = result.data("index").argsort()
    np.testing.assert_array_equal(search.elites().genomes, result.data("solution")[order])

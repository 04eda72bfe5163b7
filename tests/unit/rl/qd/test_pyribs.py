"""The same archive in pyribs: its cells, its file, its QD-score. Needs `pip install ribs`."""

import io

import numpy as np
import pandas as pd
import pytest
import torch

from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.archive_csv import to_csv
from mlscale.rl.qd.cells import CentroidCells, GridCells
from mlscale.rl.qd.tasks.arm import Arm

archives = pytest.importorskip("ribs.archives")
SHAPE, RANGES = (7, 10, 33), ((-3.0, 1.7), (0.0, 1.0), (0.1, 0.7))


def test_cells_are_those_of_pyribs() -> None:
    theirs = archives.GridArchive(
        solution_dim=1, dims=SHAPE, ranges=RANGES, measures_dtype=np.float32
    )
    low, high = torch.tensor(RANGES).T
    ours = GridCells(SHAPE, low, high)
    edges = [torch.linspace(*ends, num + 1) for ends, num in zip(RANGES, SHAPE, strict=True)]
    places = torch.cat(
        [torch.cartesian_prod(*edges), low + (torch.rand(20_000, 3) * 1.4 - 0.2) * (high - low)]
    )
    assert np.array_equal(theirs.index_of(places.numpy()), ours.index(places))


def test_pyribs_reads_an_archive_with_the_same_score() -> None:
    task = Arm()
    archive = Archive(GridCells((20, 30), torch.zeros(2), torch.ones(2)), 8, 2)
    genomes = torch.rand(5_000, 8)
    archive.add(genomes, *task.evaluate(genomes))
    frame = archives.ArchiveDataFrame(pd.read_csv(io.StringIO(to_csv(archive.elites()))))
    theirs = archives.GridArchive(
        solution_dim=8, dims=(20, 30), ranges=[(0, 1)] * 2, qd_score_offset=-1.0
    )
    theirs.add(*(frame.get_field(name) for name in ("solution", "objective", "measures")))
    assert theirs.stats.num_elites == len(archive.filled_F)
    assert theirs.stats.coverage == pytest.approx(archive.coverage)
    assert theirs.stats.qd_score == pytest.approx(archive.qd_score(-1.0), rel=1e-5)
    stored = theirs.data(return_type="pandas").set_index("index")
    assert list(frame.columns) == [*stored.columns, "index"]
    ours = frame.set_index("index")
    for name in ours.columns:
        assert np.array_equal(ours[name].astype("f4"), stored.loc[ours.index, name].astype("f4"))


def test_centroidal_cells_are_those_of_pyribs() -> None:
    centres = torch.rand(200, 3)
    theirs = archives.CVTArchive(
        solution_dim=1, centroids=centres.numpy(), ranges=[(0, 1)] * 3, measures_dtype=np.float32
    )
    places = torch.rand(5_000, 3)
    assert np.array_equal(theirs.index_of(places.numpy()), CentroidCells(centres).index(places))

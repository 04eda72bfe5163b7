"""The archive against a loop that adds solutions one by one, and cells against plain rounding."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import CentroidCells, GridCells, count_cells, make_cells, read_cells

SHAPE = (3, 4)
LOW, HIGH = torch.tensor([-1.0, 0.0]), torch.tensor([1.0, 2.0])
FEW = (-math.inf, -1.0, 0.0, 0.5, 1.0, math.nan, math.inf)
"""So few that many solutions are equally good, and some are no numbers."""
PLACES = (-1.5, -1.0, -0.4, 0.0, 0.5, 1.0, 1.99, 2.0, 7.0, math.nan, math.inf)
solutions = st.tuples(st.sampled_from(FEW), st.sampled_from(PLACES), st.sampled_from(PLACES))


def make_archive() -> Archive:
    return Archive(GridCells(SHAPE, LOW, HIGH), num_genes=1, num_descriptors=2)


def cell_of(descriptor: tuple[float, float]) -> int:
    places = []
    for value, low, high, num in zip(descriptor, LOW.tolist(), HIGH.tolist(), SHAPE, strict=True):
        place = math.floor((value - low) / (high - low) * num + 1e-5)
        places.append(min(max(place, 0), num - 1))
    return places[0] * SHAPE[1] + places[1]


@given(st.lists(st.lists(solutions, min_size=1, max_size=12), max_size=5))
def test_a_batch_is_added_as_if_one_by_one(batches: list[list[tuple[float, float, float]]]) -> None:
    archive, expected, number = make_archive(), {}, 0
    for batch in batches:
        genomes = torch.arange(number, number + len(batch)).float()[:, None]
        number += len(batch)
        numbers = torch.tensor(batch)
        before = archive.add(genomes, numbers[:, 0], numbers[:, 1:])
        earlier = dict(expected)
        for (fitness, *place), genome, found in zip(batch, genomes, before, strict=True):
            if not all(map(math.isfinite, (fitness, *place))):
                continue
            cell = cell_of((place[0], place[1]))
            assert float(found) == earlier.get(cell, (-math.inf,))[0]
            if fitness > expected.get(cell, (-math.inf,))[0]:
                expected[cell] = (fitness, float(genome), place)
    cells, genomes, fitness, descriptors = archive.elites()
    found = zip(fitness.tolist(), genomes[:, 0].tolist(), descriptors.tolist(), strict=True)
    rounded = {
        cell: (fitness, genome, torch.tensor(place).tolist())
        for cell, (fitness, genome, place) in expected.items()
    }
    assert dict(zip(cells.tolist(), found, strict=True)) == rounded
    assert archive.coverage == len(expected) / 12
    assert archive.qd_score(-2.0) == sum(fitness + 2 for fitness, *_ in expected.values())


def test_an_archive_comes_back_from_what_was_saved() -> None:
    archive, other = make_archive(), make_archive()
    archive.add(torch.rand(9, 1), torch.rand(9), torch.rand(9, 2))
    other.load(archive.saved())
    for one, same in zip(archive.elites(), other.elites(), strict=True):
        assert torch.equal(one, same)
    assert other.max_fitness == archive.max_fitness
    assert make_archive().max_fitness is None


def test_the_middle_of_a_grids_cell_is_in_it() -> None:
    cells = GridCells((3, 4, 5), torch.tensor([0.0, -1, 2]), torch.tensor([1.0, 1, 9]))
    assert cells.num_cells == 60
    sides = [(torch.arange(num) + 0.5) / num for num in (3, 4, 5)]
    middles = torch.cartesian_prod(sides[0], 2 * sides[1] - 1, 7 * sides[2] + 2)
    assert torch.equal(cells.index(middles), torch.arange(60))


def test_centroidal_cells_are_those_of_the_nearest_center() -> None:
    low, high = torch.zeros(3), torch.tensor([1.0, 2.0, 4.0])
    cells, same, other = (make_cells("cvt:50", low, high, seed=seed) for seed in (0, 0, 1))
    places = torch.rand(500, 3) * high
    distances = (places[:, None] - cells.centres_CK).square().sum(dim=2)
    assert torch.equal(cells.index(places), distances.argmin(dim=1))
    assert torch.equal(cells.centres_CK, same.centres_CK)
    assert not torch.equal(cells.centres_CK, other.centres_CK)
    # Even cells have about equally many of many uniform points
    counts = torch.bincount(cells.index(torch.rand(50_000, 3) * high), minlength=50)
    assert counts.min() > 500
    assert counts.max() < 2000
    other.load(cells.saved())
    assert isinstance(other, CentroidCells)
    assert torch.equal(other.index(places), cells.index(places))


@pytest.mark.parametrize("text", ["64,x", "", "cvt:", "cvt:4,4", "8;8", "-3,4", "64,0", "cvt:0"])
def test_cells_that_make_no_archive_are_refused(text: str) -> None:
    with pytest.raises(UserError, match="--cells"):
        read_cells(text)


def test_cells_are_counted_and_must_fit_the_descriptors() -> None:
    assert (count_cells("8, 8,2"), count_cells("cvt:77")) == (128, 77)
    with pytest.raises(UserError, match="8,8,2: the task has 2 descriptors"):
        make_cells("8,8,2", LOW, HIGH, seed=0)

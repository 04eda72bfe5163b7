"""Tests of the archive against sequential insertion, and of cell indexing against flooring."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import (
    CentroidCells,
    GridCells,
    count_cells,
    make_cell_partition,
    parse_cells,
)

SHAPE = (3, 4)
LOW, HIGH = torch.tensor([-1.0, 0.0]), torch.tensor([1.0, 2.0])
FITNESS_VALUES = (-math.inf, -1.0, 0.0, 0.5, 1.0, math.nan, math.inf)
"""A small set of values, so that ties and non-finite fitness are common."""
DESCRIPTOR_VALUES = (-1.5, -1.0, -0.4, 0.0, 0.5, 1.0, 1.99, 2.0, 7.0, math.nan, math.inf)
solutions = st.tuples(
    st.sampled_from(FITNESS_VALUES),
    st.sampled_from(DESCRIPTOR_VALUES),
    st.sampled_from(DESCRIPTOR_VALUES),
)


def make_archive() -> Archive:
    return Archive(GridCells(SHAPE, LOW, HIGH), num_genes=1, num_descriptors=2)


def add_valid_solutions(archive, genomes, numbers):
    """Add rows of (fitness, *descriptors), skip the non-finite ones and return the old fitness."""
    is_finite = numbers.isfinite().all(dim=1)
    fitness = numbers[:, 0].where(is_finite, -math.inf)
    return archive.add(genomes, fitness, numbers[:, 1:].where(is_finite[:, None], 0.0))[1]


def reference_cell_index(descriptor: tuple[float, float]) -> int:
    indices = []
    for value, low, high, num in zip(descriptor, LOW.tolist(), HIGH.tolist(), SHAPE, strict=True):
        index = math.floor((value - low) / (high - low) * num + 1e-5)
        indices.append(min(max(index, 0), num - 1))
    return indices[0] * SHAPE[1] + indices[1]


@given(st.lists(st.lists(solutions, min_size=1, max_size=12), max_size=5), st.booleans())
def test_archive_add_matches_sequential_insertion(
    batches: list[list[tuple[float, float, float]]], use_accelerator_code: bool
) -> None:
    archive, expected, number = make_archive(), {}, 0
    if use_accelerator_code:
        archive._insert_with_numpy = archive._insert_with_torch
    for batch in batches:
        genomes = torch.arange(number, number + len(batch)).float()[:, None]
        number += len(batch)
        numbers = torch.tensor(batch)
        before = add_valid_solutions(archive, genomes, numbers)
        earlier = dict(expected)
        for (fitness, *descriptor), genome, actual in zip(batch, genomes, before, strict=True):
            if not all(map(math.isfinite, (fitness, *descriptor))):
                continue
            cell = reference_cell_index((descriptor[0], descriptor[1]))
            assert float(actual) == earlier.get(cell, (-math.inf,))[0]
            if fitness > expected.get(cell, (-math.inf,))[0]:
                expected[cell] = (fitness, float(genome), descriptor)
    cells, genomes, fitness, descriptors = archive.elites()
    actual = zip(fitness.tolist(), genomes[:, 0].tolist(), descriptors.tolist(), strict=True)
    rounded = {
        cell: (fitness, genome, torch.tensor(descriptor).tolist())
        for cell, (fitness, genome, descriptor) in expected.items()
    }
    assert dict(zip(cells.tolist(), actual, strict=True)) == rounded
    assert archive.coverage == len(expected) / 12
    assert archive.qd_score(-2.0) == sum(fitness + 2 for fitness, *_ in expected.values())


def test_archive_state_dict_round_trip() -> None:
    archive, other = make_archive(), make_archive()
    archive.add(torch.rand(9, 1), torch.rand(9), torch.rand(9, 2))
    other.load_state_dict(archive.state_dict())
    for saved, restored in zip(archive.elites(), other.elites(), strict=True):
        assert torch.equal(saved, restored)
    assert other.max_fitness == archive.max_fitness
    assert make_archive().max_fitness is None


def test_grid_cells_map_cell_centers_to_own_index() -> None:
    cells = GridCells((3, 4, 5), torch.tensor([0.0, -1, 2]), torch.tensor([1.0, 1, 9]))
    assert cells.num_cells == 60
    sides = [(torch.arange(num) + 0.5) / num for num in (3, 4, 5)]
    middles = torch.cartesian_prod(sides[0], 2 * sides[1] - 1, 7 * sides[2] + 2)
    assert torch.equal(cells.index(middles), torch.arange(60))


def test_cvt_cells_map_to_nearest_centroid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.rl.qd.cells.MIN_CVT_SAMPLES", 5_000)
    low, high = torch.zeros(3), torch.tensor([1.0, 2.0, 4.0])
    cells, same, other = (make_cell_partition("cvt:50", low, high, seed=seed) for seed in (0, 0, 1))
    descriptors = torch.rand(500, 3) * high
    distances = ((descriptors[:, None] - cells.centroids_CK) / high).square().sum(dim=2)
    assert torch.equal(cells.index(descriptors), distances.argmin(dim=1))
    assert torch.equal(cells.centroids_CK, same.centroids_CK)
    assert not torch.equal(cells.centroids_CK, other.centroids_CK)
    # CVT cells receive roughly equal numbers of uniform samples.
    counts = torch.bincount(cells.index(torch.rand(50_000, 3) * high), minlength=50)
    assert counts.min() > 500
    assert counts.max() < 2000
    other.load_state_dict(cells.state_dict())
    assert isinstance(other, CentroidCells)
    assert torch.equal(other.index(descriptors), cells.index(descriptors))


@pytest.mark.parametrize("text", ["64,x", "", "cvt:", "cvt:4,4", "8;8", "-3,4", "64,0", "cvt:0"])
def test_parse_cells_rejects_invalid_values(text: str) -> None:
    with pytest.raises(UserError, match="--cells"):
        parse_cells(text)


def test_cells_spec_is_counted_and_must_match_descriptor_count() -> None:
    assert (count_cells("8, 8,2"), count_cells("cvt:77")) == (128, 77)
    with pytest.raises(UserError, match="8,8,2: the task has 2 descriptors"):
        make_cell_partition("8,8,2", LOW, HIGH, seed=0)

"""Tests of the public ask/tell API."""

import io
import math

import numpy as np
import pytest
import safetensors.torch
import torch
from matrix import nightly

from mlscale.core.errors import UserError
from mlscale.rl.qd import QdProblem, QdSearch
from mlscale.rl.qd.archive_csv import read_archive_genomes

ALGORITHMS = ("map-elites", "cma-me", "cma-mae", "sep-cma-mae", "random")


def make_search(gene_bounds=(0, 1), **options):
    problem = QdProblem(4, [(0, 1), (0, 1)], gene_bounds=gene_bounds)
    return QdSearch(problem, **{"cells": (4, 4), "batch_size": 50, "warn": False, **options})


def evaluate(genomes):
    return -((genomes[:, 2:].astype(np.float64) - 0.3) ** 2).sum(axis=1), genomes[:, :2]


def advance(search, num_generations, objective=evaluate):
    for _ in range(num_generations):
        search.tell(*objective(search.ask()))
    return search


def assert_same_elites(first, second):
    for actual, expected in zip(first.elites(), second.elites(), strict=True):
        np.testing.assert_array_equal(actual, expected, strict=True)
    assert first.get_metrics() == second.get_metrics()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_state_dict_resumes_exactly_before_and_after_ask(algorithm):
    options = {"algorithm": algorithm, "batch_size": 75, "initial_genomes": np.full((80, 4), 0.5)}
    reference, snapshots = make_search(**options), []
    for _ in range(6):
        snapshots.append((reference.state_dict(), None))
        genomes = reference.ask()
        snapshots.append((reference.state_dict(), genomes))
        reference.tell(*evaluate(genomes))

    resumed = advance(make_search(**options, seed=1), 9)  # Loading replaces all of its state.
    for snapshot, pending_genomes in snapshots:
        resumed.load_state_dict(safetensors.torch.load(safetensors.torch.save(snapshot)))
        if pending_genomes is not None:
            resumed.tell(*evaluate(pending_genomes))
        assert_same_elites(advance(resumed, 6 - resumed.get_metrics()["generation"]), reference)


def test_state_dict_is_not_modified_by_search_that_loaded_it():
    search = advance(make_search(algorithm="cma-mae"), 3)
    snapshot, buffer = search.state_dict(), io.BytesIO()
    torch.save(snapshot, buffer)
    search.load_state_dict(snapshot)
    advance(search, 3)

    buffer.seek(0)
    torch.testing.assert_close(snapshot, torch.load(buffer, weights_only=True), rtol=0, atol=0)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_search_is_equivariant_to_per_gene_bounds(algorithm):
    # Powers of two scale without rounding, so both searches must make the same decisions.
    scales = np.array([1, 2**-20, 2**-3, 2**-10], dtype=np.float32)
    unit = advance(make_search(algorithm=algorithm), 8)
    scaled = make_search([(0, scale) for scale in scales], algorithm=algorithm)
    advance(scaled, 8, lambda genomes: evaluate(genomes / scales))

    np.testing.assert_allclose(scaled.elites().genomes / scales, unit.elites().genomes, atol=1e-4)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_genomes_respect_bounds_that_float32_cannot_represent(algorithm):
    bounds = [(-0.1, 0.1), (0.7, 0.9), (3.3, None), (None, -0.7)]
    search = make_search(bounds, algorithm=algorithm, iso_sigma=0.5, cma_sigma=0.5)
    for _ in range(5):
        genomes = search.ask().astype(np.float64)
        assert (genomes >= [-0.1, 0.7, 3.3, -math.inf]).all()
        assert (genomes <= [0.1, 0.9, math.inf, -0.7]).all()
        assert (genomes.std(axis=0) > 0).all()
        search.tell(*evaluate(genomes))


@pytest.mark.parametrize("algorithm", ALGORITHMS[:4])
def test_float64_fitness_is_optimized_despite_large_constant(algorithm, tmp_path):
    def shifted(genomes):
        return 1e8 + evaluate(genomes)[0], genomes[:, :2]

    search = advance(make_search(algorithm=algorithm, cells=(1, 1), cma_sigma=0.2), 40, shifted)
    search.write_csv(tmp_path / "archive.csv")

    elites = search.elites()
    assert -evaluate(elites.genomes)[0] < 1e-3
    assert elites.fitness == shifted(elites.genomes)[0]
    row = np.loadtxt(tmp_path / "archive.csv", delimiter=",", skiprows=1)
    assert row[4] == elites.fitness


def test_numpy_and_torch_searches_match_and_return_copies():
    with_torch = make_search(array_type="torch")
    for _ in range(4):
        genomes = with_torch.ask()
        fitness, descriptors = (torch.tensor(values) for values in evaluate(genomes.numpy()))
        genomes.zero_()
        with_torch.tell(fitness.requires_grad_(), descriptors)
        for tensor in with_torch.elites():
            tensor.zero_()

    expected = advance(make_search(), 4).elites()
    for actual, array in zip(with_torch.elites(), expected, strict=True):
        assert torch.equal(actual, torch.from_numpy(array))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_genomes_follow_float64_default_dtype(algorithm):
    torch.set_default_dtype(torch.float64)
    try:
        options = {"algorithm": algorithm, "initial_genomes": [1e9 + 0.5] * 4}
        search = make_search((1e9, 1e9 + 1), **options)
        advance(search, 4, lambda genomes: evaluate(genomes - 1e9))
    finally:
        torch.set_default_dtype(torch.float32)

    elites = search.elites()
    assert len(elites.cells) > 1
    np.testing.assert_array_equal(elites.descriptors, elites.genomes[:, :2] - 1e9, strict=True)


def test_failed_tell_and_repeated_ask_leave_search_unchanged():
    search = make_search(algorithm="cma-mae")
    for _ in range(3):
        with pytest.raises(UserError, match=r"without a preceding ask"):
            search.tell([1.0], [[0.0, 0.0]])
        fitness, descriptors = evaluate(search.ask())
        with pytest.raises(UserError, match=r"fitness of shape \(49,\), expected \(50,\)"):
            search.tell(fitness[1:], descriptors)
        with pytest.raises(UserError, match=r"descriptors of shape \(2, 50\), expected \(50, 2\)"):
            search.tell(fitness, descriptors.T)
        search.tell(*evaluate(search.ask()))

    assert_same_elites(search, advance(make_search(algorithm="cma-mae"), 3))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_invalid_solutions_never_enter_archive(algorithm):
    search = make_search(algorithm=algorithm)
    for generation in range(12):
        fitness, descriptors = evaluate(search.ask())
        fitness[:3] = math.nan, math.inf, 5.0
        descriptors[2, 1] = math.nan
        search.tell(fitness * math.nan if generation % 5 == 0 else fitness, descriptors)

    assert np.isfinite(search.ask()).all()
    np.testing.assert_array_equal(search.elites().fitness, evaluate(search.elites().genomes)[0])
    assert search.state.num_dropped == 3 * 50 + 9 * 3


def test_initial_genomes_are_asked_first_and_added_solutions_become_parents():
    given = np.random.default_rng(0).random((60, 4), dtype=np.float32)
    search = make_search(initial_genomes=given)
    first = search.ask()
    search.tell(*evaluate(first))
    np.testing.assert_array_equal(np.concatenate([first, search.ask()[:10]]), given)

    search = make_search(iso_sigma=0)
    search.add(given[:1], *evaluate(given[:1]))
    assert search.num_evaluations == 0
    np.testing.assert_array_equal(search.ask(3), given[[0, 0, 0]])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "cma"}, "^algorithm .*'cma'"),
        ({"batch_size": 0}, "^batch_size must"),
        ({"batch_size": 2.5}, "^QdSearch: batch_size must be int, got 2.5"),
        ({"archive_lr": 2}, "^archive_lr must"),
        ({"cells": (4, 4, 4)}, "^cells 4,4,4.* 2 descriptors"),
        ({"cells": (10**6, 10**6)}, "not enough memory"),
        ({"gene_bounds": [(0, 1)] * 3}, "3 .* pairs for 4 genes"),
        ({"gene_bounds": (1, 0)}, r"pair \(1, 0\)"),
        ({"gene_bounds": ([0] * 4, [1] * 4)}, r"pairs, got shape \(2, 4\)"),
        ({"gene_bounds": (1e9, 1e9 + 1)}, "too narrow"),
        ({"initial_genomes": np.zeros((2, 3))}, r"shape \(2, 3\), expected \(N, 4\)"),
        ({"array_type": "jax"}, "array_type"),
    ],
)
def test_search_rejects_invalid_arguments(options, message):
    with pytest.raises(UserError, match=message):
        make_search(**options)


def test_load_state_dict_rejects_state_of_different_archive():
    with pytest.raises(UserError, match="saved with cells='2,8'"):
        make_search().load_state_dict(make_search(cells=(2, 8)).state_dict())


def test_report_and_csv_contain_the_elites(tmp_path):
    problem = QdProblem(4, [(0, 1), (0, 1)], descriptor_names=["x", "y"], name="<b>mine</b>")
    search = QdSearch(problem, batch_size=20, warn=False)
    with pytest.raises(UserError, match="empty"):
        search.write_report(tmp_path / "report.html")
    advance(search, 3)
    search.write_report(tmp_path / "new" / "report.html")
    search.write_csv(str(tmp_path / "new" / "archive.csv"))

    html = (tmp_path / "new" / "report.html").read_text()
    assert "&lt;b&gt;mine" in html
    assert "set offset to a lower bound" in html
    assert search.get_metrics()["qd_score"] is None
    genomes = read_archive_genomes(tmp_path / "new").astype(np.float32)
    np.testing.assert_array_equal(genomes, search.elites().genomes)


@pytest.mark.parametrize("cell", ["", "nan", "1e39", "x"])
def test_read_archive_genomes_reads_large_table_and_names_invalid_line(tmp_path, cell):
    genomes = np.random.default_rng(0).normal(size=(2_000, 2))
    lines = ["solution_1,note,solution_0", *(f"{b!r},a,{a!r}" for a, b in genomes.tolist())]
    path = tmp_path / "archive.csv"
    path.write_text("\n".join(lines))
    np.testing.assert_array_equal(read_archive_genomes(path), genomes)
    path.write_text("\n".join([*lines[:500], f"{cell},a,0", *lines[500:]]))
    with pytest.raises(UserError, match="line 501: every gene"):
        read_archive_genomes(path)


@pytest.mark.parametrize("cells", [(8, 8), nightly("cvt:20")])
def test_cells_do_not_depend_on_the_units_of_the_descriptors(cells):
    genomes = np.random.default_rng(0).random((300, 2))
    results = []
    for units in ([1, 1], [1000, 1e-7]):
        problem = QdProblem(2, [(0, unit) for unit in units], gene_bounds=(0, 1))
        search, restored = QdSearch(problem, cells=cells), QdSearch(problem, cells=cells)
        restored.load_state_dict(search.state_dict())
        restored.add(genomes, genomes.sum(axis=1), genomes * units)
        results.append(restored.elites())
    np.testing.assert_array_equal(results[0].cells, results[1].cells)
    np.testing.assert_array_equal(results[0].genomes, results[1].genomes)

    # A state of an earlier release has no units, and keeps its cells.
    state = {name: value for name, value in search.state_dict().items() if "units" not in name}
    search.load_state_dict(state)
    search.add(genomes, genomes.sum(axis=1), genomes * units)
    assert not np.array_equal(search.elites().genomes, results[0].genomes)


@pytest.mark.parametrize("method", ["tell", "add"])
def test_faulty_solutions_are_counted_and_warned_of_once(method):
    search = make_search(warn=True)

    def report():
        genomes = search.ask()
        fitness, descriptors = evaluate(genomes)
        fitness[:3], descriptors[2:7] = np.nan, 50
        getattr(search, method)(*([genomes] * (method == "add")), fitness, descriptors)

    with pytest.warns(RuntimeWarning, match="3 solutions had a non|4 solutions had out") as caught:
        report()
    report()  # a second warning would be an error
    assert len(caught) == 2
    assert (search.get_metrics()["num_dropped"], search.get_metrics()["num_outside"]) == (6, 8)
    assert search.get_notes()[0].startswith("6 of 100 solutions were dropped")

"""Spectral properties of topologies, against reference values, closed forms and direct sums."""

import math

import numpy as np
import pytest

from mlscale.decentral.graphs.mixing import Graph, MixingMatrix, PeriodicGraph
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.run import compute_graph_properties, count_rounds_to_consensus
from mlscale.decentral.graphs.spectral import MatrixProductDecay, compute_consensus_decay

# Ranks, name, degree, rho, gap, rounds to 1e-3, consensus distance, effective neighbors at two
# gammas.
REFERENCE_PROPERTIES = [
    (8, "exp", 3, 0.5, 0.5, 10, 0.15470054, 7.1376, 7.9024),
    (8, "exp_sym", 5, 0.3333333333, 0.6666666667, 7, 0.04503676, 7.7240, 7.9713),
    (8, "torus", 3, 0.5, 0.5, 10, 0.16666667, 7.0857, 7.8951),
    (8, "hypercube", 3, 0.5, 0.5, 10, 0.16666667, 7.0857, 7.8951),
    (8, "grid", 3, 0.8535533906, 0.1464466094, 44, 0.43724963, 6.1963, 7.7350),
    (8, "ring", 2, 0.8047378541, 0.1952621459, 32, 0.51116071, 5.9198, 7.6906),
    (8, "star", 7, 0.875, 0.125, 52, 2.45, 3.2292, 6.7238),
    (16, "exp", 4, 0.6, 0.4, 14, 0.18135513, 12.4921, 15.5503),
    (16, "exp_sym", 7, 0.5, 0.5, 10, 0.07337583, 14.3461, 15.8147),
    (16, "torus", 4, 0.6, 0.4, 14, 0.20182292, 12.2346, 15.5019),
    (16, "hypercube", 4, 0.6, 0.4, 14, 0.20182292, 12.2346, 15.5019),
    (16, "grid", 4, 0.8686406183, 0.1313593817, 50, 0.55619282, 9.2469, 14.7195),
    (16, "ring", 2, 0.9492530217, 0.0507469783, 133, 1.47207520, 6.6011, 13.1191),
    (16, "star", 15, 0.9375, 0.0625, 108, 6.35080645, 2.3229, 8.2162),
    (64, "exp", 6, 0.7142857143, 0.2857142857, 21, 0.17549814, 30.8103, 57.5626),
    (64, "exp_sym", 11, 0.6666666667, 0.3333333333, 18, 0.08821234, 41.3992, 60.5911),
    (64, "hypercube", 6, 0.7142857143, 0.2857142857, 21, 0.19915365, 29.1539, 56.8081),
    (64, "torus", 4, 0.8828427125, 0.1171572875, 56, 0.43999925, 19.1093, 50.1686),
    (64, "grid", 4, 0.9677046369, 0.0322953631, 211, 0.93765230, 13.7523, 41.1800),
    (64, "ring", 2, 0.9967898178, 0.0032101822, 2149, 7.44277833, 6.6322, 17.8134),
    (64, "star", 63, 0.984375, 0.015625, 439, 30.27534449, 1.3342, 4.0602),
    (1008, "exp", 10, 0.8181818182, 0.1818181818, 35, 0.11731684, 81.3237, 462.8234),
    (1008, "exp_sym", 20, 0.8095238095, 0.1904761905, 33, 0.05916645, 148.9835, 632.2637),
    (1008, "torus", 4, 0.9939231012, 0.0060768988, 1134, 0.98675004, 19.9081, 108.5183),
    (1008, "grid", 4, 0.9984509078, 0.0015490922, 4456, 1.62597187, 18.1267, 87.5438),
    (1008, "ring", 2, 0.9999870486, 0.0000129514, 533358, 125.43363274, 6.6322, 17.8285),
    (1008, "star", 1007, 0.9990079365, 0.0009920635, 6960, 502.25161192, 1.0209, 1.1997),
]
SPECTRAL_GAPS = {
    "exp": {
        12: 0.4,
        24: 0.33333333,
        32: 0.33333333,
        48: 0.28571429,
        96: 0.25,
        128: 0.25,
        256: 0.22222222,
        2: 1,
        3: 1,
        4: 0.66666667,
        5: 0.75,
        6: 0.5,
        7: 0.64644661,
        9: 0.55821339,
    },
    "torus": {
        12: 0.4,
        24: 0.2,
        32: 0.11715729,
        48: 0.11715729,
        96: 0.05358984,
        128: 0.03044819,
        256: 0.03044819,
        4: 0.66666667,
        6: 0.5,
    },
    "ring": {
        12: 0.08931640,
        24: 0.02271612,
        32: 0.01280981,
        48: 0.00570343,
        96: 0.00142738,
        128: 0.00080303,
        256: 0.00020079,
        3: 1,
        4: 0.66666667,
        5: 0.46065534,
        6: 0.33333333,
        7: 0.25100680,
    },
}
LATTICE_GAPS = {
    8: {2: 0.1952621459, 4: 0.5171572875, 6: 0.8571428571},
    16: {
        4: 0.1476054745,
        6: 0.2818086440,
        8: 0.4414067231,
        10: 0.6125479430,
        12: 0.7809416104,
        14: 0.9333333333,
    },
    64: {4: 0.0096119972, 8: 0.0318244722, 16: 0.1117296486, 32: 0.3831676477, 62: 0.9841269841},
    1008: {
        4: 0.0000388538,
        10: 0.0001942601,
        16: 0.0004661862,
        32: 0.0017604639,
        64: 0.0068243394,
        112: 0.0205426784,
        128: 0.0267220965,
        256: 0.1035489168,
        504: 0.3646429180,
    },
}
LATTICE_PROPERTIES_AT_1008_RANKS = {
    10: (8.26121575, 25.31),
    32: (0.88092899, 76.14),
    64: (0.21582335, 150.01),
    112: (0.06607969, 260.76),
    256: (0.00993772, 573.97),
}
ONE_PEER_RHOS = {
    3: 0.25, 5: 0.2022542, 6: 0.2165064, 7: 0.125, 9: 0.1174616, 12: 0.2091291, 24: 0.2073399,
    48: 0.2068960, 96: 0.2067852, 100: 0.1916424,
}  # fmt: skip
MIN_EIGENVALUES = {
    "torus": {8: -0.5, 16: -0.6, 64: -0.6, 1008: -0.6},
    "ring": {8: -1 / 3, 16: -1 / 3, 64: -1 / 3, 1008: -1 / 3},
    "hypercube": {8: -0.5, 16: -0.6, 64: -0.714286},
}


def sum_series_directly(graph: Graph, gamma: float, terms: int = 3000) -> float:
    """Return the mean over starts of 1/N of the sum of gamma^(m-1) || C W ... W ||_F^2."""
    assert graph.period
    centering_NN = np.eye(graph.num_ranks) - 1 / graph.num_ranks
    total = 0.0
    for start in range(graph.period):
        product_NN = centering_NN
        for m in range(terms):
            product_NN = centering_NN @ graph.at(start + m).to_dense() @ product_NN
            total += gamma**m * float((product_NN**2).sum())
    return total / graph.period / graph.num_ranks


@pytest.mark.parametrize("row", REFERENCE_PROPERTIES, ids=lambda row: f"{row[1]}-{row[0]}")
def test_graph_properties_match_reference_table(
    row: tuple[int, str, int, float, float, int, float, float, float],
) -> None:
    num_ranks, name, degree, rho, gap, rounds, consensus_distance, effective, effective_long = row
    props = compute_graph_properties(make_graph(name, num_ranks))
    assert props.degree == degree
    assert props.rho == props.rho_round == pytest.approx(rho, abs=6e-11)
    assert props.gap == pytest.approx(gap, abs=6e-11)
    assert props.rounds == rounds
    assert props.disagreement == pytest.approx(consensus_distance, abs=6e-9)
    assert props.effective[0.9] == pytest.approx(effective, abs=6e-5)
    assert props.effective[0.99] == pytest.approx(effective_long, abs=6e-5)
    assert props.is_symmetric is (name != "exp")
    assert props.keeps_mean
    assert props.exact_after is None


@pytest.mark.parametrize("num_ranks", [1, 2, 8, 250])
def test_complete_graph_reaches_consensus_in_one_round(num_ranks: int) -> None:
    actual = compute_graph_properties(make_graph("complete", num_ranks))
    assert (actual.rho, actual.gap, actual.rounds, actual.exact_after) == (0, 1, 1, 1)
    assert actual.disagreement == pytest.approx(0, abs=1e-15)
    assert actual.effective == pytest.approx({0.9: num_ranks, 0.99: num_ranks})
    assert actual.sends == num_ranks - 1


@pytest.mark.parametrize("name", SPECTRAL_GAPS)
def test_spectral_gaps_match_reference_across_world_sizes(name: str) -> None:
    for num_ranks, gap in SPECTRAL_GAPS[name].items():
        decay = compute_consensus_decay(make_graph(name, num_ranks))
        assert 1 - decay.norm == pytest.approx(gap, abs=6e-9), num_ranks


@pytest.mark.parametrize(
    ("num_ranks", "degree", "gap"),
    [(n, k, gap) for n, gaps in LATTICE_GAPS.items() for k, gap in gaps.items()],
)
def test_lattice_spectral_gaps_match_reference(num_ranks: int, degree: int, gap: float) -> None:
    decay = compute_consensus_decay(make_graph(f"lattice-{degree}", num_ranks))
    assert 1 - decay.norm == pytest.approx(gap, abs=6e-11)


def test_lattice_spectral_gaps_match_reference_at_96_ranks() -> None:
    gaps = {2: 0.001427, 4: 0.004278, 6: 0.008546, 8: 0.014219, 10: 0.021283}
    for degree, gap in gaps.items():
        decay = compute_consensus_decay(make_graph(f"lattice-{degree}", 96))
        assert 1 - decay.norm == pytest.approx(gap, abs=6e-7)


@pytest.mark.parametrize("degree", LATTICE_PROPERTIES_AT_1008_RANKS)
def test_lattice_consensus_distance_and_effective_neighbors_match_reference(degree: int) -> None:
    consensus_distance, effective = LATTICE_PROPERTIES_AT_1008_RANKS[degree]
    actual = compute_graph_properties(make_graph(f"lattice-{degree}", 1008))
    assert actual.disagreement == pytest.approx(consensus_distance, abs=6e-9)
    assert actual.effective[0.9] == pytest.approx(effective, abs=6e-3)


@pytest.mark.parametrize("num_ranks", range(4, 40, 3))
def test_ring_exp_and_lattice_spectra_match_closed_forms(num_ranks: int) -> None:
    ring = compute_graph_properties(make_graph("ring", num_ranks))
    assert ring.gap == pytest.approx(2 / 3 * (1 - math.cos(2 * math.pi / num_ranks)))
    exp = compute_graph_properties(make_graph("exp", 2 * num_ranks))
    assert exp.gap == pytest.approx(2 / (1 + math.ceil(math.log2(2 * num_ranks))))
    angles_N = 2 * np.pi * np.arange(num_ranks) / num_ranks
    eigenvalues_N = (1 + 2 * np.cos(angles_N) + 2 * np.cos(2 * angles_N)) / 5
    if num_ranks > 5:
        lattice = compute_graph_properties(make_graph("lattice-4", num_ranks))
        assert lattice.rho == pytest.approx(np.abs(eigenvalues_N[1:]).max())
        assert lattice.lambda_min == pytest.approx(eigenvalues_N.min())


@pytest.mark.parametrize("sides", [(3, 3), (3, 4), (3, 5), (5, 7)])
def test_torus_eigenvalues_match_closed_form(sides: tuple[int, int]) -> None:
    p_AB, q_AB = np.indices(sides)
    cosines_AB = np.cos(2 * np.pi * p_AB / sides[0]) + np.cos(2 * np.pi * q_AB / sides[1])
    expected_N = np.sort((1 + 2 * cosines_AB).ravel() / 5)
    torus = make_graph("torus", math.prod(sides))
    assert np.linalg.eigvalsh(torus.at(0).to_dense()) == pytest.approx(expected_N, abs=1e-12)
    actual = compute_graph_properties(torus)
    assert actual.lambda_min == pytest.approx(expected_N[0])
    assert actual.rho == pytest.approx(max(expected_N[-2], -expected_N[0]))


@pytest.mark.parametrize("power", range(1, 8))
def test_hypercube_and_one_peer_graphs_match_closed_forms_at_powers_of_two(power: int) -> None:
    num_ranks = 2**power
    cube = compute_graph_properties(make_graph("hypercube", num_ranks))
    assert cube.gap == pytest.approx(2 / (1 + power))
    actual = compute_graph_properties(make_graph("onepeer", num_ranks))
    assert (actual.rho, actual.exact_after, actual.rounds) == (0, power, power)
    assert actual.disagreement == pytest.approx(1 - (1 + power) / num_ranks)
    assert (actual.degree, actual.sends) == (1, 1)
    assert actual.is_symmetric is (power == 1)


@pytest.mark.parametrize("name", MIN_EIGENVALUES)
def test_mixing_matrix_min_eigenvalues_match_reference(name: str) -> None:
    for num_ranks, expected in MIN_EIGENVALUES[name].items():
        actual = compute_consensus_decay(make_graph(name, num_ranks)).min_eigenvalue
        assert actual == pytest.approx(expected, abs=6e-7)
    assert compute_consensus_decay(make_graph("exp", 8)).min_eigenvalue is None
    assert compute_consensus_decay(
        make_graph("ring", 8, form="lazy")
    ).min_eigenvalue == pytest.approx(1 / 3)


@pytest.mark.parametrize("num_ranks", ONE_PEER_RHOS)
def test_one_peer_graph_contraction_per_period_matches_reference(num_ranks: int) -> None:
    graph = make_graph("onepeer", num_ranks)
    assert graph.period
    actual = compute_graph_properties(graph)
    assert actual.rho == pytest.approx(ONE_PEER_RHOS[num_ranks], abs=6e-8)
    assert actual.rho_round**graph.period == pytest.approx(actual.rho)
    assert actual.exact_after is None


def test_one_peer_graph_multi_period_contraction_matches_reference() -> None:
    graph = make_graph("onepeer", 1008)
    assert isinstance(graph, PeriodicGraph)
    for periods, rho in [(1, 0.0156185504), (2, 2.439391e-04), (3, 3.809975e-06)]:
        again = PeriodicGraph("again", graph.rounds * periods)
        assert compute_consensus_decay(again).norm == pytest.approx(rho, rel=3e-7)
    assert compute_graph_properties(graph).disagreement == pytest.approx(0.9893, abs=6e-5)


@pytest.mark.parametrize("num_ranks", [6, 10, 16])
def test_one_peer_graph_single_round_contraction_matches_reference(num_ranks: int) -> None:
    graph = make_graph("onepeer", num_ranks)
    for step in range(graph.period or 0):
        single = compute_consensus_decay(PeriodicGraph("one round", (graph.at(step),)))
        expected = 1.0 if step else math.cos(math.pi / num_ranks)
        assert single.norm == pytest.approx(expected)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "num_ranks"),
    [("exp", 7), ("grid", 6), ("star", 5), ("onepeer", 6), ("base-2", 6), ("base-3", 7)],
)
def test_consensus_distance_matches_direct_series_sum(name: str, num_ranks: int) -> None:
    graph = make_graph(name, num_ranks)
    for decay in (
        compute_consensus_decay(graph),
        MatrixProductDecay.from_rounds([graph.at(t) for t in range(graph.period or 0)]),
    ):
        for gamma in (0.0, 0.9, 1.0):
            slow = sum_series_directly(graph, gamma, terms=400)
            assert decay.compute_consensus_distance(gamma) == pytest.approx(slow, rel=1e-9)
    actual = compute_graph_properties(graph, gammas=[0.5])
    shared = 1 / num_ranks / (1 - 0.5) + sum_series_directly(graph, 0.5, terms=100)
    assert actual.effective == {0.5: pytest.approx(2 / shared)}


def test_graph_properties_detect_directed_graph_that_does_not_preserve_mean() -> None:
    rows = [[(0, 0.5), (1, 0.5)], [(1, 0.2), (2, 0.3), (0, 0.5)], [(2, 0.4), (0, 0.6)]]
    graph = PeriodicGraph("mine", (MixingMatrix.from_rows(rows),))
    actual = compute_graph_properties(graph)
    assert not actual.keeps_mean
    assert actual.effective == {0.9: None, 0.99: None}
    assert actual.disagreement == pytest.approx(sum_series_directly(graph, 1.0, terms=300))
    centering_NN = np.eye(3) - 1 / 3
    assert actual.rho == pytest.approx(np.linalg.norm(centering_NN @ graph.at(0).to_dense(), 2))


def test_lazy_base_k_graph_does_not_reach_exact_consensus() -> None:
    plain, lazy = (
        compute_graph_properties(make_graph("base-3", 10, form=form)) for form in ("plain", "lazy")
    )
    assert plain.exact_after == plain.rounds == 4
    assert (plain.rho, plain.gap) == (0, 1)
    assert lazy.exact_after is None
    assert 0 < lazy.rho < 1
    assert lazy.rounds == math.ceil(math.log(1e-3) / math.log(lazy.rho_round))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "length"), [("base-2", 15), ("base-3", 10)])
def test_base_k_graph_properties_match_reference_at_1008_ranks(name: str, length: int) -> None:
    actual = compute_graph_properties(make_graph(name, 1008))
    assert (actual.rho, actual.exact_after) == (0, length)
    assert actual.is_symmetric
    assert actual.disagreement is not None
    assert actual.effective[0.9] == pytest.approx(10.2 if length == 15 else 12.1, abs=0.05)


def test_disconnected_graph_has_zero_spectral_gap() -> None:
    disconnected = PeriodicGraph("apart", (MixingMatrix.from_rows([[(0, 1.0)], [(1, 1.0)]]),))
    for graph in (disconnected, PeriodicGraph("twice", disconnected.rounds * 2)):
        actual = compute_graph_properties(graph)
        assert (actual.rho, actual.gap, actual.rounds, actual.disagreement) == (1, 0, None, None)
        assert actual.effective[0.9] == pytest.approx(1)
    assert (
        MatrixProductDecay.from_rounds(disconnected.rounds).compute_consensus_distance(1.0)
        == math.inf
    )


def test_graph_properties_are_trivial_for_single_rank() -> None:
    actual = compute_graph_properties(make_graph("ring", 1))
    assert (actual.degree, actual.sends, actual.rho, actual.gap, actual.rounds) == (0, 0, 0, 1, 1)
    assert actual.lambda_min == pytest.approx(1)
    assert actual.disagreement == 0
    assert actual.effective == {0.9: pytest.approx(1), 0.99: pytest.approx(1)}


def test_random_matching_properties_match_mean_square_formula() -> None:
    actual = compute_graph_properties(make_graph("matching", 8))
    square = 1 / 2 - 1 / 14
    assert actual.rho == actual.rho_round == pytest.approx(math.sqrt(square))
    assert actual.disagreement == pytest.approx(7 / 8 * square / (1 - square))
    assert (actual.degree, actual.sends, actual.is_symmetric) == (1, 1, True)
    assert compute_graph_properties(make_graph("matching", 7)).sends == pytest.approx(6 / 7)
    assert compute_graph_properties(make_graph("matching", 2)).exact_after == 1


def test_random_matching_consensus_distance_matches_monte_carlo() -> None:
    graph, rng = make_graph("matching", 8, seed=3), np.random.default_rng(0)
    value_NK, sums = np.zeros((8, 400)), []
    for step in range(120):
        value_NK = graph.at(step).to_dense() @ (value_NK + rng.normal(size=value_NK.shape))
        sums.append(((value_NK - value_NK.mean(0)) ** 2).mean())
    assert np.mean(sums[20:]) == pytest.approx(
        compute_graph_properties(graph).disagreement, rel=0.05
    )


@pytest.mark.parametrize(
    ("rho", "rounds"),
    [(0.0, 1), (1e-3, 1), (0.1, 3), (0.5, 10), (10**-0.5, 6), (1.0, None), (0.999, 6905)],
)
def test_count_rounds_to_consensus_matches_expected_values(rho: float, rounds: int | None) -> None:
    assert count_rounds_to_consensus(rho) == rounds

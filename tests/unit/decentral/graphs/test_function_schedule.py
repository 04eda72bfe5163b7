"""Graph functions: their arguments, their results, and the checks of their schedule."""

import functools
import random

import networkx as nx
import numpy as np
import pytest
import scipy.sparse
import torch

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.compatibility import AlgorithmRequirements
from mlscale.decentral.algorithms.registry import find_algorithm
from mlscale.decentral.graphs.function import GraphFunction
from mlscale.decentral.graphs.function_graphs import GraphSource
from mlscale.decentral.graphs.function_schedule import FunctionSchedule
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.training.dispersion import Dispersion

RING = [(0, 1), (1, 2), (2, 3), (3, 0)]
HALVES = [(0, 1), (2, 3)]
RING_MATRIX = make_graph("ring", 4).at(0).to_dense()


def make_schedule(function, n=4, algorithm="atc", *, steps=5, epochs=3, interval=None, **options):
    return FunctionSchedule(
        GraphSource(GraphFunction(function), n, **options),
        AlgorithmRequirements(find_algorithm(algorithm)),
        steps,
        dispersion_interval=interval,
        num_steps=steps * epochs,
    )


def list_matrices(schedule, steps):
    matrices = []
    for step in steps:
        schedule.advance(step)
        matrices.append(schedule.at(step).to_dense())
    return np.array(matrices)


def one_peer(n, step):
    offset = 2 ** (step % (n - 1).bit_length())
    return nx.DiGraph([(rank, (rank + offset) % n) for rank in range(n)])


@pytest.mark.parametrize(
    "value",
    [
        "ring",
        make_graph("ring", 4),
        RING,
        {*RING, (1, 0), (2, 2)},
        [(*edge, 1) for edge in RING],
        [(*edge, 1 / 3) for edge in RING],
        np.array(RING),
        nx.cycle_graph(4),
        nx.to_numpy_array(nx.cycle_graph(4)),
        RING_MATRIX,
        RING_MATRIX.tolist(),
        RING_MATRIX - np.eye(4) / 3,
        torch.tensor(RING_MATRIX, dtype=torch.float32),
        scipy.sparse.csr_array(RING_MATRIX),
    ],
    ids=lambda value: type(value).__name__,
)
def test_every_form_of_a_ring_gives_its_mixing_matrix(value):
    np.testing.assert_allclose(make_schedule(lambda: value).at(0).to_dense(), RING_MATRIX, 1e-6)


@pytest.mark.parametrize(
    ("n", "value", "expected"),
    [
        (1, [], [[1]]),
        (2, [(0, 1), (1, 0)], [[0.5, 0.5], [0.5, 0.5]]),
        (2, [[0.75, 0.25], [0.25, 0.75]], [[0.75, 0.25], [0.25, 0.75]]),
        (3, [(0, 1, 0.25), (1, 2, 0.25), (2, 0, 0.25)], (np.eye(3) + 1) / 4),
        (4, torch.full((4, 4), 1 / 3).fill_diagonal_(0), (1 - np.eye(4)) / 3),
    ],
)
def test_small_and_rounded_graphs_are_read_as_intended(n, value, expected):
    np.testing.assert_allclose(make_schedule(lambda: value, n).at(0).to_dense(), expected)


def test_directed_function_equals_onepeer_also_in_lazy_form_and_one_step_epochs():
    schedule = make_schedule(one_peer, 16, steps=1, epochs=9, form="lazy")
    built_in = make_graph("onepeer", 16, form="lazy")
    expected = [built_in.at(step).to_dense() for step in range(9)]
    np.testing.assert_array_equal(list_matrices(schedule, range(9)), expected)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (None, "invalid graph: None"),
        ({0: [1]}, "invalid graph"),
        ([(0, 1), (1, 2, 0.5)], "invalid graph"),
        ("rign", "rign"),
        ("other.py:graph", "got the function"),
        ([(0, 4)], "rank 4 is out of range"),
        ([(0, 0.5)], "rank 0.5 is out of range"),
        (np.eye(5), r"shape \(5, 5\)"),
        ([[1, 3], [0, 2], [1, 3], [0, 2]], "edges or the neighbors"),
        (np.roll(np.eye(4), 1, 0), "asymmetric"),
        ([(*edge, 0.6) for edge in RING], "rank 0 sum to 1.2"),
        (RING_MATRIX / 2, "rank 0 sum to 0.5"),
        ([(0, 1, -0.1)], "-0.1 is out of range"),
        ([(0, 1, np.nan)], "nan is out of range"),
        ([(0, 1, 0.2), (1, 0, 0.3)], "two different weights"),
        (nx.DiGraph([(0, 1)]), "not doubly stochastic"),
        (make_graph("ring", 5), "5 ranks"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_graph_of_a_later_step_is_reported_before_training(value, message):
    def graph(n, step, epoch):
        return value if step == 12 else "ring"

    with pytest.raises(UserError, match=rf"^graph\(4, step=12, epoch=2\): .*{message}"):
        make_schedule(graph).precheck()


def test_weighting_rule_replaces_only_invalid_weights():
    distances = make_schedule(lambda: [(*edge, 7) for edge in RING], weights="uniform")
    np.testing.assert_allclose(distances.at(0).to_dense(), RING_MATRIX)
    with pytest.raises(UserError, match="conflicts"):
        make_schedule(lambda: RING_MATRIX, weights="uniform").at(0)


def test_function_is_called_once_for_each_change_of_its_arguments():
    calls = []

    def record(*values):
        calls.append(values)
        return "ring"

    for function, expected in [
        (lambda world, /, k=7: record(world, k), [(4, 7)]),
        (lambda epoch, n: record(n, epoch), [(4, 0), (4, 1)]),
        (lambda *, step: record(step), [(0,), (1,), (2,), (3,)]),
        (functools.partial(lambda n, k, epoch: record(k, epoch), k=5), [(5, 0), (5, 1)]),
    ]:
        calls.clear()
        schedule = make_schedule(function, steps=2, epochs=2)
        schedule.precheck()
        list_matrices(schedule, range(4))
        assert calls == expected


def test_function_with_unknown_parameter_is_rejected():
    with pytest.raises(UserError, match="unknown parameter 't'"):
        GraphFunction(lambda n, t: "ring")


def test_exception_names_the_line_and_the_missing_dispersion():
    with pytest.raises(UserError, match=r"AttributeError.*test_function_schedule.py:\d+") as caught:
        make_schedule(lambda n, dispersion: dispersion.gini).precheck()
    assert "None until" in caught.value.hint


def test_dispersion_applies_from_the_step_after_its_measurement():
    def graph(n, dispersion):
        return "ring" if dispersion is None or dispersion.gini < 0.5 else "complete"

    schedule = make_schedule(graph, interval=2)
    degrees = []
    for step in range(6):
        schedule.advance(step)
        degrees.append(schedule.at(step).degrees.max())
        if step % 2:
            with pytest.raises(UserError, match="not been measured"):
                schedule.at(step + 1)
            schedule.record_dispersions({step + 1: Dispersion(1 / step, 0, 0, 0)})
    assert degrees == [2, 2, 3, 3, 2, 2]
    assert schedule.summaries[0] == ("complete/ring", 2.4)
    # Training returns to step 1, and measures another value.
    schedule.record_dispersions({2: Dispersion(0, 0, 0, 0)})
    np.testing.assert_array_equal(list_matrices(schedule, [2])[0], RING_MATRIX)


def make_random_walk():
    order = list(range(6))

    def graph(n, step):
        random.shuffle(order)
        shift = int(np.random.randint(n)) + int(torch.randint(n, ()))  # noqa: NPY002
        return [((order[k] + shift) % n, (order[k + 1] + shift) % n) for k in range(0, n, 2)]

    return graph


def test_random_stateful_function_is_equal_after_skipping_ahead_and_leaves_generators():
    options = {"n": 6, "steps": 1100, "epochs": 2}
    first, second = (make_schedule(make_random_walk(), **options) for _ in range(2))
    state = random.getstate()
    expected = list_matrices(first, range(2200))
    assert random.getstate() == state
    random.random()
    np.testing.assert_array_equal(list_matrices(second, range(2190, 2200)), expected[2190:])
    assert first.compute_digest(2199) == second.compute_digest(2199) != first.compute_digest(2198)
    assert len(np.unique(expected, axis=0)) == 15  # all perfect matchings
    np.testing.assert_array_equal(first.at(1300).to_dense(), expected[1300])
    with pytest.raises(UserError, match="are kept"):
        first.at(5)


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (lambda epoch: HALVES if epoch == 1 else RING, {}, r"steps 5 to 9 \(epoch=1\).*0-1; 2-3"),
        (lambda step: [RING[step % 2]], {}, "steps 0 to 4"),
        (lambda: HALVES, {"steps": 1, "epochs": 2}, "steps 0 to 1"),
        (lambda step: RING if step < 2 else [], {"steps": 1, "epochs": 9}, "steps 2 to 5"),
        (lambda step: [RING[step % 4]], {}, None),
        (lambda step: "complete" if step % 5 == 4 else [], {}, None),
        (lambda: "matching", {"steps": 1, "epochs": 1}, None),
    ],
)
def test_schedule_must_be_connected_over_each_epoch(function, options, message):
    schedule = make_schedule(function, **options)
    if message is None:
        schedule.precheck()
        assert schedule.num_planned_steps == options.get("steps", 5) * options.get("epochs", 3)
    else:
        with pytest.raises(UserError, match=message):
            schedule.precheck()


@pytest.mark.parametrize(
    ("algorithm", "function", "steps", "message"),
    [
        ("choco", lambda epoch: "ring" if epoch < 2 else "complete", 5, "epoch=2.*static"),
        ("choco", lambda step: ["ring", "lattice-2"][step % 2], 5, None),
        ("d2", lambda step: ["ring", "complete"][step % 2], 5, "step=1.*within an epoch"),
        ("d2", lambda step: [HALVES, [(1, 2), (3, 0)]][step % 2], 1, "not connected"),
        ("d2", lambda: [(*edge, 0.45) for edge in RING], 5, "smallest eigenvalue"),
        ("decentlam", lambda epoch: ["complete", "ring", "exp"][epoch], 5, "not symmetric"),
        ("decentlam", lambda epoch: "ring" if epoch else "complete", 5, None),
        ("sgp", lambda step: nx.DiGraph([RING[step % 4]]), 5, None),
    ],
)
def test_algorithms_keep_their_requirements(algorithm, function, steps, message):
    schedule = make_schedule(function, algorithm=algorithm, steps=steps)
    if message is None:
        schedule.precheck()
        assert schedule.num_planned_steps == 3 * steps
    else:
        with pytest.raises(UserError, match=message):
            schedule.precheck()

"""Tests of CMA-MAE against per-emitter reference loops, and on problems with known optima."""

import math

import numpy as np
import pytest
import torch

from mlscale.rl.qd import QdProblem, QdSearch
from mlscale.rl.qd.emitters.cma_es import BatchedCmaEs
from mlscale.rl.qd.emitters.thresholds import update_thresholds_
from mlscale.rl.qd.results import generate_notes
from mlscale.rl.qd.tasks.benchmarks import RastriginTask, SphereTask


def reference_update(state, parents, age, *, separable):
    """Apply the equations of Hansen 2016 to one strategy, in float64."""
    mean, sigma, cov, path, sigma_path = state
    mu, n = parents.shape
    weights = math.log(mu + 0.5) - np.log(np.arange(1, mu + 1))
    weights /= weights.sum()
    mu_eff = 1 / (weights**2).sum()
    cc = (4 + mu_eff / n) / (n + 4 + 2 * mu_eff / n)
    cs = (mu_eff + 2) / (n + mu_eff + 5)
    speedup = (n + 2) / 3 if separable else 1
    c1 = speedup * 2 / ((n + 1.3) ** 2 + mu_eff)
    cmu = min(1 - c1, speedup * 2 * (mu_eff - 2 + 1 / mu_eff) / ((n + 2) ** 2 + mu_eff))
    damping = 1 + 2 * max(0, math.sqrt((mu_eff - 1) / (n + 1)) - 1) + cs
    steps = (parents - mean) / sigma
    step = weights @ steps
    whitened = np.linalg.solve(np.linalg.cholesky(cov), step)
    sigma_path = (1 - cs) * sigma_path + math.sqrt(cs * (2 - cs) * mu_eff) * whitened
    mean_square = (sigma_path**2).mean()
    h = mean_square / (1 - (1 - cs) ** (2 * age)) < 2 + 4 / (n + 1)
    path = (1 - cc) * path + h * math.sqrt(cc * (2 - cc) * mu_eff) * step
    cov = (1 - c1 - cmu + (1 - h) * c1 * cc * (2 - cc)) * cov + c1 * np.outer(path, path)
    cov += cmu * sum(w * np.outer(y, y) for w, y in zip(weights, steps, strict=True))
    new_sigma = sigma * math.exp(min(1, cs / damping * (mean_square - 1) / 2))
    cov = np.diag(np.diag(cov)) if separable else cov
    return mean + sigma * step, new_sigma, cov, path, sigma_path


@pytest.mark.parametrize("separable", [False, True])
def test_batched_cma_es_matches_reference(separable):
    strategies = BatchedCmaEs(3, 4, 8, 0.5, separable=separable)
    states = [(np.zeros(4), 0.5, np.eye(4), np.zeros(4), np.zeros(4))] * 3
    generator = torch.Generator().manual_seed(0)
    for age in range(1, 7):
        # Strong selection along one gene stalls the covariance path of the first strategy.
        offspring = strategies.sample(200, generator).transpose(0, 1)
        parents = offspring[:, :8].clone()
        parents[0] = offspring[0, offspring[0, :, 0].argsort()[:8]]
        states = [
            reference_update(state, rows.double().numpy(), age, separable=separable)
            for state, rows in zip(states, parents, strict=True)
        ]
        assert not strategies.update(parents).any()

    cov = torch.diag_embed(strategies.covariance) if separable else strategies.covariance
    paths = strategies.path_ED, strategies.sigma_path_ED
    for actual, *expected in zip(
        (strategies.mean_ED, strategies.sigma_E, cov, *paths), *states, strict=True
    ):
        np.testing.assert_allclose(actual, np.array(expected), rtol=1e-3, atol=1e-4)


def test_cma_es_samples_have_the_learned_covariance():
    strategies = BatchedCmaEs(1, 2, 2, 2.0, separable=False)
    strategies.factor[0] = torch.tensor([[1.0, 0.0], [3.0, 0.5]])
    samples = strategies.sample(20_000, torch.Generator().manual_seed(0))[:, 0]
    np.testing.assert_allclose(samples.T.cov(), [[4, 12], [12, 37]], rtol=0.05)


@pytest.mark.parametrize("learning_rate", [0.0, 0.1, 1.0])
def test_threshold_update_equals_repeated_update_with_cell_mean(learning_rate):
    rng, expected = np.random.default_rng(0), np.full(6, -1.0)
    thresholds = torch.tensor(expected)
    for _ in range(10):
        cells, fitness = rng.integers(5, size=12), rng.normal(size=12)
        fitness[0] = -math.inf
        improvement = update_thresholds_(
            thresholds, torch.tensor(cells), torch.tensor(fitness), learning_rate
        )
        np.testing.assert_allclose(improvement, fitness - expected[cells])
        for cell in range(6):
            accepted = fitness[(cells == cell) & (fitness > expected[cell])]
            for _ in accepted:
                expected[cell] += learning_rate * (accepted.mean() - expected[cell])
        np.testing.assert_allclose(thresholds, expected)


@pytest.mark.parametrize("algorithm", ["cma-mae", "sep-cma-mae"])
def test_cma_mae_without_annealing_solves_ellipsoid_and_restarts(algorithm):
    problem = QdProblem(5, (0, 1), offset=-1e9)
    options = {"archive_lr": 0, "min_threshold": 0, "cma_sigma": 0.5}
    search = QdSearch(problem, algorithm=algorithm, cells=(1,), batch_size=23, **options)
    spreads = []
    for _ in range(200):
        genomes = search.ask()
        spreads.append(genomes[:, 0].std())
        search.tell(-(10.0 ** np.arange(5) * (genomes - 2) ** 2).sum(axis=1), np.zeros(23))

    np.testing.assert_allclose(search.elites().genomes, 2, atol=1e-4)
    converged = int(np.argmin(spreads))
    assert spreads[converged] < 1e-5 < 0.1 < max(spreads[converged:])


def run_sphere(algorithm, **options):
    task = SphereTask(20)
    options = {"iso_sigma": 0.5, "cma_sigma": 0.5, "start": "point", **options}
    search = QdSearch(
        task, algorithm=algorithm, cells=(20, 20), batch_size=110, array_type="torch", **options
    )
    for _ in range(150):
        search.tell(*task.evaluate(search.ask()))
    return search


@pytest.mark.nightly
def test_cma_mae_explores_only_with_annealed_thresholds():
    annealed, greedy = (run_sphere("cma-mae", archive_lr=rate) for rate in (0.05, 0))
    assert annealed.get_metrics()["coverage"] > 0.5 > 2 * greedy.get_metrics()["coverage"]
    assert not any("threshold" in note for note in generate_notes(annealed.state))


def test_cma_mae_warns_about_too_high_minimum_threshold():
    notes = generate_notes(run_sphere("sep-cma-mae", min_threshold=101).state)
    assert any("minimum threshold of 101" in note for note in notes)


@pytest.mark.parametrize(
    ("task", "cost"),
    [
        (SphereTask(5), lambda x: x**2),
        (RastriginTask(5), lambda x: x**2 - 10 * np.cos(2 * np.pi * x) + 10),
    ],
)
def test_benchmark_tasks_match_their_definitions(task, cost):
    genomes = np.array([[2.048] * 5, [-5.12] * 5, [0, 10.24, -1, -6.4, 5]], dtype=np.float32)
    fitness, descriptors = task.evaluate(torch.tensor(genomes))

    last = 100 * (1 - cost(genomes[2] - 2.048).sum() / (5 * cost(-7.168)))
    np.testing.assert_allclose(fitness, [100, 0, last], atol=1e-3)
    np.testing.assert_allclose(descriptors, [[4.096, 6.144], [-10.24, -15.36], [0.5, 3.2]], 1e-5)
    np.testing.assert_allclose([axis.high for axis in task.descriptors], [10.24, 15.36])

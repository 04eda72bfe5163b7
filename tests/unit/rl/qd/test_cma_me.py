"""CMA-ME: strategies together against one alone in a plain loop, and what they find."""

import math

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import GridCells
from mlscale.rl.qd.search.cma_me import CHILDREN, CmaMe, State, updated
from mlscale.rl.qd.tasks.arm import Arm
from mlscale.rl.qd.tasks.quadruped import Quadruped


def one_update(mean, sigma, cov, path, sigma_path, children, fitness, gain):
    """Return the next mean, sigma and covariance of a strategy, after the tutorial's equations."""
    n = len(mean)
    better = [k for k in range(len(gain)) if gain[k] > 0]
    better.sort(key=lambda k: (math.isinf(gain[k]), fitness[k] if math.isinf(gain[k]) else gain[k]))
    better = better[::-1]
    weights = np.array([math.log(len(better) + 0.5) - math.log(k + 1) for k in range(len(better))])
    weights /= weights.sum()
    mu = 1 / (weights**2).sum()
    cc, cs = (4 + mu / n) / (n + 4 + 2 * mu / n), (mu + 2) / (n + mu + 5)
    c1 = 2 / ((n + 1.3) ** 2 + mu)
    cmu = min(1 - c1, 2 * (mu - 2 + 1 / mu) / ((n + 2) ** 2 + mu))
    damps = 1 + 2 * max(0, math.sqrt((mu - 1) / (n + 1)) - 1) + cs
    steps = [(children[k] - mean) / sigma for k in better]
    step = sum(w * y for w, y in zip(weights, steps, strict=True))
    values, vectors = np.linalg.eigh(cov)
    white = vectors @ np.diag(values**-0.5) @ vectors.T @ step
    sigma_path = (1 - cs) * sigma_path + math.sqrt(cs * (2 - cs) * mu) * white
    path = (1 - cc) * path + math.sqrt(cc * (2 - cc) * mu) * step
    usual = math.sqrt(n) * (1 - 1 / (4 * n) + 1 / (21 * n * n))
    spread = sum(w * np.outer(y, y) for w, y in zip(weights, steps, strict=True))
    new = (1 - c1 - cmu) * cov + c1 * np.outer(path, path) + cmu * spread
    growth = math.exp(min(1, cs / damps * (np.linalg.norm(sigma_path) / usual - 1)))
    return mean + sigma * step, sigma * growth, new


def test_many_strategies_are_updated_as_each_alone() -> None:
    draws = torch.Generator().manual_seed(0)
    num, children, genes = 5, 12, 3
    roots = torch.randn(num, genes, genes, generator=draws)
    state = State(
        torch.randn(num, genes, generator=draws),
        torch.rand(num, generator=draws) + 0.5,
        roots @ roots.mT + torch.eye(genes),
        torch.randn(num, genes, generator=draws),
        torch.randn(num, genes, generator=draws),
    )
    genomes = torch.randn(num, children, genes, generator=draws)
    fitness = torch.randn(num, children, generator=draws)
    gain = torch.randn(num, children, generator=draws)
    gain[:, ::4] = math.inf  # in empty cells
    gain[4] = -1.0
    found, restarts = updated(state, genomes, fitness, gain)
    assert restarts.tolist() == [False] * 4 + [True]
    for k in range(4):
        parts = [part[k].double().numpy() for part in (*state, genomes, fitness, gain)]
        for ours, expected in zip(found, one_update(*parts), strict=False):
            assert np.allclose(ours[k], expected, rtol=1e-4, atol=1e-5)


def test_it_finds_more_than_its_first_batch_and_restarts_where_nothing_improves() -> None:
    arm, batch = Arm(), 10 * CHILDREN + 5
    archive = Archive(GridCells((32, 32), torch.zeros(2), torch.ones(2)), 8, 2)
    draws = torch.Generator().manual_seed(0)
    genomes = arm.sample(batch, draws)
    archive.add(genomes, *arm.evaluate(genomes))
    first, search = archive.qd_score(-1.0), CmaMe(arm, batch, 0.05)
    for _ in range(100):
        genomes = search.propose(archive, batch, draws)
        assert genomes.shape == (batch, 8)
        found = arm.evaluate(genomes)
        search.learn(genomes, found.fitness_B, archive.add(genomes, *found))
    assert archive.qd_score(-1.0) > 2 * first
    # What was saved goes on as it would have
    other = CmaMe(arm, batch, 0.05)
    other.load(search.saved())
    state = draws.get_state()
    expected = search.propose(archive, 40, draws)
    draws.set_state(state)
    assert torch.equal(other.propose(archive, 40, draws), expected)


def test_networks_are_too_large_for_it() -> None:
    with pytest.raises(UserError, match="up to 256 genes, and quadruped has 2,636"):
        CmaMe(Quadruped(), 512, 0.1)

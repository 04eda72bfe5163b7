"""`mlscale decentral graphs`: neighbors, messages, how fast a graph mixes; and drawings of it."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.decentral.exchange.costs import count_sends
from mlscale.decentral.graphs.mixing import check_connected
from mlscale.decentral.graphs.modes import ZERO, Decay, decay_of
from mlscale.decentral.graphs.names import FAMILIES, FILE_ABOUT
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.report import write_report

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mlscale.core.runs import Run
    from mlscale.decentral.graphs.config import GraphsConfig
    from mlscale.decentral.graphs.mixing import Graph, Mixing

TARGET = 1e-3
GAMMAS = (0.9, 0.99)
PROTOCOL = {
    "degree": "the most others that a rank receives from in a round",
    "gap": "the share of the distance to the mean that a round takes away at least",
    "rounds": "until a thousandth of the distance is left, - for never",
    "disagreement": "mean square distance to the mean under unit noise, - if it grows",
    "effective": "effective neighbours, a value keeping 0.9 of itself each round",
    "exact": "rounds that leave exactly the mean, - if a period does not",
}
"""What the columns of the table mean; of several rounds the gap is that of the mean one."""


def run(config: GraphsConfig, run: Run) -> Result:
    """Return the properties of every graph at every number of ranks; draw them if there is room."""
    graphs = list(_graphs(config, run))
    rows = []
    for done, graph in enumerate(graphs):
        run.reporter.progress(done, len(graphs), f"measuring {graph.name}, n = {graph.num_ranks}")
        rows.append(_row(graph))
    families = [{"graph": family.pattern, "about": family.about} for family in FAMILIES]
    families.append({"graph": "file:PATH", "about": FILE_ABOUT})
    tables = {"graphs": rows, "families": families}
    result = Result(study=run.study, protocol=PROTOCOL, tables=tables)
    if run.path is not None:
        write_report(run, result, _draw(graphs, run))
    return result


def _graphs(config: GraphsConfig, run: Run) -> Iterator[Graph]:
    """Return the graphs asked for; a family that has none of so many ranks is left out."""
    for num_ranks in config.n:
        for name in config.graph or [family.named() for family in FAMILIES]:
            try:
                graph = make_graph(
                    name,
                    num_ranks,
                    weights=config.weights,
                    form=config.form,
                    damping=config.damping,
                    seed=config.seed,
                )
            except UserError as error:
                if config.graph:
                    raise
                run.note(f"{name} left out at n = {num_ranks}: {error.message}")
                continue
            if name in config.graph:
                check_connected(graph)
            yield graph


def _row(graph: Graph) -> dict[str, Any]:
    found = measure(graph)
    return {
        "n": graph.num_ranks,
        "graph": graph.name,
        "period": graph.period,
        "degree": found.degree,
        "sends": found.sends,
        "rho": found.rho_round,
        "gap": found.gap,
        "rounds": found.rounds,
        "lambda_min": found.lambda_min,
        "disagreement": found.disagreement,
        "effective_neighbours": found.effective[0.9],
        "effective_neighbours_99": found.effective[0.99],
        "symmetric": found.is_symmetric,
        "keeps_mean": found.keeps_mean,
        "exact_after": found.exact_after,
    }


def _draw(graphs: list[Graph], run: Run) -> dict[str, str]:
    from mlscale.decentral.graphs.drawing import draw_graph  # matplotlib, which a listing needs not

    drawings = {}
    for done, graph in enumerate(graphs):
        title = f"{graph.name}, n = {graph.num_ranks}"
        run.reporter.progress(done, len(graphs), f"drawing {title}")
        drawings[title] = draw_graph(graph, run)
    return drawings


@dataclass(frozen=True, slots=True, kw_only=True)
class Properties:
    """The properties of a graph.

    For graphs with several rounds rho is that of a whole period; for random matchings it is the
    root of the factor by which the expected squared distance to the mean shrinks a round.

    Args:
        degree: The most neighbors that a rank receives from in a round.
        sends: Messages a rank sends a round, on average over ranks and rounds.
        rho: || W - J ||_2: what a period leaves of the distance to the mean, at most.
        rho_round: rho to the power of 1 / rounds of a period.
        gap: 1 - rho_round.
        rounds: Rounds until the distance is 1e-3 of what it was; None for never.
        lambda_min: The smallest eigenvalue of a static symmetric matrix, None for others.
        disagreement: Mean square distance to the mean, over ranks, when unit noise comes in before
            every round; None if it grows for ever.
        effective: Effective neighbors by gamma; None where the mean is not kept.
        is_symmetric: Whether any two ranks give each other the same weight, in every round.
        keeps_mean: Whether the mean over ranks never changes.
        exact_after: Rounds from the first that leave exactly the mean, None if a period does not.
    """

    degree: int
    sends: float
    rho: float
    rho_round: float
    gap: float
    rounds: int | None
    lambda_min: float | None
    disagreement: float | None
    effective: dict[float, float | None]
    is_symmetric: bool
    keeps_mean: bool
    exact_after: int | None


def measure(graph: Graph, *, gammas: Sequence[float] = GAMMAS) -> Properties:
    """Return the properties of a graph.

    Args:
        graph: One with a period, or random matchings.
        gammas: For the effective neighbors, each in [0, 1).
    """
    rounds = rounds_of(graph)
    decay = decay_of(graph)
    rho = decay.norm
    rho_round = rho ** (1 / len(rounds))
    keeps_mean = all(mixing.is_column_stochastic for mixing in rounds)
    apart = decay.disagreement(1.0)
    return Properties(
        degree=max(int(mixing.degrees.max()) for mixing in rounds),
        sends=count_sends(graph).mean,
        rho=rho,
        rho_round=rho_round,
        gap=1 - rho_round,
        rounds=decay.exact or rounds_to(rho_round),
        lambda_min=decay.least,
        disagreement=apart if math.isfinite(apart) else None,
        effective={
            gamma: effective_neighbours(decay, graph.num_ranks, gamma) if keeps_mean else None
            for gamma in gammas
        },
        is_symmetric=all(mixing.is_symmetric for mixing in rounds),
        keeps_mean=keeps_mean,
        exact_after=decay.exact,
    )


def rounds_of(graph: Graph) -> list[Mixing]:
    """Return the rounds of a period; of a graph without one its first, which stands for all."""
    return [graph.at(step) for step in range(graph.period or 1)]


def rounds_to(rho: float, target: float = TARGET) -> int | None:
    """Return ceil(ln target / ln rho), the rounds that shrink a distance to a share of itself.

    Args:
        rho: What a round leaves of it.
        target: The share, in (0, 1).

    Returns:
        The rounds, at least 1; None when nothing shrinks.
    """
    if rho >= 1 - ZERO:
        return None
    if rho <= target:
        return 1
    # Powers that hit the target exactly must not take a round more for rounding.
    return math.ceil(math.log(target) / math.log(rho) - 1e-9)


def effective_neighbours(decay: Decay, num_ranks: int, gamma: float) -> float:
    """Return with how many ranks a rank shares its noise, in effect.

    Of values that take unit noise and are mixed, then shrunk by sqrt(gamma), round after round,
    this is how many times smaller the variance is than without mixing. Where rounds differ, the
    variance is averaged over those of a period.

    Args:
        decay: Of a graph that keeps the mean.
        num_ranks: N.
        gamma: By how much the variance shrinks in a round, in [0, 1).

    Source: Vogels, Hendrikx and Jaggi 2022 (NeurIPS), the effective number of neighbors.
    """
    alone = 1 / (1 - gamma)
    return alone / (alone / num_ranks + decay.disagreement(gamma))

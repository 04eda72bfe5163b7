"""Two graph functions: Ada, and a topology that adapts to the dispersion of the replicas.

mlscale decentral train --graph examples/methods/adaptive_graph.py:adaptive --engine simulate
"""

from typing import Any

MAX_GINI = 2e-3
"""The highest dispersion at which one peer per step is enough."""


def ada(n: int, epoch: int, num_epochs: int = 30) -> str:
    """Ada: a ring lattice that shrinks to a ring within three quarters of the epochs."""
    k0 = max(n // 4, min(8, n - 1))
    k = max(k0 - 4 * max(k0 - 2, 0) * epoch // (3 * num_epochs), 2)
    return "complete" if k >= n - 1 else f"lattice-{k - k % 2}"


def adaptive(n: int, dispersion: Any) -> str:
    """Use the cheapest graph, and a denser one for an epoch whenever the replicas drift apart."""
    if dispersion is None or dispersion.gini > MAX_GINI:
        return "exp"
    return "onepeer"

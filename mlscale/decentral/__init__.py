"""Decentralized training: gossip SGD on any graph, Ada, and the benchmark against all-reduce.

Source work: Xie, Yin, Zhou, Oral and Wang 2025 (arXiv 2509.12213), DBench and Ada, of which only
the abstract is available: no table of it is quoted, and the rule by which Ada's graph shrinks is
ours after its idea. Graphs, algorithms and metrics come from the papers named beside them.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["Gossip", "OverlappedGossip"]

if TYPE_CHECKING:
    from mlscale.decentral.gossip import Gossip
    from mlscale.decentral.overlap import OverlappedGossip
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {"mlscale.decentral.gossip": ["Gossip"], "mlscale.decentral.overlap": ["OverlappedGossip"]},
    )

"""Interlocking backpropagation: each pipeline stage trains on a loss a few stages downstream.

Source: Gomez et al. 2022 (JMLR). The implementation follows the abstract and the released code, and
none of the paper's results are quoted.

Notation: K stages; M micro-batches; n (the reach) is the number of stages from a stage to the loss
that trains it, both included.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["Interlock"]

if TYPE_CHECKING:
    from mlscale.interlock.user_loop.interlock import Interlock
else:
    __getattr__, __dir__ = lazy_exports(
        __name__, {"mlscale.interlock.user_loop.interlock": ["Interlock"]}
    )

"""Look up and build decentralized algorithms by name."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.decentral.algorithms.choco import ChocoSGD
from mlscale.decentral.algorithms.d2 import D2
from mlscale.decentral.algorithms.diloco import DEFAULT_OUTER_LR, DEFAULT_OUTER_MOMENTUM, DiLoCo
from mlscale.decentral.algorithms.dsgd import AdaptThenCombine, AllReduce, CombineWhileAdapt
from mlscale.decentral.algorithms.gradient_tracking import GradientTracking
from mlscale.decentral.algorithms.local_sgd import GossipPGA, LocalSGD
from mlscale.decentral.algorithms.momentum import DecentLaM, QuasiGlobalMomentum
from mlscale.decentral.algorithms.outer_sync import OuterSync
from mlscale.decentral.algorithms.push_sum import PushSum

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.decentral.algorithms.base import Algorithm
    from mlscale.decentral.algorithms.sync_options import SyncOptions
    from mlscale.decentral.compression.registry import CompressionCodec
    from mlscale.decentral.exchange.mixer import GossipMixer

ALGORITHMS: dict[str, type[Algorithm]] = {
    "atc": AdaptThenCombine,
    "awc": CombineWhileAdapt,
    "sgp": PushSum,
    "qg-dsgdm": QuasiGlobalMomentum,
    "decentlam": DecentLaM,
    "tracking": GradientTracking,
    "d2": D2,
    "choco": ChocoSGD,
    "pga": GossipPGA,
    "local": LocalSGD,
    "diloco": DiLoCo,
    "allreduce": AllReduce,
}


def find_algorithm(name: str) -> type[Algorithm]:
    """Return the algorithm class for a name, or raise `UserError` if it is unknown."""
    if name not in ALGORITHMS:
        listing = f"algorithms: {', '.join(ALGORITHMS)}"
        raise make_unknown_name_error("algorithm", name, ALGORITHMS, listing=listing)
    return ALGORITHMS[name]


def make_algorithm(
    name: str,
    x: Tensor,
    mixer: GossipMixer,
    *,
    codec: str | CompressionCodec = "top-k",
    inner_steps: int | None = None,
    outer_lr: float = DEFAULT_OUTER_LR,
    outer_momentum: float = DEFAULT_OUTER_MOMENTUM,
    sync: SyncOptions | None = None,
) -> Algorithm:
    """Build a decentralized algorithm in its initial state.

    Args:
        name: A key of `ALGORITHMS`.
        x: (..., P) flat parameters.
        mixer: Exchanges tensors between replicas.
        codec: The compression operator of CHOCO-SGD, or its name.
        inner_steps: Steps between global averages in local, pga and diloco. None selects the
            algorithm's default.
        outer_lr: Learning rate of DiLoCo's outer optimizer.
        outer_momentum: Momentum of DiLoCo's outer optimizer.
        sync: The options of local and diloco for slow links. Default: a blocking all-reduce.

    Raises:
        UserError: The algorithm or codec is unknown, or `inner_steps` is less than 1.
    """
    algorithm_class = find_algorithm(name)
    if inner_steps is not None and inner_steps < 1:
        raise UserError(f"inner_steps must be at least 1, got {inner_steps}")
    if sync is not None:
        if algorithm_class is not DiLoCo:
            outer_lr, outer_momentum = 1.0, 0.0
        inner_steps = inner_steps or algorithm_class.period_steps
        return OuterSync(
            x,
            mixer,
            sync,
            inner_steps=inner_steps,
            outer_lr=outer_lr,
            outer_momentum=outer_momentum,
        )
    options: dict[str, Any] = (
        {"inner_steps": inner_steps} if algorithm_class.uses_global_average and inner_steps else {}
    )
    if algorithm_class is DiLoCo:
        options |= {"outer_lr": outer_lr, "outer_momentum": outer_momentum}
    if algorithm_class is not ChocoSGD:
        return algorithm_class(x, mixer, **options)
    return ChocoSGD(x, mixer, find_codec(codec) if isinstance(codec, str) else codec)


def find_codec(name: str) -> CompressionCodec:
    """Return the codec for a name, or raise `UserError` if it is unknown."""
    from mlscale.decentral.compression.registry import CODECS

    if name not in CODECS:
        raise make_unknown_name_error("codec", name, CODECS, listing=f"codecs: {', '.join(CODECS)}")
    return CODECS[name]

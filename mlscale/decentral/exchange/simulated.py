"""Simulated gossip: all replicas are rows of one matrix.

Shape letters: N replicas; P parameters; K gathered values.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from mlscale.core.seeding import derive_seed
from mlscale.decentral.compression.registry import CompressionCodec
from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.exchange.doubling import count_sends_per_rank
from mlscale.decentral.exchange.flat import upcast_half
from mlscale.decentral.exchange.mixer import ExchangeHandle, TrafficStats
from mlscale.decentral.graphs.mixing import MixingMatrix

DENSE_MATMUL_MIN_DENSITY = 0.1
"""Fraction of nonzero entries above which a dense matmul is faster than a sparse one."""


class SimulatedMixer:
    """A mixer that multiplies the stacked parameters by the mixing matrix.

    Args:
        get_mixing: Returns the mixing matrix of a step, with the algorithm's weights.
        seed: The seed for stochastic rounding in codecs.

    Attributes:
        traffic: Cumulative bytes sent, averaged over the replicas.
    """

    def __init__(self, get_mixing: Callable[[int], MixingMatrix], seed: int = 0) -> None:
        self._get_mixing = get_mixing
        self._seed = seed
        self.traffic = TrafficStats()
        self._last: tuple[MixingMatrix, Tensor] | None = None

    def start(self, x_NP: Tensor, step: int) -> ExchangeHandle:
        """Count the traffic, and return a handle that applies the mixing matrix."""
        self.traffic.sent_bytes += count_sends_per_rank(self._get_mixing(step)) * x_NP[0].nbytes
        return self._defer_matmul(x_NP, step)

    def average(self, x_NP: Tensor, step: int, *, into: Tensor) -> Tensor:
        """Apply the step's mixing matrix. See `Mixer.average`."""
        return self.start(x_NP, step)(into)

    def start_encoded(
        self, x_NP: Tensor, step: int, codec: CompressionCodec
    ) -> tuple[Tensor, ExchangeHandle]:
        """Encode and decode each replica's row before mixing. See `Mixer.start_encoded`."""
        num_parameters = x_NP.shape[1]
        q_NP = torch.stack(
            [
                codec.decode(
                    codec.encode(x_P, make_codec_rng(self._seed, rank, step, x_P.device)),
                    num_parameters,
                )
                for rank, x_P in enumerate(x_NP)
            ]
        ).to(x_NP)
        sends = float(self._get_mixing(step).degrees.mean())
        self.traffic.sent_bytes += sends * codec.num_bytes(num_parameters)
        return q_NP, self._defer_matmul(q_NP, step)

    def mean(self, x_NP: Tensor, *, in_place: bool = False) -> Tensor:
        """Return the mean over replicas, repeated in every row. See `Mixer.mean`."""
        self.traffic.sent_bytes += count_all_reduce_bytes(x_NP[0].nbytes, len(x_NP))
        mean_NP = upcast_half(x_NP).mean(dim=0, keepdim=True).to(x_NP.dtype).expand_as(x_NP)
        return x_NP.copy_(mean_NP) if in_place else mean_NP.clone()

    def gather(self, values_NK: Tensor) -> Tensor:
        """Count the traffic of an all-gather. See `GossipMixer.gather`."""
        self.traffic.sent_bytes += (len(values_NK) - 1) * values_NK[0].nbytes
        return values_NK

    def locate(self, x_NP: Tensor, /) -> tuple[Sequence[int], int]:
        """Return all ranks, and their number."""
        return range(len(x_NP)), len(x_NP)

    def start_all_to_all(self, sent_NNS: Tensor, /) -> Callable[[], Tensor]:
        """Transpose the senders and the receivers. See `AllToAll.start_all_to_all`."""
        self.traffic.sent_bytes += (len(sent_NNS) - 1) * sent_NNS[0, 0].nbytes
        return sent_NNS.transpose(0, 1).contiguous

    def _defer_matmul(self, x_NP: Tensor, step: int) -> ExchangeHandle:
        def wait(into: Tensor | None = None) -> Tensor:
            wide_NP = upcast_half(x_NP)
            mixed_NP = (self._get_matrix(step, wide_NP) @ wide_NP).to(x_NP.dtype)
            return mixed_NP if into is None else into.copy_(mixed_NP)

        return wait

    def _get_matrix(self, step: int, like: Tensor) -> Tensor:
        """Return a step's (N, N) mixing matrix with the dtype and device of `like`."""
        mixing = self._get_mixing(step)
        if self._last is None or self._last[0] is not mixing or self._last[1].dtype != like.dtype:
            matrix = _as_tensor(mixing, like.dtype).to(like.device, non_blocking=like.is_cuda)
            self._last = mixing, matrix
        return self._last[1]


def make_codec_rng(seed: int, rank: int, step: int, device: torch.device) -> torch.Generator:
    """Create the RNG for a replica's stochastic rounding in a step, identical in all engines."""
    rng = torch.Generator(device)
    rng.manual_seed(derive_seed(seed, "codec", rank, step))
    return rng


def _as_tensor(mixing: MixingMatrix, dtype: torch.dtype) -> Tensor:
    num_ranks = mixing.num_ranks
    if len(mixing.weights_E) > DENSE_MATMUL_MIN_DENSITY * num_ranks**2:
        return torch.from_numpy(mixing.to_dense()).to(dtype)
    indices_2E = torch.from_numpy(np.stack((mixing.entry_rows, mixing.sources_E)))
    weights_E = torch.from_numpy(mixing.weights_E).to(dtype)
    return torch.sparse_coo_tensor(
        indices_2E, weights_E, (num_ranks, num_ranks), check_invariants=True, is_coalesced=True
    )

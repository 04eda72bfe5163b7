"""A categorical Q-network head, trained with cross-entropy on HL-Gauss targets.

Values are binned on a symmetric logarithmic scale, so that one set of bins resolves both the values
near 1 of Pong and those near 100 of a game with frequent rewards. A Q-value is the inverse
transform of the expected bin center.

Shape suffixes: B batch size; I input features; A actions; K bins.

Source: Farebrother et al. 2024, section 3.1 (HL-Gauss); Hafner et al. 2023 (symlog).
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from mlscale.rl.dqn.learning.dueling import LinearDuelingHead

NUM_BINS = 41
MAX_SYMLOG_VALUE = 5.0
"""The outermost bin center, a value of 147. Larger targets are clipped."""
BIN_WIDTH = 2 * MAX_SYMLOG_VALUE / (NUM_BINS - 1)
TARGET_STD = 0.75 * BIN_WIDTH


class CategoricalHead(nn.Module):
    """Computes Q-values from a distribution over value bins for each action.

    Attributes:
        logits: Maps features (B, I) to logits (B, A, K), with value and advantage streams.
    """

    centers_K: Tensor

    def __init__(self, num_features: int, num_actions: int) -> None:
        super().__init__()
        self.logits = LinearDuelingHead(num_features, num_actions, (NUM_BINS,))
        centers_K = torch.linspace(-MAX_SYMLOG_VALUE, MAX_SYMLOG_VALUE, NUM_BINS)
        self.register_buffer("centers_K", centers_K, persistent=False)

    def forward(self, features_BI: Tensor) -> Tensor:
        """Compute the Q-values (B, A)."""
        mean_BA: Tensor = self.logits(features_BI).softmax(dim=-1) @ self.centers_K
        return mean_BA.sign() * mean_BA.abs().expm1()


def compute_target_probabilities(target_B: Tensor) -> Tensor:
    """Spread each target value (B,) over the bins (B, K) as a Gaussian on the symlog scale."""
    mean_B = (target_B.sign() * target_B.abs().log1p()).clamp(-MAX_SYMLOG_VALUE, MAX_SYMLOG_VALUE)
    limit = MAX_SYMLOG_VALUE + BIN_WIDTH / 2
    edges = torch.linspace(-limit, limit, NUM_BINS + 1, device=target_B.device)
    cumulative = torch.erf((edges - mean_B[:, None]) / (TARGET_STD * 2**0.5))
    mass_BK = cumulative[:, 1:] - cumulative[:, :-1]
    return mass_BK / mass_BK.sum(dim=1, keepdim=True)

"""Row types of the result tables of `mlscale quant diff`."""

from __future__ import annotations

from typing import Literal, TypedDict


class TensorDiffRow(TypedDict):
    """The comparison of one tensor between two checkpoints.

    The metrics are None unless the tensor has the same shape in both. `squares` and
    `change_squares` are the squared L2 norms of the first tensor and of the difference.
    """

    name: str
    status: Literal["same", "changed", "reshaped", "removed", "added"]
    shape: list[int] | None
    second_shape: list[int] | None
    dtype: str | None
    second_dtype: str | None
    relative_change: float | None
    sqnr_db: float | None
    max_change: float | None
    squares: float | None
    change_squares: float | None


class MetricChange(TypedDict):
    """A metric in two probe runs, and its change (second minus first)."""

    first: float | None
    second: float | None
    change: float | None


class LayerDiffRow(TypedDict):
    """The comparison of one linear layer between two probe runs. `sqnr_db` is keyed by scheme."""

    name: str
    sqnr_db: dict[str, MetricChange]
    crest: MetricChange
    kurtosis: MetricChange
    max_abs: MetricChange
    rank: MetricChange
    num_outlier_features: MetricChange
    remedy: list[str | None]


class ModelDiffRow(TypedDict):
    """The comparison of one scheme's whole-model metrics between two probe runs."""

    scheme: str
    kl: MetricChange
    top1: MetricChange
    hidden_sqnr_db: MetricChange
    hidden_cosine: MetricChange
    score_error: MetricChange
    perplexity_change: MetricChange

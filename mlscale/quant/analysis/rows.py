"""Row types of the tables in a `quant probe` result.

The keys are part of the `result.json` format. Reports read the rows after JSON conversion, which
replaces every non-finite number with None, such as the infinite SQNR of a lossless layer.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, TypedDict

MAX_CHANGED_DECISIONS = 0.02
"""The fraction of decisions that a model that is good enough may change."""
WORST_METRICS = {
    "kl": ("kl_ci95",),
    "top1": (),
    "hidden_sqnr_db": (),
    "hidden_cosine": (),
    "score_error": ("score_spread",),
    "box_error": (),
    "variation_error": (),
}
"""The metrics that a model takes from its worst output, and the values that come with each."""
HIGHER_IS_BETTER = ("top1", "hidden_sqnr_db", "hidden_cosine")


class InputMetrics(TypedDict):
    """Statistics of a linear layer's inputs. All are None if the layer was never called."""

    crest: float | None
    predicted_a8_db: float | None
    relative_rmse: float | None
    rmse: float | None
    token_std: float | None
    max_abs: float | None
    kurtosis: float | None
    num_outlier_features: int | None


class LayerRow(InputMetrics):
    """A row of the `layers` table: one linear layer's SQNR, sensitivity and remedy.

    `rank_score` is the predicted sensitivity, and `kl` is the sensitivity measured by `--sweep`.
    `fed_by` names the normalization layer that produces the input, or is empty. `remedy` is "none",
    "keep" or, only with `--min-sqnr-db`, the name of another scheme for this layer.
    """

    name: str
    kind: str
    rows_in: int
    rows_sampled: int
    features_in: int
    features_out: int
    calls: int
    fed_by: str
    sqnr_db: dict[str, float]
    bitsandbytes_db: float | None
    gain_std: float | None
    spectral_norm: float
    rank_score: float
    rank: int
    kl: float | None
    remedy: str | None
    keep: bool


class PerplexityChange(TypedDict):
    """Relative change in perplexity after quantization, with its 95% confidence interval."""

    value: float
    ci95: tuple[float, float] | None


class OutputMetrics(TypedDict):
    """End-to-end error of a quantized model. Metrics that do not apply to the output are None.

    `quantization_error` is the KL divergence for logits, the mean squared error for scores, and
    the relative squared error for hidden states. `variation_error` is the RMSE divided by the
    outputs' standard deviation between examples.

    With several outputs or groups of channels, each metric is the worst in `outputs`.
    `reshaped_outputs` names the outputs whose shape changes on some examples, which are skipped.
    """

    kl: float | None
    kl_ci95: tuple[float, float] | None
    top1: float | None
    perplexity: float | None
    unquantized_perplexity: float | None
    perplexity_change: PerplexityChange | None
    hidden_sqnr_db: float | None
    hidden_cosine: float | None
    score_error: float | None
    score_spread: float | None
    box_error: float | None
    variation_error: float | None
    quantization_error: float | None
    outputs: NotRequired[list[OutputRow]]
    reshaped_outputs: NotRequired[list[str]]


class OutputRow(OutputMetrics):
    """The error of one output, or of a group of its channels."""

    name: str
    kind: str


def find_worst_output(rows: Sequence[Mapping[str, Any]], metric: str) -> Mapping[str, Any] | None:
    """Return the row with the worst value of a metric, or None if no output has that metric."""
    sign = -1 if metric in HIGHER_IS_BETTER else 1
    return max(
        (row for row in rows if row[metric] is not None),
        key=lambda row: math.inf if math.isnan(row[metric]) else sign * row[metric],
        default=None,
    )


class SchemeErrorRow(OutputMetrics):
    """A row of the `model` table: the end-to-end error under one quantization scheme."""

    scheme: str


class OutlierFeatureRow(TypedDict):
    """An outlier feature and the fractions of sites and positions in which it is large."""

    feature: int
    fraction_of_sites: float
    fraction_of_positions: float
    max_fraction: float


class OutlierRuleRow(TypedDict):
    """A row of the `outliers` table: the outlier features that one threshold rule finds."""

    rule: str
    sites: int
    pooled: list[OutlierFeatureRow]
    any_site: list[OutlierFeatureRow]


class MassiveActivationRow(TypedDict):
    """A row of the `massive` table: one feature's massive activations in one block's output."""

    site: str
    feature: int
    hits: int
    sequences: int
    positions: list[int]
    value: float
    times_median: float


class ResidualMaximumRow(TypedDict):
    """A row of the `residual` table: the maximum magnitude in one block's output."""

    site: str
    max_abs: float


class ActivationHeatmap(TypedDict):
    """Max-pooled magnitudes of a layer's input, indexed by token cell and channel cell."""

    tokens_per_cell: int
    channels_per_cell: int
    values: list[list[float]]


class ActivationHeatmapRow(ActivationHeatmap):
    """A row of the `sites` table: the input heatmap of one low-SQNR layer."""

    name: str


class WeightStatsRow(TypedDict):
    """A row of the `weights` table: one weight matrix's SQNR by scheme, and its norms."""

    name: str
    features_out: int
    features_in: int
    weight_sqnr_db: dict[str, float]
    spectral_norm: float
    max_abs: float


class NormGainRow(TypedDict):
    """A row of the `gains` table: the standard deviation of one normalization layer's gains."""

    name: str
    gain_std: float
    features: int


class UnmeasuredWeightsRow(TypedDict):
    """The weights that the probe could not measure for one reason."""

    reason: str
    weights: int
    names: list[str]


class CoverageTable(TypedDict):
    """The `coverage` table: how many of the model's weights the probe analyzed.

    `unused` names the checkpoint's matrices that are not part of the model, such as a custom head.
    """

    linears: int
    covered_weights: int
    missed_weights: int
    share: float
    excluded: dict[str, int]
    unseen: list[str]
    unseen_weights: int
    not_measured: list[UnmeasuredWeightsRow]
    unused: list[str]
    unused_weights: int


class ErrorAdditivityTable(TypedDict):
    """The `additivity` table: single-layer errors compared with the fully quantized model's."""

    sequences: int
    sum_over_layers: float
    together: float
    rank_correlation: float | None
    reuses_layers: bool


class AdviceTable(TypedDict):
    """The `advice` table: the layers to keep in 16-bit precision and the settings of each tool.

    `quantization_error`, `is_below` and `num_measured` describe the search for `--target-kl`, if
    there was one.
    """

    target: float | None
    quantization_error: NotRequired[float]
    is_below: NotRequired[bool]
    num_measured: NotRequired[int]
    keep: list[str]
    skip_modules: list[str]
    settings: dict[str, dict[str, Any]]
    remedies: dict[str, int]


class MeasuredModelRow(TypedDict):
    """The nominal size and end-to-end error of an int8 model. Other schemes have no size."""

    bytes: int | None
    error: float | None
    ci95: tuple[float, float] | None


class VerdictRow(TypedDict):
    """The verdict on plain int8. `reason` is None where the scalar error alone decides it."""

    status: Literal["good enough", "not good enough", "withheld", "undecided"]
    reason: str | None


class RecommendationTable(TypedDict):
    """The `recommendation` table: the layers of `advice/keep.json` and their measured effect.

    `models` has the entries "w8a8" and "recommended", which is w8a8 with `keep`, and other schemes.
    With a single example or batch, `is_held_out` is false, and it has none that is fitted to data.
    `best` is the entry that the probe recommends. The errors are those of the export `formats`.
    `unsupported` names the layers that w8a8 leaves in 16 bits in any case, and `weight_only` the
    parameters that are stored in int8 but multiplied in floating point. `weight_only_fraction` is
    their fraction of the matmul weights. `compares_schemes` is false if an export would differ from
    the simulation in the `model` table. `outputs` has the error of each output under plain int8.
    """

    keep: list[str]
    unsupported: list[str]
    examples: int
    is_held_out: bool
    models: dict[str, MeasuredModelRow]
    best: str
    formats: list[str]
    acceptable_error: float
    verdict: VerdictRow
    weight_only: list[str]
    weight_only_fraction: float
    compares_schemes: bool
    outputs: NotRequired[list[OutputRow]]

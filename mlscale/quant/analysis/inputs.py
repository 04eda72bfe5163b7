"""First analysis pass: statistics of linear-layer inputs and of the residual stream.

Per-feature maxima cover all tokens, while means use a uniform sample of tokens. Layers that read
the same normalization layer share one set of statistics.

Shape letters: R rows (tokens); S sampled rows; I features; B sequences; N positions; T tokens in a
batch.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor, nn

from mlscale.quant.analysis.convolution import round_patches, select_example_peaks
from mlscale.quant.analysis.intercept import MatmulCall
from mlscale.quant.analysis.layer_inputs import ConvPatches, LayerInput
from mlscale.quant.analysis.rows import InputMetrics, MassiveActivationRow, ResidualMaximumRow
from mlscale.quant.analysis.wiring import LayerConnectivity
from mlscale.quant.metrics.values import (
    OUTLIER_MIN_POSITION_FRACTION,
    OutlierFeatureCounter,
    RoundTripError,
    crest_factor_per_token,
    find_massive_activations,
    kurtosis_per_token,
    make_deviation_outlier_rule,
    make_magnitude_outlier_rule,
    predict_int8_activation_sqnr,
    std_per_token,
)

MAX_INPUT_SAMPLE_ROWS = 256
"""Maximum number of rows per call that are sampled for mean statistics."""
OUTLIER_RULES = {
    "6.0": make_magnitude_outlier_rule(6.0),
    "4.2": make_magnitude_outlier_rule(4.2),
    "mean + 4 std": make_deviation_outlier_rule(4.0),
}
OUTLIER_THRESHOLD = 6.0


@dataclass(slots=True)
class InputStatistics:
    """Running input statistics of a linear layer, or of several layers that share an input.

    Attributes:
        maxima_I: (I,) maximum magnitude of each feature over all rows.
        outliers_I: (I,) number of sampled rows in which a feature reaches the LLM.int8() threshold.
        max_rows: Maximum number of rows sampled per call; None to use all rows.
        num_rows: Number of rows seen.
        num_sampled: Number of rows sampled.
        num_calls: Number of calls seen.
        error: Int8 quantization error of the sampled rows.
        crest_sum: Sum of the sampled rows' crest factors; for a patch, that of a whole example.
        std_sum: Sum of the sampled rows' standard deviations.
        kurtosis_sum: Sum of the kurtosis of the sampled rows for which it is defined.
        num_kurtosis: Number of rows in `kurtosis_sum`.
    """

    maxima_I: Tensor
    outliers_I: Tensor
    max_rows: int | None = MAX_INPUT_SAMPLE_ROWS
    num_rows: int = 0
    num_sampled: int = 0
    num_calls: int = 0
    error: RoundTripError = field(default_factory=RoundTripError)
    crest_sum: float = 0.0
    std_sum: float = 0.0
    kurtosis_sum: float = 0.0
    num_kurtosis: int = 0

    def add_maxima(self, inputs: LayerInput) -> None:
        """Update only the feature maxima, on which schemes are calibrated."""
        self.maxima_I = torch.maximum(self.maxima_I.to(inputs.source.device), inputs.maxima)

    def add(self, x_RI: Tensor | LayerInput) -> Tensor:
        """Update the statistics with input rows and return the sampled rows (S, I)."""
        inputs = LayerInput(x_RI) if isinstance(x_RI, Tensor) else x_RI
        self.add_maxima(inputs)
        if self.max_rows is None:
            index_S = torch.arange(len(inputs))
            x_SI = inputs.rows
        else:
            index_S = sample_row_indices(len(inputs), self.max_rows, self.num_calls)
            x_SI = inputs.select_rows(index_S)
        self.num_rows += len(inputs)
        self.num_sampled += len(x_SI)
        self.num_calls += 1
        self.outliers_I = self.outliers_I.cpu() + (x_SI.abs() >= OUTLIER_THRESHOLD).sum(dim=0).cpu()
        if isinstance(inputs, ConvPatches):  # all values of an example share a scale
            self.error.add(x_SI, round_patches(x_SI, select_example_peaks(inputs, index_S)))
            crest = crest_factor_per_token(inputs.source.flatten(1).float()).mean()
            self.crest_sum += len(x_SI) * float(crest)
        else:
            self.error.add(x_SI)
            self.crest_sum += float(crest_factor_per_token(x_SI).sum())
        self.std_sum += float(std_per_token(x_SI).sum())
        kurtosis_S = kurtosis_per_token(x_SI)
        defined_S = kurtosis_S[~kurtosis_S.isnan()]
        self.kurtosis_sum += float(defined_S.sum())
        self.num_kurtosis += len(defined_S)
        return x_SI

    def row(self) -> InputMetrics:
        """Return the input statistics by name; all values are None if no rows were seen."""
        if not self.num_sampled:
            return cast("InputMetrics", dict.fromkeys(INPUT_METRIC_NAMES))
        crest = self.crest_sum / self.num_sampled
        outlier_fraction_I = self.outliers_I / self.num_sampled
        return {
            "crest": crest,
            "predicted_a8_db": predict_int8_activation_sqnr(crest),
            "relative_rmse": self.error.relative,
            "rmse": self.error.rmse,
            "token_std": self.std_sum / self.num_sampled,
            "max_abs": float(self.maxima_I.max()),
            "kurtosis": self.kurtosis_sum / self.num_kurtosis if self.num_kurtosis else math.nan,
            "num_outlier_features": int(
                (outlier_fraction_I >= OUTLIER_MIN_POSITION_FRACTION).sum()
            ),
        }


INPUT_METRIC_NAMES = (
    "crest", "predicted_a8_db", "relative_rmse", "rmse", "token_std", "max_abs", "kurtosis",
    "num_outlier_features",
)  # fmt: skip


class InputStatisticsPass:
    """Matmul handler for the first pass, which collects the input statistics of each layer.

    Args:
        wiring: Layer connectivity of the model.
        features_in: Number of input features of each layer.
        device: Device of the model.

    Attributes:
        by_name: Statistics by layer name. Layers that share an input share one object.
        outliers: Outlier feature counts for each rule.
        sites: Layers whose inputs are searched for outlier features: one layer per distinct input
            that comes from a normalization layer inside a block.
    """

    def __init__(
        self,
        wiring: LayerConnectivity,
        features_in: dict[str, int],
        device: torch.device | str = "cpu",
    ) -> None:
        self.by_name: dict[str, InputStatistics] = {}
        self.outliers = {
            rule: OutlierFeatureCounter(mask_fn) for rule, mask_fn in OUTLIER_RULES.items()
        }
        self._group_leaders: set[str] = set()
        self._calls: dict[str, int] = {}
        self._subset: InputStatisticsPass | None = None
        for first, *others in wiring.groups():
            zeros_I = torch.zeros(features_in[first])
            statistics = InputStatistics(zeros_I.to(device), zeros_I)
            self.by_name |= dict.fromkeys((first, *others), statistics)
            self._group_leaders.add(first)
        self.sites = _find_outlier_sites(wiring, features_in)

    def begin(self, subset: InputStatisticsPass | None = None) -> None:
        """Prepare for a forward pass, whose feature maxima are also added to `subset`."""
        self._subset = subset
        self._calls.clear()

    def __call__(self, product: MatmulCall) -> Tensor:
        """Record the layer's inputs and return the unquantized output."""
        name = product.linear.name
        if name in self._group_leaders and len(product.inputs):
            x_SI = self.by_name[name].add(product.inputs)
            if self._subset is not None:
                self._subset.by_name[name].add_maxima(product.inputs)
            call = self._calls[name] = self._calls.get(name, 0) + 1
            if name in self.sites:
                for counter in self.outliers.values():
                    counter.add(f"{name} call {call}", x_SI)
        return product.exact()


def _find_outlier_sites(wiring: LayerConnectivity, features_in: dict[str, int]) -> tuple[str, ...]:
    """Return the layers to search for outlier features, all with the most common input width."""
    prefixes = tuple(f"{block}." for block in wiring.blocks) or ("",)
    leaders = [
        group[0]
        for group in wiring.groups()
        if wiring.fed_by[group[0]] and group[0].startswith(prefixes)
    ]
    widths = Counter(features_in[leader] for leader in leaders)
    return tuple(name for name in leaders if features_in[name] == widths.most_common(1)[0][0])


MAX_REPORTED_MASSIVE_POSITIONS = 8
"""Maximum number of token positions listed for a massive activation."""


@dataclass(slots=True)
class _MassiveFeature:
    """Massive activations of one feature in one block's output.

    Attributes:
        hits: Number of tokens with a massive value.
        value: Value with the largest magnitude.
        times_median: Magnitude of `value` divided by the median magnitude of its batch.
        positions: Token positions of the massive values.
        sequences: Indices of the sequences that contain them.
    """

    hits: int
    value: float
    times_median: float
    positions: set[int]
    sequences: set[int]


class ResidualStreamMonitor:
    """Records massive activations and maximum magnitudes in the output of each block."""

    def __init__(self, model: nn.Module, blocks: Sequence[str]) -> None:
        self._blocks = {name: model.get_submodule(name) for name in blocks}
        self._massive: dict[tuple[str, int], _MassiveFeature] = {}
        self._maxima: dict[str, float] = {}
        self._sequences: tuple[int, ...] = ()
        self._calls: dict[str, int] = {}

    @contextlib.contextmanager
    def record(
        self, sequences: tuple[int, ...], is_repeating: Callable[[], bool] = lambda: False
    ) -> Iterator[None]:
        """Record block outputs while a batch with the given sequence indices runs.

        Outputs are ignored while `is_repeating` is true. See `BlockRunner`.
        """
        self._sequences = sequences
        self._calls = dict.fromkeys(self._blocks, 0)
        handles = [
            block.register_forward_hook(self._make_hook(name, is_repeating), prepend=True)
            for name, block in self._blocks.items()
        ]
        try:
            yield
        finally:
            for handle in handles:
                handle.remove()

    def _make_hook(self, name: str, is_repeating: Callable[[], bool]) -> Any:
        def hook(module: nn.Module, inputs: Any, output: Any) -> None:
            hidden = output[0] if isinstance(output, tuple) else output
            self._calls[name] += 1
            if isinstance(hidden, Tensor) and hidden.dim() == 3 and not is_repeating():
                self._add(f"{name} call {self._calls[name]}", hidden.float())

        return hook

    def _add(self, site: str, x_BNI: Tensor) -> None:
        num_positions = x_BNI.shape[1]
        largest = float(x_BNI.abs().max())
        self._maxima[site] = max(self._maxima.get(site, 0.0), largest)
        for hit in find_massive_activations(x_BNI.flatten(0, 1)):
            row, position = divmod(hit.token, num_positions)
            record = self._massive.setdefault(
                (site, hit.feature), _MassiveFeature(0, 0.0, 0.0, set(), set())
            )
            record.hits += 1
            record.positions.add(position)
            # The first dimension may also count windows of each example.
            record.sequences.add(self._sequences[row * len(self._sequences) // len(x_BNI)])
            if abs(hit.value) > abs(record.value):
                record.value = hit.value
                record.times_median = hit.times_median

    def build_massive_rows(self) -> list[MassiveActivationRow]:
        """Return the `build_massive_rows` table: one row per block and feature, in block order."""
        return [
            {
                "site": _strip_single_call_suffix(site, self._calls),
                "feature": feature,
                "hits": record.hits,
                "sequences": len(record.sequences),
                "positions": sorted(record.positions)[:MAX_REPORTED_MASSIVE_POSITIONS],
                "value": record.value,
                "times_median": record.times_median,
            }
            for site in self._maxima
            for (record_site, feature), record in self._massive.items()
            if record_site == site
        ]

    def build_maximum_rows(self) -> list[ResidualMaximumRow]:
        """Return the `residual` table: the maximum magnitude in each block's output."""
        return [
            {"site": _strip_single_call_suffix(site, self._calls), "max_abs": value}
            for site, value in self._maxima.items()
        ]


def _strip_single_call_suffix(site: str, calls: dict[str, int]) -> str:
    name, _, _ = site.partition(" call ")
    return name if calls[name] == 1 else site


LARGEST_ROWS_SAMPLE_FRACTION = 0.25
"""Fraction of a stratified sample that is reserved for the rows with the largest norms."""


@dataclass(frozen=True, slots=True)
class WeightedSample:
    """A weighted sample of rows.

    Args:
        index_S: (S,) row indices in ascending order.
        weight_S: (S,) number of rows that each sampled row represents.
    """

    index_S: Tensor
    weight_S: Tensor


def sample_row_indices(num_rows: int, max_rows: int, seed: int) -> Tensor:
    """Sample at most `max_rows` row indices (S,) without replacement, in ascending order."""
    if num_rows <= max_rows:
        return torch.arange(num_rows)
    rng = torch.Generator().manual_seed(seed)
    return torch.randperm(num_rows, generator=rng)[:max_rows].sort().values


def sample_rows_stratified(x_RI: Tensor | LayerInput, max_rows: int, seed: int) -> WeightedSample:
    """Sample rows in two strata: all of the largest rows, and a uniform sample of the rest.

    Weighted sums over the sample are unbiased estimates of sums over all rows.

    Args:
        x_RI: (R, I) rows, ordered into strata by L2 norm.
        max_rows: Maximum sample size.
        seed: Random seed.

    Source: Cochran 1977 (stratified sampling).
    """
    num_rows = len(x_RI)
    if num_rows <= max_rows:
        return WeightedSample(torch.arange(num_rows), torch.ones(num_rows))
    num_largest = int(LARGEST_ROWS_SAMPLE_FRACTION * max_rows)
    inputs = LayerInput(x_RI) if isinstance(x_RI, Tensor) else x_RI
    norm_R = inputs.compute_row_norms().cpu().nan_to_num_(float("inf"))
    # Sorting only the candidates gives the same rows, including the first ones among ties.
    cutoff = norm_R.topk(max(num_largest, 1)).values[-1]
    candidates = (norm_R >= cutoff).nonzero()[:, 0]
    largest = candidates[norm_R[candidates].argsort(descending=True, stable=True)[:num_largest]]
    others = torch.ones(num_rows, dtype=torch.bool).index_fill_(0, largest, False).nonzero()[:, 0]
    sampled = others[sample_row_indices(len(others), max_rows - num_largest, seed)]
    index_S, order_S = torch.cat((largest, sampled)).sort()
    weight_S = torch.ones(max_rows)
    weight_S[num_largest:] = len(others) / len(sampled)
    return WeightedSample(index_S, weight_S[order_S])

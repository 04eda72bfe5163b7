"""Titles, units and display formats of the metrics of a recipe sweep."""

from __future__ import annotations

from typing import NamedTuple

from mlscale.core.report.numbers import format_fixed


class MetricSpec(NamedTuple):
    """How one metric of a training run is displayed.

    Attributes:
        title: Column title, optionally followed by ", " and the display unit.
        digits: Number of decimal places.
        unit: Unit or definition of the stored value.
        factor: Multiplier from the stored value to the displayed value.
    """

    title: str
    digits: int
    unit: str
    factor: float = 1.0

    def format(self, value: float) -> str:
        """Format a stored value for display."""
        return format_fixed(self.factor * value, self.digits)


LOSS_METRICS = {
    "loss": MetricSpec("validation loss", 4, "nats per token, validation, float32"),
    "loss_format": MetricSpec("loss in training dtype", 4, "nats per token, in the training dtype"),
    "loss_w8a8": MetricSpec("W8A8 loss", 4, "nats per token"),
    "loss_w4": MetricSpec("W4 loss", 4, "nats per token"),
}
QUANTIZATION_ERROR_METRICS = {
    "w8a8_change": MetricSpec(
        "W8A8 loss change, %", 3, "relative change of the validation loss", 100.0
    ),
    "w8a8_kl": MetricSpec("W8A8 KL, 1e-3 nats", 3, "nats per token", 1e3),
    "w8a8_top1": MetricSpec("W8A8 top-1 agreement, %", 2, "fraction of tokens", 100.0),
    "w4_change": MetricSpec(
        "W4 loss change, %", 2, "relative change of the validation loss", 100.0
    ),
    "w4_kl": MetricSpec("W4 KL, 1e-3 nats", 2, "nats per token", 1e3),
    "w4_top1": MetricSpec("W4 top-1 agreement, %", 2, "fraction of tokens", 100.0),
    "format_change": MetricSpec(
        "loss change in training dtype, %", 4, "relative change of the validation loss", 100.0
    ),
}
PAPER_METRICS = {
    "rmse": MetricSpec("activation int8 RMSE, 1e-3", 3, "RMS error of int8 quantization", 1e3),
    "token_std": MetricSpec("activation std", 3, "per token, mean over tokens"),
    "gain_std": MetricSpec("LayerNorm gain std", 4, "mean over the norms in the blocks"),
    "spectral_norm": MetricSpec("weight spectral norm", 2, "mean over linear layers"),
}
"""The four metrics of Ahmadian et al. 2023."""
DISTRIBUTION_METRICS = {
    "relative_rmse": MetricSpec(
        "relative int8 RMSE, %", 3, "relative to the activation RMS", 100.0
    ),
    "crest": MetricSpec("activation crest factor", 2, "max / RMS per token, mean over tokens"),
    "kurtosis": MetricSpec("activation kurtosis", 2, "per token, mean over tokens"),
    "sqnr_db": MetricSpec("W8A8 SQNR, dB", 2, "of layer outputs, mean over linear layers"),
    "max_abs": MetricSpec("max |activation|", 2, "maximum over all linear layer inputs"),
    "residual_max_abs": MetricSpec("max |residual|", 2, "maximum over all block outputs"),
    "weight_rms": MetricSpec("weight RMS", 4, "mean over linear layers"),
    "weight_crest": MetricSpec("weight crest factor", 2, "max / RMS per output channel"),
}
OUTLIER_METRICS = {
    "features_6": MetricSpec("outlier features (6.0)", 1, "count at threshold 6.0"),
    "features_4_2": MetricSpec("outlier features (4.2)", 1, "count at threshold 4.2"),
    "features_4_sigma": MetricSpec("outlier features (4 std)", 1, "count above mean + 4 std"),
    "massive": MetricSpec("massive activations", 1, "count in block outputs"),
}
TRAINING_METRICS = {
    "clipped": MetricSpec("gradient norm > 1, %", 1, "fraction of steps", 100.0),
    "grad_norm": MetricSpec("gradient norm", 3, "mean over steps, before clipping"),
    "skipped": MetricSpec("skipped steps", 0, "steps skipped because of overflow"),
}
METRIC_SPECS = {
    **LOSS_METRICS,
    **QUANTIZATION_ERROR_METRICS,
    **PAPER_METRICS,
    **DISTRIBUTION_METRICS,
    **OUTLIER_METRICS,
    **TRAINING_METRICS,
}

ACTIVATION_SITES = {
    "attn.c_attn": "attention in",
    "attn.c_proj": "attention out",
    "mlp.c_fc": "feed-forward in",
    "mlp.c_proj": "feed-forward out",
}
"""Name of each linear layer's input site within a block, by layer name suffix."""
PER_SITE_METRICS = ("rmse", "relative_rmse", "token_std", "crest", "kurtosis", "sqnr_db", "max_abs")
"""Metrics that are also recorded per site, under keys such as "crest/attention in"."""
HEADLINE_METRICS = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
KL_METRICS = ("w8a8_kl", "w4_kl")

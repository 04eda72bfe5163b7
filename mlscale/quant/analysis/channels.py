"""Group the channels of an output by their scale, so that large ones cannot hide small ones.

YOLO returns (B, 84, 8400): four coordinates of about 300 pixels, and 80 scores below 1. Their
pooled SQNR is that of the coordinates. The groups are the channels 0 to 3 and 4 to 83 of axis 1.

Shape letters: C channels.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.quant.analysis.variation import MAX_PREDICTION_WIDTH

MAX_SCALE_RATIO = 30
"""The root mean squares of a group's channels differ by at most this factor."""
MAX_CHANNELS = 4096
"""A longer axis has positions or a vocabulary."""
MIN_NONZERO_VALUES = 32
"""Fewer values of a mostly zero group, as after a ReLU, have no meaningful relative error."""
MIN_WIDE_GROUP_FRACTION = 1 / 16
"""An embedding may have a few dead features. Three of all-MiniLM-L6-v2's are below 1e-6."""
MIN_SCORE_RMS = 1e-4
MAX_NAMED_RANGES = 3


class ChannelGroup(NamedTuple):
    """Channels of a similar scale, with the sums of their squared values and errors."""

    axis: int
    channels: list[int]
    signal: float
    noise: float

    def format_index(self) -> str:
        """Format the channels as in NumPy, e.g. "[..., 4:12]" or "[:, [0, 2:4]]"."""
        runs = itertools.groupby(enumerate(self.channels), lambda item: item[1] - item[0])
        spans = [[channel for _, channel in run] for _, run in runs]
        ranges = [f"{x[0]}:{x[-1] + 1}" if len(x) > 1 else str(x[0]) for x in spans]
        if len(ranges) > MAX_NAMED_RANGES:
            ranges[MAX_NAMED_RANGES:] = ["..."]
        index = ranges[0] if len(ranges) == 1 else f"[{', '.join(ranges)}]"
        return f"[{':' if self.axis == 1 else '...'}, {index}]"


class ChannelAccumulator:
    """Accumulates each channel's energy and error, for the axes that can hold the channels."""

    def __init__(self) -> None:
        self._sums: dict[int, Tensor] | None = None

    def add(self, reference: Tensor, quantized: Tensor) -> None:
        """Accumulate one batch, in the layout that the model returns."""
        axes = _list_channel_axes(reference.shape) if self._sums is None else list(self._sums)
        sums = {}
        for axis in axes:
            p, q = (x.detach().movedim(axis, 0).flatten(1) for x in (reference, quantized))
            statistics = [
                p.square().sum(1),
                (q - p).square_().sum(1),
                torch.full_like(p[:, 0], p.shape[1]),
                (p != 0).sum(1, dtype=p.dtype),
                ((p < 0) | (p > 1)).sum(1, dtype=p.dtype),
            ]
            sums_5C = torch.stack(statistics).cpu().double()
            if self._sums is None:
                sums[axis] = sums_5C
            elif self._sums[axis].shape == sums_5C.shape:  # an axis whose size varies has positions
                sums[axis] = self._sums[axis] + sums_5C
        self._sums = sums

    def find_groups(self) -> list[ChannelGroup]:
        """Return the groups of the first axis that has several, or [] if all scales are similar."""
        for axis, sums_5C in (self._sums or {}).items():
            if len(groups := _group_by_scale(sums_5C)) > 1:
                return [
                    ChannelGroup(axis, sorted(group), *sums_5C[:2, group].sum(1).tolist())
                    for group in groups
                ]
        return []


def _list_channel_axes(shape: torch.Size) -> list[int]:
    """Return the usual axis of the channels, after the other one if that is shorter."""
    if len(shape) < 2:
        return []
    usual, other = (1, len(shape) - 1) if len(shape) > 3 else (len(shape) - 1, 1)
    axes = [other, usual] if shape[other] < shape[usual] else [usual]
    return [axis for axis in axes if 1 < shape[axis] <= MAX_CHANNELS]


def _group_by_scale(sums_5C: Tensor) -> list[list[int]]:
    signal_C, _, count_C, nonzero_C, outside_C = sums_5C
    rms = (signal_C / count_C).sqrt().tolist()
    bands: list[list[int]] = []
    for channel in sorted(range(len(rms)), key=lambda channel: -rms[channel]):
        if not bands or rms[channel] * MAX_SCALE_RATIO < rms[bands[-1][0]]:
            bands.append([])
        bands[-1].append(channel)

    groups = bands[:1]
    for band in bands[1:]:
        are_probabilities = not outside_C[band].any()
        # The probabilities of rare classes are tiny, but on the same scale as the others.
        is_same_scale = are_probabilities and not outside_C[groups[-1]].any()
        is_sparse = nonzero_C[band].sum() < min(MIN_NONZERO_VALUES, float(count_C[band].sum()) / 2)
        is_dead = (
            len(rms) > MAX_PREDICTION_WIDTH
            and len(band) < MIN_WIDE_GROUP_FRACTION * len(rms)
            and not (are_probabilities and rms[band[0]] > MIN_SCORE_RMS)
        )
        if is_same_scale or is_sparse or is_dead:
            groups[-1] += band
        else:
            groups.append(band)
    return groups

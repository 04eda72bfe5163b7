"""GPTQ's loop over the features of one panel, on fixed tensors so that a GPU can replay it.

Shape letters: P features of a panel, and J of a block; E stacked weights; O output features.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import torch
from torch import Tensor

from mlscale.core.resources.library_settings import restore_after_command
from mlscale.core.training.graphs import GraphedStep

GPTQ_PANEL_SIZE, GPTQ_BLOCK_SIZE = 256, 16
"""Numbers of features that receive the errors of earlier panels, and of earlier blocks of their
panel, in one matmul."""
MAX_CACHED_PANELS = 12
"""A model's blocks repeat a few shapes, each of which is captured once."""

type Rounding = Callable[[Tensor], Tensor]
"""Replaces each value of a contiguous tensor with the nearest level, in place."""


class Panel:
    """The tensors of some consecutive features. Fill all but the levels, and then call `round`.

    Args:
        shape: (P, E, O).
        round_: Rounds to the levels.
        device: The device of the tensors.

    Attributes:
        targets_PEO: The weights plus the errors that earlier panels have passed on.
        errors_PEO: The weights, which `round` turns into their errors.
        scales_PEO: The scale of each weight.
        inverses_PEO: The inverse of each scale.
        levels_PEO: The result.
        feedback_EPP: The factors between the panel's features, with zeros from the diagonal on.
    """

    @torch.inference_mode(False)  # a cached panel is also written outside inference mode
    def __init__(self, shape: tuple[int, int, int], round_: Rounding, device: torch.device) -> None:
        size, num_weights, _ = shape
        rows = [torch.zeros(shape, device=device) for _ in range(5)]
        self.targets_PEO, self.errors_PEO, self.scales_PEO, self.inverses_PEO, levels_PEO = rows
        self.levels_PEO = levels_PEO
        self.feedback_EPP = torch.zeros(num_weights, size, size, device=device)
        written = [self.targets_PEO, self.errors_PEO, levels_PEO]
        features = list(zip(self._bind_updates(), *rows, strict=True))

        def round_features() -> None:
            for updates, target_EO, error_EO, scale_EO, inverse_EO, level_EO in features:
                for update in updates:
                    update()
                round_(torch.mul(target_EO, inverse_EO, out=level_EO))
                error_EO.addcmul_(level_EO, scale_EO, value=-1)  # w - level * scale

        self.round = GraphedStep(round_features, device, name="GPTQ", state=lambda: written)

    def _bind_updates(self) -> list[list[Callable[[], Tensor]]]:
        """Return the matmuls that precede each feature, so that the loop creates no views.

        A block first receives the errors of the earlier blocks, and then each of its features
        those within the block.
        """
        updates = []
        for feature in range(len(self.targets_PEO)):
            start = feature - feature % GPTQ_BLOCK_SIZE
            block = slice(start, start + GPTQ_BLOCK_SIZE)
            pairs = [(slice(feature, feature + 1), block)]
            if feature == start > 0:
                pairs.insert(0, (block, slice(start)))
            updates.append(
                [
                    bind_error_feedback(
                        self.targets_PEO[rows],
                        self.feedback_EPP[:, rows, earlier],
                        self.errors_PEO[earlier],
                    )
                    for rows, earlier in pairs
                ]
            )
        return updates


def bind_error_feedback(
    targets_JEO: Tensor, feedback_EJP: Tensor, errors_PEO: Tensor
) -> Callable[[], Tensor]:
    """Return the operator that adds the product of the feedback and the errors to the targets."""
    targets_EJO, errors_EPO = targets_JEO.transpose(0, 1), errors_PEO.transpose(0, 1)
    if len(feedback_EJP) > 1:
        return functools.partial(targets_EJO.baddbmm_, feedback_EJP, errors_EPO)
    if len(targets_JEO) > 1:
        return functools.partial(targets_EJO[0].addmm_, feedback_EJP[0], errors_EPO[0])
    return functools.partial(targets_EJO[0, 0].addmv_, errors_EPO[0].T, feedback_EJP[0, 0])


_get_cached_panel = functools.lru_cache(MAX_CACHED_PANELS)(Panel)


def get_panel(shape: tuple[int, int, int], round_: Rounding, device: torch.device) -> Panel:
    """Return a panel. On a GPU, it is shared with later calls, which replay its graph."""
    if device.type != "cuda":
        return Panel(shape, round_, device)
    restore_after_command("GPTQ graphs", free_panels)
    return _get_cached_panel(shape, round_, device)


def free_panels() -> None:
    """Free the tensors and graphs of the shared panels."""
    _get_cached_panel.cache_clear()

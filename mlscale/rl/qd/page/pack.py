"""An archive as plain values for a page, and the part of the page that draws it."""

from __future__ import annotations

import base64
import importlib.resources
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core import colors
from mlscale.core.report.blocks import Widget
from mlscale.rl.qd.cells import CentroidCells, GridCells

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.qd.archive import Archive, Elites
    from mlscale.rl.qd.tasks.base import Task

NAME = "archive"
NUM_COLOURS = 33
PALEST = 0.06
"""The level of the lowest fitness, for it to be told from an empty cell."""
LOWEST_SHARE = 0.02
"""Of solutions that are all as pale as can be: a few bad ones would leave the others one color."""
MOST_GENOME_BYTES = 2_000_000
"""Larger genomes are in archive.csv alone."""


def map_of(archive: Archive, task: Task) -> Widget:
    """Return the map of an archive that has solutions."""
    drawing = task.drawing(archive.elites())
    script = drawing.script if drawing else "const behaviour = null;"
    return Widget(
        name=NAME,
        data=pack(archive, task) | ({"motions": drawing.motions} if drawing else {}),
        script=f"{script}\n{_shipped('map.js')}",
        style=_shipped("map.css") + (drawing.style if drawing else ""),
    )


def pack(archive: Archive, task: Task) -> dict[str, Any]:
    """Return what the script needs of an archive; arrays are base64 of little-endian numbers."""
    elites, cells = archive.elites(), archive.cells
    fitness_F = elites.fitness_F.cpu().numpy()
    has_genomes = elites.genomes_FD.nbytes <= MOST_GENOME_BYTES
    last = NUM_COLOURS - 1
    return {
        "shape": list(cells.shape) if isinstance(cells, GridCells) else None,
        "centres": _packed(cells.centres_CK) if isinstance(cells, CentroidCells) else None,
        "descriptors": [one._asdict() for one in task.descriptors],
        "fitnessName": task.fitness,
        "scale": {
            "low": float(np.quantile(fitness_F, LOWEST_SHARE)),
            "high": float(fitness_F.max()),
            "colours": [
                colors.colour(PALEST + (1 - PALEST) * k / last) for k in range(NUM_COLOURS)
            ],
        },
        "first": _telling(elites, task),
        "cells": _packed(elites.cells_F, "<i4"),
        "fitness": _packed(elites.fitness_F),
        "measures": _packed(elites.descriptors_FK),
        "numGenes": task.num_genes,
        "genomes": _packed(elites.genomes_FD) if has_genomes else None,
    }


def _telling(elites: Elites, task: Task) -> int:
    """Return the cell to begin with.

    The best solution often does least, as a robot that stands still. So it is the one that is least
    like it, among the better half.
    """
    low_K, high_K = elites.descriptors_FK.new_tensor([one[1:] for one in task.descriptors]).T
    best_K = elites.descriptors_FK[elites.fitness_F.argmax()]
    far_F = ((elites.descriptors_FK - best_K) / (high_K - low_K)).square().sum(dim=1)
    is_good_F = elites.fitness_F >= elites.fitness_F.median()
    return int(elites.cells_F[far_F.where(is_good_F, -1.0).argmax()])


def _packed(values: Tensor, kind: str = "<f4") -> str:
    return base64.b64encode(values.cpu().numpy().astype(kind).tobytes()).decode()


def _shipped(name: str) -> str:
    return (importlib.resources.files(__package__) / name).read_text("utf-8")

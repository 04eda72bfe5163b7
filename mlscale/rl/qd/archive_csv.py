"""Export of an archive to CSV, with the column names used by pyribs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from mlscale.rl.qd.archive import Elites


def elites_to_csv(elites: Elites) -> str:
    """Format the elites as CSV with one row each: solution, objective, measures, threshold, index.

    In pyribs, `threshold` is the objective that a new solution must exceed; here it equals the
    elite's fitness. Values are written with full float32 precision.
    """
    genomes_FD, descriptors_FK = elites.genomes_FD.cpu(), elites.descriptors_FK.cpu()
    fitness_F1 = elites.fitness_F.cpu()[:, None]
    header = [
        *(f"solution_{d}" for d in range(genomes_FD.shape[1])),
        "objective",
        *(f"measures_{k}" for k in range(descriptors_FK.shape[1])),
        "threshold",
        "index",
    ]
    parts = (genomes_FD, fitness_F1, descriptors_FK, fitness_F1, elites.cells_F.cpu()[:, None])
    cells = np.concatenate([part.numpy().astype(str) for part in parts], axis=1)
    return "\n".join([",".join(header), *map(",".join, cells.tolist())]) + "\n"

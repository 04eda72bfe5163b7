"""Build sparse mixing matrices from dense arrays."""

import numpy as np
from numpy.typing import NDArray

from mlscale.decentral.graphs.mixing import MixingMatrix


def mixing_from_dense(matrix_NN: NDArray[np.float64]) -> MixingMatrix:
    """Convert a dense (N, N) mixing matrix to a `MixingMatrix`, dropping zeros."""
    rows, sources = np.nonzero(matrix_NN)
    return MixingMatrix.from_entries(len(matrix_NN), rows, sources, matrix_NN[rows, sources])

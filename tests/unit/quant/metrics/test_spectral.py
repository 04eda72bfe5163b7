"""The Krylov shortcut of `spectral_norm`, compared with plain subspace iteration."""

from unittest.mock import Mock

import pytest
import torch

from mlscale.quant.metrics import spectral

WEIGHTS = {
    "random": lambda: torch.randn(700, 900),
    "scaled columns": lambda: torch.randn(900, 900) * torch.rand(900),
    "transposed": lambda: torch.randn(900, 300).T,
    "rank three": lambda: torch.randn(200, 3) @ torch.randn(3, 900),
    "two rows": lambda: torch.randn(2, 900),
    "identity": lambda: torch.eye(900),
    "zero": lambda: torch.zeros(20, 900),
}


def estimate_and_count_passes(w_OI, min_krylov_numel):
    multiply = Mock(wraps=spectral._multiply_twice)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(spectral, "MIN_KRYLOV_NUMEL", min_krylov_numel)
        patch.setattr(spectral, "_multiply_twice", multiply)
        norm = spectral.spectral_norm(w_OI, tolerance=1e-3)
    return norm, sum(call.args[0] is w_OI for call in multiply.call_args_list)


@pytest.mark.parametrize("name", WEIGHTS)
def test_krylov_space_gives_the_estimate_of_subspace_iteration(name):
    torch.manual_seed(0)
    for _ in range(3):
        w_OI = WEIGHTS[name]()
        expected, num_plain_passes = estimate_and_count_passes(w_OI, 2**40)
        actual, num_passes = estimate_and_count_passes(w_OI, 0)
        assert actual == pytest.approx(expected, rel=5e-5)
        assert num_passes <= (0.75 if name == "random" else 1) * num_plain_passes

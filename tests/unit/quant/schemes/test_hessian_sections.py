"""GPTQ with only the squares on the diagonal of a very wide layer's Hessian."""

import pytest
import torch
from torch import nn

from mlscale.quant.planning.workload import ModelSize, Workload, count_allowed_hessian_values
from mlscale.quant.schemes.gptq import (
    choose_section_width,
    factor_hessian,
    iter_sections,
    select_levels,
)


def stack_sections(hessian_II, width):
    hessian_IS = torch.zeros(len(hessian_II), width)
    for features, square_SS in iter_sections(hessian_IS):
        square_SS.copy_(hessian_II[features, features])
    return hessian_IS


@pytest.mark.parametrize(("num_in", "width"), [(5, 1), (21, 8), (100, 32), (600, 512)])
def test_select_levels_treats_each_section_as_a_layer_of_its_own(num_in, width):
    torch.manual_seed(0)
    x_TI = torch.randn(64, 4) @ torch.randn(4, num_in) + torch.randn(64, num_in)
    w_IO, scale_GO = torch.randn(num_in, 3), torch.full((1, 3), 0.5)
    factor = factor_hessian(stack_sections(x_TI.T @ x_TI, width))
    expected = [
        select_levels(w_SO, scale_GO, factor_hessian(x_TS.T @ x_TS), torch.Tensor.round_)
        for w_SO, x_TS in zip(w_IO.split(width), x_TI.split(width, dim=1), strict=True)
    ]
    actual = select_levels(w_IO, scale_GO, factor, torch.Tensor.round_)
    assert torch.equal(actual, torch.cat(expected))


def test_factor_hessian_gives_an_unused_section_the_scale_of_the_others():
    hessian_II = torch.tensor([1e-6, 1e-6, 0, 0]).diag()
    assert factor_hessian(stack_sections(hessian_II, 2)).compute_importance().max() < 2e-6


@pytest.mark.parametrize(("num_in", "width"), [(10, 10), (11, 8), (26, 2), (1000, 1)])
def test_choose_section_width_stays_within_the_limit(num_in, width):
    assert choose_section_width(num_in, 100) == width


def test_memory_estimate_fits_the_model_and_transformers_keep_whole_hessians():
    with torch.device("meta"):
        flat = nn.Sequential(nn.Linear(100_352, 32))
        deep = nn.Sequential(*(nn.Linear(28_672, 8192) for _ in range(4)))
    assert ModelSize.from_model(flat).estimate_working_bytes(Workload(uses_hessians=True)) < 10**9
    assert choose_section_width(28_672, count_allowed_hessian_values(deep)) == 28_672

"""Checks of GPTQ on a CUDA device, which test_emulated_gptq.py runs under emulation."""

import sys

import torch
from strict_device import reset_usage, usage

from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES
from mlscale.quant.schemes.ggml.encode import encode_matrices, encode_matrix
from mlscale.quant.schemes.gptq import factor_hessian, select_levels
from mlscale.quant.schemes.int4 import quantize_int4, search_int4_scales


def make_layer(num_out, num_in, seed):
    """Return a weight, and the Hessian of inputs with correlated features."""
    rng = torch.Generator().manual_seed(seed)
    x = torch.randn(2 * num_in, num_in, generator=rng) * torch.rand(num_in, generator=rng).exp()
    x += x.roll(1, 1)
    return torch.randn(num_out, num_in, generator=rng), x.T @ x


def count_operators(function):
    """Return the result and the operators of a call whose graphs are captured. It must not wait."""
    function()
    function()
    reset_usage()
    result = function()
    assert not usage.syncs
    assert not usage.blocking_copies
    return result, usage.ops.total()


def check_replay():
    w, hessian = make_layer(8, 1024, 0)
    on_cpu, on_gpu = (
        search_int4_scales(w.to(device), factor_hessian(hessian.to(device)), 128)
        for device in ("cpu", "cuda")
    )
    levels, num_operators = count_operators(lambda: select_levels(*on_gpu))
    assert num_operators <= 100, num_operators
    assert torch.equal(levels.cpu(), select_levels(*on_cpu))


def check_joint_rounding():
    """Two experts with a gate and an up projection each, whose last panel is partial."""
    weights = []
    for expert in range(2):
        factor = factor_hessian(make_layer(8, 288, expert)[1].cuda())
        matrices = (make_layer(width, 288, width)[0].cuda() for width in (8, 16))
        weights += [search_int4_scales(w, factor, 32) for w in matrices]
    jointly, num_operators = count_operators(lambda: quantize_int4(weights))
    assert num_operators < 2 * count_operators(lambda: quantize_int4(weights[:1]))[1]
    for weight, actual in zip(weights, jointly, strict=True):
        (expected,) = quantize_int4([weight])
        assert torch.equal(actual.scale, expected.scale)
        # A batched matmul sums in another order, so a tie may fall the other way.
        assert (actual.codes == expected.codes).float().mean() > 0.99


def check_gguf_encoder():
    w, hessian = make_layer(8, 256, 0)
    factor = factor_hessian(hessian.cuda())
    names = ("Q4_K", "IQ4_XS", "Q4_K")
    matrices = [(w.roll(k, 1).cuda(), BLOCK_TYPES[name], factor) for k, name in enumerate(names)]
    encoded, _ = count_operators(lambda: encode_matrices(matrices))
    for (weight, block_type, _), rows in zip(matrices, encoded, strict=True):
        expected = encode_matrix(weight.cpu(), block_type, factor_hessian(hessian))
        assert torch.equal(rows.cpu(), expected)


if __name__ == "__main__":
    globals()[sys.argv[1]]()

"""The variable-length attention kernel matches the per-group SDPA fallback."""

import pytest
import torch

from mlscale.pretrain.model.attention import can_use_varlen_kernel, packed_attention

GROUPS = ((2, 30), (1, 77), (1, 300))


@pytest.mark.parametrize("window", [None, 64])
def test_varlen_kernel_matches_sdpa_fallback(window: int | None) -> None:
    torch.manual_seed(0)
    inputs = torch.randn(3, 1, 2, 437, 64, device="cuda")
    results = []
    for dtype in (torch.bfloat16, torch.float32):
        qkv = inputs.to(dtype).requires_grad_()
        assert can_use_varlen_kernel(qkv[0], 0.0) is (dtype == torch.bfloat16)
        output, _ = packed_attention(
            None, *qkv, None, groups=GROUPS, scaling=0.125, sliding_window=window
        )
        output.float().square().sum().backward()
        assert qkv.grad is not None
        results.append((output.float(), qkv.grad.float()))
    for actual, expected in zip(*results, strict=True):
        torch.testing.assert_close(actual, expected, atol=0.05, rtol=0.05)

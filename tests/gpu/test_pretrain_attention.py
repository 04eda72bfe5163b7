"""The kernel for documents of any length gives what the loop over them gives."""

import pytest
import torch

from mlscale.pretrain.model.attention import can_use_varlen_kernel, packed_attention

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")

GROUPS = ((2, 30), (1, 77), (1, 300))


@pytest.mark.parametrize("window", [None, 64])
def test_the_kernel_gives_what_the_loop_gives(window: int | None) -> None:
    torch.manual_seed(0)
    given = torch.randn(3, 1, 2, 437, 64, device="cuda")
    found = []
    for dtype in (torch.bfloat16, torch.float32):
        qkv = given.to(dtype).requires_grad_()
        assert can_use_varlen_kernel(qkv[0], 0.0) is (dtype == torch.bfloat16)
        taken, _ = packed_attention(
            None, *qkv, None, groups=GROUPS, scaling=0.125, sliding_window=window
        )
        taken.float().square().sum().backward()
        assert qkv.grad is not None
        found.append((taken.float(), qkv.grad.float()))
    for one, other in zip(*found, strict=True):
        torch.testing.assert_close(one, other, atol=0.05, rtol=0.05)

"""What the kernel of GPUs gets of documents, with a slow loop in its place."""

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.nn import functional as F

from mlscale.pretrain.model import attention
from mlscale.pretrain.model.attention import (
    can_use_varlen_kernel,
    packed_attention,
    varlen_attention,
)

GROUPS = ((2, 3), (1, 5), (1, 9))


def slow(
    q_PHD: torch.Tensor,
    k_PHD: torch.Tensor,
    v_PHD: torch.Tensor,
    ends_S1: torch.Tensor,
    _: Any,
    *longest: int,
    scale: float,
    window_size: tuple[int, int],
) -> torch.Tensor:
    """Do what torch says that varlen_attn does."""
    assert longest == (9, 9)
    assert ends_S1.dtype == torch.int32
    left, right = (999 if reach < 0 else reach for reach in window_size)
    taken_PHD = torch.empty_like(q_PHD)
    for begin, end in pairwise(ends_S1.tolist()):
        for at in range(begin, end):
            seen = slice(max(begin, at - left), min(end, at + right + 1))
            scores_HK = torch.einsum("hd,khd->hk", q_PHD[at], k_PHD[seen]) * scale
            taken_PHD[at] = torch.einsum("hk,khd->hd", F.softmax(scores_HK, 1), v_PHD[seen])
    return taken_PHD


@pytest.mark.parametrize("window", [None, 1, 4, 9])
def test_the_kernel_is_asked_for_what_the_loop_over_documents_gives(
    window: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attention, "VARLEN_KERNEL", slow)
    q_PHD, k_PHD, v_PHD = torch.randn(3, 20, 2, 8, generator=torch.Generator().manual_seed(0))
    options: Any = {"groups": GROUPS, "scaling": 0.3, "sliding_window": window}
    q, k, v = (x_PHD.transpose(0, 1)[None] for x_PHD in (q_PHD, k_PHD, v_PHD))
    expected, _ = packed_attention(None, q, k, v, None, **options)
    torch.testing.assert_close(varlen_attention(q_PHD, k_PHD, v_PHD, **options), expected[0])


@pytest.mark.parametrize(("capability", "expected"), [((7, 5), False), ((8, 0), True)])
def test_old_devices_have_no_such_kernel(
    capability: tuple[int, int], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attention, "VARLEN_KERNEL", slow)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    q: Any = SimpleNamespace(dtype=torch.bfloat16, shape=(1, 2, 3, 8), is_cuda=True, device="cuda")
    assert can_use_varlen_kernel(q, 0.0) is expected


def test_processors_have_no_such_kernel() -> None:
    assert not can_use_varlen_kernel(torch.zeros(1, 2, 3, 8, dtype=torch.bfloat16), 0.0)

"""Tests for the tiled logit metrics, with whole logits in float64 as the reference."""

import pytest
import torch
from torch.nn import functional as F

from mlscale.core.training.logit_transform import LogitTransform
from mlscale.quant.metrics import tiled_logits


@pytest.mark.parametrize("noise", [0.0, 0.01, 3.0])
@torch.inference_mode()
def test_tiled_metrics_equal_those_of_the_whole_logits(noise, monkeypatch):
    monkeypatch.setattr(tiled_logits, "TILE_ENTRIES", 16)
    monkeypatch.setattr(tiled_logits, "TILE_ROWS", 21)
    torch.manual_seed(0)
    head, targets = torch.nn.Linear(8, 50), torch.randint(50, (20,))
    head.bias -= 100  # as in GPT-2
    hidden = 5 * torch.randn(20, 8) + noise * torch.randn(3, 20, 8)
    metrics = tiled_logits.compare_logits(head, hidden, targets)
    log_p = F.log_softmax(head(hidden).double(), dim=2)
    kl = (log_p[0].exp() * (log_p[0] - log_p)).sum(2)
    torch.testing.assert_close(metrics.kl.double(), kl, rtol=1e-3, atol=5e-7)
    assert torch.equal(metrics.top_token, log_p.argmax(2))
    torch.testing.assert_close(
        metrics.nll, -log_p[:, range(20), targets].float(), atol=1e-4, rtol=0
    )


@torch.inference_mode()
def test_tiled_metrics_apply_the_reference_head_and_the_transform(monkeypatch):
    monkeypatch.setattr(tiled_logits, "TILE_ENTRIES", 16)
    torch.manual_seed(0)
    reference, head, hidden = torch.nn.Linear(8, 50), torch.nn.Linear(8, 50), torch.randn(2, 5, 8)
    transform = LogitTransform(scale=3, cap=2)
    metrics = tiled_logits.compare_logits(head, hidden, torch.arange(5), transform, reference)
    logits = torch.stack([reference(hidden[0]), head(hidden[1])])
    log_p, log_q = (2 * torch.tanh(3 * logits / 2)).log_softmax(2)
    torch.testing.assert_close(metrics.kl[1], (log_p.exp() * (log_p - log_q)).sum(1))

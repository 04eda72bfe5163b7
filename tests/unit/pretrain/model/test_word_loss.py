import pytest
import torch
from torch.nn import functional as F

from mlscale.pretrain.model import objective
from mlscale.pretrain.model.objective import chunked_cross_entropy, compute_token_losses


def test_loss_hits_and_gradients_are_those_of_cross_entropy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        objective, "MAX_LOGITS_PER_CHUNK", 4 * 50
    )  # four rows at a time, the last alone
    torch.manual_seed(0)
    own = [torch.randn(*shape, requires_grad=True) for shape in ((13, 6), (50, 6), (50,))]
    others = [one.detach().clone().requires_grad_() for one in own]
    targets = torch.randint(0, 50, (13,))
    total, hits = chunked_cross_entropy(*own, targets)
    (2 * total).backward()
    logits = F.linear(*others)
    expected = F.cross_entropy(logits, targets, reduction="sum")
    (2 * expected).backward()
    torch.testing.assert_close(total, expected)
    assert hits.tolist() == (logits.argmax(1) == targets).tolist()
    for one, other in zip(own, others, strict=True):
        torch.testing.assert_close(one.grad, other.grad)
    nll, again = compute_token_losses(*own, targets)
    torch.testing.assert_close(nll, F.cross_entropy(logits, targets, reduction="none"))
    assert again.tolist() == hits.tolist()


def test_nothing_to_predict_costs_nothing() -> None:
    x, weight, bias = torch.zeros(0, 6), torch.randn(50, 6, requires_grad=True), torch.zeros(50)
    total, hits = chunked_cross_entropy(x, weight, bias, torch.zeros(0, dtype=torch.long))
    total.backward()
    assert total.item() == 0
    assert len(hits) == 0
    assert weight.grad is not None
    assert not weight.grad.any()

import pytest
import torch
from torch.nn import functional as F

from mlscale.pretrain.model import objective
from mlscale.pretrain.model.objective import chunked_cross_entropy, compute_token_losses


def test_chunked_cross_entropy_matches_pytorch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(objective, "MAX_LOGITS_PER_CHUNK", 4 * 50)  # four rows per chunk
    torch.manual_seed(0)
    inputs = [torch.randn(*shape, requires_grad=True) for shape in ((13, 6), (50, 6), (50,))]
    reference_inputs = [tensor.detach().clone().requires_grad_() for tensor in inputs]
    targets = torch.randint(0, 50, (13,))
    total, correct = chunked_cross_entropy(*inputs, targets)
    (2 * total).backward()
    logits = F.linear(*reference_inputs)
    expected = F.cross_entropy(logits, targets, reduction="sum")
    (2 * expected).backward()
    torch.testing.assert_close(total, expected)
    assert correct.tolist() == (logits.argmax(1) == targets).tolist()
    for tensor, reference in zip(inputs, reference_inputs, strict=True):
        torch.testing.assert_close(tensor.grad, reference.grad)
    nll, correct_no_grad = compute_token_losses(*inputs, targets)
    torch.testing.assert_close(nll, F.cross_entropy(logits, targets, reduction="none"))
    assert correct_no_grad.tolist() == correct.tolist()


def test_chunked_cross_entropy_is_zero_without_targets() -> None:
    x, weight, bias = torch.zeros(0, 6), torch.randn(50, 6, requires_grad=True), torch.zeros(50)
    total, hits = chunked_cross_entropy(x, weight, bias, torch.zeros(0, dtype=torch.long))
    total.backward()
    assert total.item() == 0
    assert len(hits) == 0
    assert weight.grad is not None
    assert not weight.grad.any()

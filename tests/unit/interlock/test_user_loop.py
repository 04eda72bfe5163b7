"""The parts of `Interlock` that need no process group."""

import pytest
import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.interlock import Interlock
from mlscale.interlock.user_loop.batches import detect_batch_format, select_examples
from mlscale.interlock.user_loop.checks import check_model


class CausalModel(nn.Module):
    """Computes its own loss on shifted labels, like a Transformers causal language model."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(5, 5)

    def forward(self, input_ids, labels=None):
        logits = self.embed(input_ids)
        if labels is None:
            return {"logits": logits}
        loss = nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())
        return {"loss": loss, "logits": logits}


def test_interlock_requires_process_group() -> None:
    with pytest.raises(UserError, match="initialized process group"):
        Interlock(nn.Sequential(nn.Linear(2, 2)))


def test_micro_batches_count_shifted_labels_and_reproduce_model_loss() -> None:
    torch.manual_seed(0)
    model, ids = CausalModel(), torch.randint(5, (5, 4))
    labels = ids.masked_fill(torch.arange(4) >= torch.tensor([1, 4, 2, 3, 4])[:, None], -100)
    batch = {"input_ids": ids, "labels": labels, "text": list("abcde")}
    batch_format = detect_batch_format(model, *select_examples(batch), None)
    assert model.training
    micro_batches = batch_format.split(batch, 3, "cpu")
    assert [(part.size, part.num_targets) for part in micro_batches] == [(1, 0), (2, 4), (2, 5)]
    total = sum(
        part.num_targets * batch_format.compute_loss(model(**part.inputs)["logits"], part.targets)
        for part in micro_batches[1:]
    )
    torch.testing.assert_close(total / 9, model(ids, labels)["loss"])
    assert len(batch_format.split(batch, 8, "cpu")) == 5


@pytest.mark.parametrize(
    ("make_model", "pattern"),
    [
        (lambda: nn.Linear, "expected a torch.nn.Module"),
        (lambda: nn.Linear(2, 2, device="meta"), "expected a model on the CPU"),
        (lambda: nn.LazyLinear(2), "uninitialized"),
        (lambda: nn.Linear(2, 2).requires_grad_(False), "no trainable parameters"),
    ],
)
def test_check_model_rejects_unsupported_model(make_model, pattern: str) -> None:
    with pytest.raises(UserError, match=pattern):
        check_model(make_model())

"""Adaptive batches on a CUDA device: bfloat16 and scaled losses measure what float32 does."""

import pytest
import torch
from torch import nn

from mlscale.batching.controllers.schedules import Fixed
from mlscale.batching.loop import Batching

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


def cosines(dtype: torch.dtype | None) -> list[float]:
    """Return what 20 steps measure, each of four micro-batches."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).cuda()
    scaler = torch.amp.GradScaler("cuda") if dtype == torch.float16 else None
    records = []
    batching = Batching(
        model,
        torch.optim.SGD(model.parameters(), lr=0.0),
        controller=Fixed(measures=True),
        micro_batch=32,
        first_batch=128,
        scaler=scaler,
        log=records.append,
    )
    rng = torch.Generator().manual_seed(1)
    for _ in range(80):
        x = torch.randn(32, 64, generator=rng).cuda()
        y = (x[:, :10].argmax(dim=1)).cuda()
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            loss = nn.functional.cross_entropy(model(x), y)
        (loss if scaler is None else scaler.scale(loss)).backward()
        batching.step()
    return [record["cosine"] for record in records if record["cosine"] is not None]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_measures_the_same(dtype: torch.dtype) -> None:
    exact, found = cosines(None), cosines(dtype)
    assert found == pytest.approx(exact[-len(found) :], abs=0.03)

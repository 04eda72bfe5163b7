"""On CUDA, bfloat16 and loss-scaled float16 measure the same gradient noise as float32."""

import pytest
import torch
from torch import nn

from mlscale.batching.controllers.schedules import FixedBatchSize
from mlscale.batching.loop import Batching


def measure_cosines(dtype: torch.dtype | None) -> list[float]:
    """Return the half-batch cosine similarities of 20 steps with four micro-batches each."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).cuda()
    scaler = torch.amp.GradScaler("cuda") if dtype == torch.float16 else None
    records = []
    batching = Batching(
        model,
        torch.optim.SGD(model.parameters(), lr=0.0),
        controller=FixedBatchSize(measures=True),
        micro_batch_size=32,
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
def test_half_precision_gradient_noise_matches_float32(dtype: torch.dtype) -> None:
    expected, actual = measure_cosines(None), measure_cosines(dtype)
    assert actual == pytest.approx(expected[-len(actual) :], abs=0.03)

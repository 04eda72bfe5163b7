"""A small task whose steps can be slowed down, and that logs the examples that it trains on."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import mlscale

REFERENCE = f"{__file__}:make_task"
NUM_EXAMPLES = 192


class PacedModel(nn.Module):
    """The first feature is the example's index. $STEP_SECONDS lists each rank's step time."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 2))

    def forward(self, x):
        if self.training and torch.is_grad_enabled() and len(x) == 4:
            rank = dist.get_rank() if dist.is_initialized() else 0
            time.sleep(float(os.environ.get("STEP_SECONDS", "0,0").split(",")[rank]))
            if directory := os.environ.get("EXAMPLE_LOG_DIR"):
                with Path(directory, f"examples-{rank}").open("a") as file:
                    file.write("".join(f"{index:.0f}\n" for index in x[:, 0]))
        return self.layers(x[:, 1:])


def make_task():
    features = torch.randn(2 * NUM_EXAMPLES, 4)
    x = torch.cat((torch.arange(2 * NUM_EXAMPLES)[:, None], features), dim=1)
    y = (features[:, 0] + features[:, 1] > 0).long()
    train, test = (TensorDataset(*pair) for pair in zip(x.chunk(2), y.chunk(2), strict=True))
    return mlscale.Task(model=PacedModel, train=train, test=test)

"""A regression task with a custom loss, metric and optimizer.

mlscale decentral train --task examples/tasks/regression.py:make_task --gpus 2 --epochs 5
mlscale batch train --task examples/tasks/regression.py:make_task --epochs 5
mlscale interlock train --task examples/tasks/regression.py:make_task --stages 2 --epochs 5
"""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset, random_split

import mlscale


def build_model() -> nn.Module:
    """Build an MLP. `interlock` splits an `nn.Sequential` by itself."""
    return nn.Sequential(
        nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 1)
    )


def make_task() -> mlscale.Task:
    """Return the task. The global generators are seeded, so every process gets the same split."""
    x = torch.randn(1_200, 8)
    y = torch.sin(x[:, :1]) + x[:, 1:2] * x[:, 2:3]
    train, test = random_split(TensorDataset(x, y), [1_024, 176])
    return mlscale.Task(
        model=build_model,
        train=train,
        test=test,
        loss=F.mse_loss,
        metrics={"mae": F.l1_loss},
        optimizer=lambda params: torch.optim.AdamW(params, lr=1e-2),
    )

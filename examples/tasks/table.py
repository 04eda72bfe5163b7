"""A classifier for a CSV file with a header, numeric features and a label column.

Copy this file, and set the two constants. `points.csv` has generated example rows.

mlscale decentral train --task examples/tasks/table.py:make_task --gpus 2 --epochs 20
mlscale batch train --task examples/tasks/table.py:make_task --epochs 20
mlscale interlock train --task examples/tasks/table.py:make_task --stages 2 --batch-size 32
"""

import csv
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import mlscale

CSV_FILE = Path(__file__).with_name("points.csv")
LABEL_COLUMN = "label"


class Standardize(nn.Module):
    """Scales each feature. The statistics are buffers, so the saved model takes raw features."""

    def __init__(self, features_NF: Tensor) -> None:
        super().__init__()
        std_F = features_NF.std(0)
        self.register_buffer("mean_F", features_NF.mean(0))
        self.register_buffer("std_F", torch.where(std_F > 0, std_F, 1.0))

    def forward(self, features_BF: Tensor) -> Tensor:
        """Return features with zero mean and unit variance."""
        return (features_BF - self.mean_F) / self.std_F


def make_task() -> mlscale.Task:
    """Return the task. Class i is the i-th label in sorted order."""
    with CSV_FILE.open(newline="", encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    labels = [row.pop(LABEL_COLUMN) for row in rows]
    class_ids = {label: index for index, label in enumerate(sorted(set(labels)))}
    features_NF = torch.tensor([[float(cell) for cell in row.values()] for row in rows])
    targets_N = torch.tensor([class_ids[label] for label in labels])

    # The global generators are seeded, so every process gets the same split.
    order_N = torch.randperm(len(rows))
    test, train = order_N[: len(rows) // 5], order_N[len(rows) // 5 :]

    def build_model() -> nn.Module:
        return nn.Sequential(
            Standardize(features_NF[train]),
            nn.Linear(features_NF.shape[1], 64),
            nn.GELU(),
            nn.Linear(64, 64),
            nn.GELU(),
            nn.Linear(64, len(class_ids)),
        )

    return mlscale.Task(
        model=build_model,
        train=TensorDataset(features_NF[train], targets_N[train]),
        test=TensorDataset(features_NF[test], targets_N[test]),
        optimizer=lambda params: torch.optim.AdamW(params, lr=1e-2),
    )

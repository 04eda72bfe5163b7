"""Adapt the batch size to the gradient noise scale in a plain PyTorch training loop.

Runs in a few seconds on a CPU, on synthetic data:

    python examples/batching_loop.py
"""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from mlscale.batching import Batching

MICRO_BATCH_SIZE = 16
EPOCHS = 5


def main() -> None:
    """Train a classifier on noisy labels and print the batch size after each epoch."""
    torch.manual_seed(0)
    inputs = torch.randn(5000, 20)
    labels = (inputs @ torch.randn(20, 5) + torch.randn(5000, 5)).argmax(dim=1)
    train = TensorDataset(inputs[:4000], labels[:4000])
    loader = DataLoader(train, batch_size=MICRO_BATCH_SIZE, shuffle=True)

    model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 5))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    # The schedule counts micro-batches, because the number of optimizer steps is not known yet.
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    batching = Batching(
        model,
        optimizer,
        controller="noise-scale",
        micro_batch_size=MICRO_BATCH_SIZE,
        max_batch_size=512,
    )

    for epoch in range(1, EPOCHS + 1):
        for x, y in loader:
            F.cross_entropy(model(x), y).backward()
            batching.step(samples=len(y))  # replaces optimizer.step() and optimizer.zero_grad()
            scheduler.step()
        plan = batching.plan
        print(
            f"epoch {epoch}: {plan.steps} steps, batch size {plan.parts * MICRO_BATCH_SIZE}, "
            f"noise scale {plan.noise_scale:.0f}"
        )
    batching.finish()  # steps on the last, incomplete batch

    with torch.no_grad():
        accuracy = (model(inputs[4000:]).argmax(dim=1) == labels[4000:]).float().mean()
    print(f"test accuracy: {accuracy:.1%}")


if __name__ == "__main__":
    main()

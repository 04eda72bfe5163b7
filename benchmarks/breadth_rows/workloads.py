"""The user's own code in the rows of `breadth.py`. The size of a job is in its directory."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

NUM_FEATURES = 64
NUM_CLASSES = 10
BATCH_SIZE = 64
LAYER_WIDTH = 512


def read_size() -> int:
    """Return the size of the job that is running."""
    return int(Path("size.txt").read_text())


def make_mlp(width: int = 256) -> nn.Sequential:
    """Return a classifier with three hidden layers."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Sequential(nn.Linear(NUM_FEATURES, width), nn.ReLU()),
        nn.Sequential(nn.Linear(width, width), nn.ReLU()),
        nn.Sequential(nn.Linear(width, width), nn.ReLU()),
        nn.Linear(width, NUM_CLASSES),
    )


def make_dataset(num_examples: int, seed: int = 0) -> TensorDataset:
    """Return random features, whose label is the index of the largest among the first ten."""
    features = torch.randn(
        num_examples, NUM_FEATURES, generator=torch.Generator().manual_seed(seed)
    )
    return TensorDataset(features, features[:, :NUM_CLASSES].argmax(dim=1))


def make_task() -> Any:
    """Return a task with as many training examples as the size."""
    import mlscale

    return mlscale.Task(make_mlp, make_dataset(read_size()), make_dataset(256, seed=1))


def make_deep_task() -> Any:
    """Return a task whose model has as many layers as the size, and hardly any data."""
    import mlscale

    def make_model() -> nn.Module:
        model = make_deep_mlp(read_size())
        if "INTERRUPT_TRAINING" in os.environ:
            model[0].weight.register_hook(lambda _: signal.raise_signal(signal.SIGINT))
        return model

    return mlscale.Task(make_model, make_dataset(16), make_dataset(16, seed=1))


def make_deep_mlp(num_layers: int) -> nn.Sequential:
    """Return an MLP whose hidden layers have 1 MB each."""
    torch.manual_seed(0)
    layers: list[nn.Module] = [nn.Linear(NUM_FEATURES, LAYER_WIDTH)]
    for _ in range(num_layers):
        layers += [nn.LayerNorm(LAYER_WIDTH), nn.Linear(LAYER_WIDTH, LAYER_WIDTH), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(LAYER_WIDTH, NUM_CLASSES))


def build_deep_mlp(size: int | None = None) -> tuple[nn.Module, list[Tensor]]:
    """Return a model with as many layers as the size, and its example batches."""
    return make_deep_mlp(size or read_size()), list(make_dataset(256).tensors[0].split(32))


def build_cnn(size: int | None = None) -> tuple[nn.Module, list[Tensor]]:
    """Return a segmentation network, and an image with as many thousand pixels as the size."""
    torch.manual_seed(0)
    model = nn.Sequential(
        *(nn.Conv2d(3, 32, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(32, 32, 3, padding=1), nn.ReLU()),
        nn.Conv2d(32, 4, 5, padding=2),
    )
    side = round((1000 * (size or read_size())) ** 0.5)
    return model, [torch.randn(1, 3, side, side)]


def build_deep_cnn(size: int | None = None) -> tuple[nn.Module, list[Tensor]]:
    """Return a network with as many convolutions as the size, and its example batches."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    for _ in range(size or read_size()):
        layers += [nn.Conv2d(64, 64, 3, padding=1), nn.ReLU()]
    return nn.Sequential(*layers), list(torch.randn(24, 2, 64, 16, 16))


def build_classifier(size: int | None = None) -> tuple[nn.Module, list[Tensor]]:
    """Return a classifier with as many classes as the size, and its example batches."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(NUM_FEATURES, 64), nn.ReLU(), nn.Linear(64, size or read_size())
    )
    return model, list(make_dataset(256).tensors[0].split(32))


def build_mlp(size: int | None = None) -> tuple[nn.Module, list[Tensor]]:
    """Return a model of a fixed size, and its example batches."""
    return make_mlp(LAYER_WIDTH), list(make_dataset(256).tensors[0].split(32))


@torch.no_grad()
def score_examples(model: nn.Module) -> dict[str, list[float]]:
    """Return whether a model classifies each example correctly."""
    features, labels = make_dataset(read_size()).tensors
    # A small tensor that is kept for each batch can pin that batch's activations in glibc's heap.
    predictions = [
        label for batch in features.split(BATCH_SIZE) for label in model(batch).argmax(1).tolist()
    ]
    return {"accuracy": (torch.tensor(predictions) == labels).float().tolist()}


def make_atari_network() -> nn.Module:
    """Return the network of Mnih et al. 2015, with 18 actions."""
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Conv2d(4, 32, 8, 4), nn.ReLU(), nn.Conv2d(32, 64, 4, 2), nn.ReLU()),
        *(nn.Conv2d(64, 64, 3), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 18)),
    )

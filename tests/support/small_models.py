"""Small trained modules with every kind of output, and changes that only int8 cannot tolerate."""

import functools
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional as F

NUM_FEATURES = 12


class Task(NamedTuple):
    """`finish` maps the last layer to the output, and `score` is the user's metric in [0, 1]."""

    width: int
    loss: object
    score: object
    finish: object = nn.Identity()


def compute_r2(outputs, targets):
    return float((1 - (outputs - targets).square().mean(0) / targets.var(0)).min())


def compute_accuracy(outputs, z):
    return float((outputs.argmax(1) == z.argmax(1)).float().mean())


def compute_retrieval_accuracy(outputs, z):
    similarity = F.normalize(outputs) @ F.normalize(outputs).T
    neighbors = similarity.fill_diagonal_(-1).argmax(1)
    return float((z.argmax(1)[neighbors] == z.argmax(1)).float().mean())


def classify(outputs, z):
    return F.cross_entropy(outputs, z.argmax(1))


def make_regression(width, scale=1.0, offset=0.0):
    return Task(
        width,
        lambda y, z: F.mse_loss(y, z[:, :width]),
        lambda y, z: compute_r2(y, z[:, :width] * scale + offset),
        lambda y: y * scale + offset,
    )


def make_binary(width, threshold, finish):
    return Task(
        width,
        lambda y, z: F.binary_cross_entropy_with_logits(y, (z[:, :width] > 0).float()),
        lambda y, z: float(((y > threshold) == (z[:, :width] > 0)).float().mean()),
        finish,
    )


TASKS = {
    "regression": make_regression(1),
    "kelvin": make_regression(1, 3.0, 288.0),
    "price and rate": make_regression(2, torch.tensor([1e4, 0.01]), torch.tensor([3e5, 2.0])),
    "logits": Task(3, classify, compute_accuracy),
    "small logits": Task(3, classify, compute_accuracy, lambda y: y / 100),
    "log_softmax": Task(3, classify, compute_accuracy, lambda y: y.log_softmax(1)),
    "probabilities": Task(3, classify, compute_accuracy, lambda y: y.softmax(1)),
    "flat probabilities": Task(3, classify, compute_accuracy, lambda y: (y / 100).softmax(1)),
    "binary logit": make_binary(1, 0.0, nn.Identity()),
    "sigmoid": make_binary(1, 0.5, torch.sigmoid),
    "multi-label": make_binary(3, 0.0, nn.Identity()),
    "embedding": Task(96, classify, compute_retrieval_accuracy),
    "anisotropic embedding": Task(96, classify, compute_retrieval_accuracy, lambda y: y + 100),
}


class Network(nn.Module):
    """`hidden_offset` is added to one hidden feature that the last layer ignores."""

    def __init__(self, task, head_name):
        super().__init__()
        self.finish, self.head_name, self.hidden_offset = task.finish, head_name, 0.0
        self.body = nn.Sequential(nn.Linear(NUM_FEATURES + 1, 32), nn.ReLU())
        self.add_module(head_name, nn.Linear(33, task.width))

    def forward(self, x):
        hidden = F.pad(self.body(x), (0, 1), value=self.hidden_offset)
        return self.finish(self.get_submodule(self.head_name)(hidden))


def make_data(count, seed, input_offset=0.0):
    """Return inputs whose last feature is constant, and three latent targets."""
    x = torch.randn(count, NUM_FEATURES, generator=torch.Generator().manual_seed(seed))
    z = x[:, :9].view(count, 3, 3).sum(2) / 3**0.5
    return F.pad(x, (0, 1), value=input_offset), z


@functools.cache
def train_state(task_name, head_name, seed):
    task = TASKS[task_name]
    torch.manual_seed(seed)
    model = Network(task._replace(finish=nn.Identity()), head_name)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    x, z = make_data(512, seed)
    for _ in range(120):
        optimizer.zero_grad()
        task.loss(model(x), z).backward()
        optimizer.step()
    model.body[0].weight.data[:, -1] = 0
    model.get_submodule(head_name).weight.data[:, -1] = 0
    return model.state_dict()


def make_trained_model(task_name, head_name="last", seed=0, hidden_offset=0.0):
    """Return a trained model. Neither offset changes its float32 outputs."""
    model = Network(TASKS[task_name], head_name)
    model.load_state_dict(train_state(task_name, head_name, seed))
    model.hidden_offset = hidden_offset
    return model.eval()


@torch.no_grad()
def run_in_int8(model, x):
    """Run a `Network` with rounded weights and activations, without mlscale."""

    def round_rows(rows):
        scale = rows.abs().amax(1, keepdim=True) / 127
        return (rows / scale).round() * scale

    def apply(layer, x):
        return F.linear(round_rows(x), round_rows(layer.weight), layer.bias)

    hidden = F.pad(apply(model.body[0], x).relu(), (0, 1), value=model.hidden_offset)
    return model.finish(apply(model.get_submodule(model.head_name), hidden))

"""Custom tasks, a plain PyTorch oracle and helpers for the tests of `decentral train`."""

import dataclasses
import itertools
import os

import custom_tasks
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import mlscale
from mlscale.core.runs.opening import open_run
from mlscale.decentral.training.run import run as run_training
from mlscale.decentral.training.setup import build_training_setup

TIMING_KEYS = ("seconds", "waited_s")


def case_reference(function):
    return f"{__file__}:{function}"


class IrregularTagger(nn.Module):
    """Has frozen, unused, rarely used and reused parameters, the last two in separate buckets."""

    def __init__(self, width):
        super().__init__()
        self.embed = nn.Embedding(custom_tasks.VOCAB_SIZE, 8)
        self.frozen, self.unused, self.rare = nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8)
        self.frozen.requires_grad_(False)
        self.table = nn.Embedding(width, 8)
        self.reused, self.classifier = nn.Linear(8, 8), nn.Linear(8, 3)

    def forward(self, input_ids, attention_mask):
        hidden = self.frozen(self.embed(input_ids) + self.table(input_ids))
        is_rare = (input_ids[:, :1] == 1)[..., None]
        if is_rare.any():
            hidden = hidden + is_rare * self.rare(hidden)
        for _ in range(2):
            if hidden.requires_grad:
                hidden = checkpoint(self.reused, hidden, use_reentrant=self.training).tanh()
            else:
                hidden = self.reused(hidden).tanh()
        return self.classifier(hidden)


def irregular():
    """Dict batches with unequal numbers of labels, for `IrregularTagger`."""
    return dataclasses.replace(
        custom_tasks.tagging(), model=lambda: IrregularTagger(16), layers=None
    )


def irregular_large():
    """The same with more than 25 MiB of parameters, which take three all-reduce buckets."""
    return dataclasses.replace(irregular(), model=lambda: IrregularTagger(2**20))


class NormalizedSGD(torch.optim.Optimizer):
    """Not elementwise, keeps a Python number as state, and replaces each parameter's `.data`."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.03})

    def step(self):
        for group in self.param_groups:
            for param in group["params"]:
                count = self.state[param]["count"] = self.state[param].get("count", 0) + 1
                param.data = param.data - group["lr"] / count**0.5 * param.grad / param.grad.norm()


def normalized():
    """Regression with `NormalizedSGD`."""
    return dataclasses.replace(custom_tasks.regression(), optimizer=NormalizedSGD)


class StatefulModel(nn.Module):
    """Has a batch norm layer that trains, one that stays in eval mode, and an EMA buffer."""

    def __init__(self):
        super().__init__()
        self.fixed, self.first, self.norm = nn.BatchNorm1d(4), nn.Linear(4, 4), nn.BatchNorm1d(4)
        self.fixed.running_mean.fill_(0.25)
        self.last = nn.Linear(4, 1)
        self.register_buffer("ema", torch.zeros(4))

    def forward(self, x):
        if self.training:
            self.ema = 0.5 * self.ema + 0.5 * x.mean(dim=0)
        return self.last(self.norm(self.first(self.fixed.eval()(x))))


def stateful():
    """Regression with `StatefulModel`."""
    return dataclasses.replace(custom_tasks.regression(), model=StatefulModel)


def crashing():
    """`stateful`, but torchrun's rank 1 raises in its 12th step in a process."""
    steps = itertools.count(1)

    def crash(model, inputs):
        is_rank_1 = os.environ.get("RANK") == "1"
        if is_rank_1 and model.training and len(inputs[0]) == 4 and next(steps) == 12:
            raise OSError("the disk is unreadable")

    def build_model():
        model = StatefulModel()
        model.register_forward_pre_hook(crash)
        return model

    return dataclasses.replace(stateful(), model=build_model)


def long_epoch():
    """Dropout, random transforms and enough examples to interrupt the first epoch."""
    return dataclasses.replace(custom_tasks.classification(), train=custom_tasks.NoisyPoints(600))


def drifting():
    """A model that changes a frozen parameter."""

    def build_model():
        model = nn.Linear(4, 1)
        model.bias.requires_grad_(False)
        model.register_forward_hook(lambda module, *_: _[1] + 0 * module.bias.data.add_(1))
        return model

    return dataclasses.replace(custom_tasks.regression(), model=build_model)


def gini_metric():
    """A metric whose name is taken."""
    data = TensorDataset(torch.zeros(8, 1), torch.zeros(8, 1))
    return mlscale.Task(
        model=lambda: nn.Linear(1, 1),
        train=data,
        test=data,
        loss=F.mse_loss,
        metrics={"cv": F.l1_loss},
    )


def train(config, directory):
    """Train or resume a run, and return its records without durations and its saved weights."""
    run = open_run("decentral.train", config, out=directory)
    try:
        run_training(config, run)
    finally:
        run._close_log()
    return remove_times(run.records), load_file(directory / "model.safetensors")


def remove_times(records):
    return [{k: v for k, v in record.items() if k not in TIMING_KEYS} for record in records]


def train_plain_loop(config, make_optimizer, loss_function):
    """Train one model on the union of the replicas' batches, and return its state dict."""
    setup = build_training_setup(config)
    model = setup.task.make_model(config.seed)
    optimizer = make_optimizer([param for param in model.parameters() if param.requires_grad])
    requests = zip(*map(setup.iter_batch_requests, range(config.gpus)), strict=True)
    for step, step_requests in enumerate(requests):
        batch = setup.task.get_batch(
            torch.cat([torch.from_numpy(request.indices) for request in step_requests]).numpy()
        )
        optimizer.param_groups[0]["lr"] = setup.get_lr(step)
        optimizer.zero_grad()
        outputs = model(**batch.inputs) if isinstance(batch.inputs, dict) else model(batch.inputs)
        loss_function(outputs, batch.targets).backward()
        if config.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), config.max_grad_norm)
        optimizer.step()
    return model.state_dict()


def token_cross_entropy(logits, labels):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten())

"""Custom tasks that are drawn from a grid of features, and their plain PyTorch training loop.

`task_reference(SEED)` names the task of a seed for `--task`.
"""

import functools
import random
from typing import NamedTuple

import torch
from sklearn.metrics import f1_score
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import mlscale

VOCAB_SIZE, WIDTH, NUM_TRAIN, PEAK_LR = 6, 8, 48, 0.05
CLASS_WEIGHTS = torch.tensor([0.01, 0.02, 3.0, 0.5, 20.0, 0.1])
VOID_LABEL = 3
LOSSES = ("default", "module", "function", "ignoring", "declared", "model")
OPTIMIZERS = ("by position", "by shape", "warmup", "one cycle", "averaging")


class Features(NamedTuple):
    loss: str
    optimizer: str
    is_frozen: bool
    has_dict_outputs: bool
    is_tied: bool
    is_padded: bool


def draw_features(seed):
    """Consecutive seeds cycle through the losses and optimizers. The other features are random."""
    rng, loss = random.Random(seed), LOSSES[seed % len(LOSSES)]
    is_frozen, has_dict_outputs, is_tied, is_padded = (rng.random() < 0.6 for _ in range(4))
    optimizer = OPTIMIZERS[seed % len(OPTIMIZERS)]
    return Features(loss, optimizer, is_frozen, has_dict_outputs, is_tied, is_padded)


class TokenBatchNorm(nn.BatchNorm1d):
    def forward(self, hidden):
        return super().forward(hidden.transpose(1, 2)).transpose(1, 2)


class Tagger(nn.Module):
    def __init__(self, features):
        super().__init__()
        self.has_dict_outputs = features.has_dict_outputs
        block = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        if features.is_frozen:
            block.extend([TokenBatchNorm(WIDTH), nn.Dropout(0.5)]).requires_grad_(False).eval()
        self.layers = nn.Sequential(
            nn.Embedding(VOCAB_SIZE, WIDTH),
            block,
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()),
            nn.Linear(WIDTH, VOCAB_SIZE),
        )
        if features.is_tied:
            self.layers[-1].weight = self.layers[0].weight

    def forward(self, tokens):
        logits = self.layers(tokens)
        return {"logits": logits} if self.has_dict_outputs else logits


class TaggerWithLoss(Tagger):
    def forward(self, tokens, labels=None):
        logits = self.layers(tokens)
        loss = None if labels is None else weighted_loss(logits, labels)
        return {"logits": logits, "loss": loss}


class AveragingSGD(torch.optim.SGD):
    """Like a schedule-free optimizer, it evaluates other weights than it trains: their mean."""

    is_training = False

    @torch.no_grad()
    def step(self, closure=None):
        assert self.is_training
        super().step()
        for group in self.param_groups:
            for param in group["params"]:
                state = self.state[param]
                state["count"] = state.get("count", 0) + 1
                state["other"] = state.get("other", param).lerp(param, 1 / state["count"])

    @torch.no_grad()
    def train(self, mode=True):
        for param, state in self.state.items() if mode != self.is_training else ():
            state["other"], _ = param.clone(), param.copy_(state["other"])
        self.is_training = mode

    def eval(self):
        self.train(False)


def get_lr_ratios(kind):
    return (1.0, 0.1) if kind.startswith("by ") else (1.0,)


def build_optimizer(kind, params):
    if kind == "by position":
        groups = [{"params": params[-2:]}, {"params": params[:-2], "lr": 0.1 * PEAK_LR}]
        return torch.optim.SGD(groups, lr=PEAK_LR, momentum=0.9, weight_decay=0.01)
    if kind == "by shape":
        matrices, vectors = ([p for p in params if (p.ndim > 1) == flag] for flag in (True, False))
        groups = [{"params": matrices}, {"params": vectors, "lr": 0.1 * PEAK_LR}]
        return torch.optim.Adagrad(groups, lr=PEAK_LR, initial_accumulator_value=0.1)
    optimizer = (AveragingSGD if kind == "averaging" else torch.optim.SGD)(params, lr=PEAK_LR)
    if kind == "warmup":
        torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    if kind == "one cycle":
        torch.optim.lr_scheduler.OneCycleLR(optimizer, PEAK_LR, total_steps=10)
    return optimizer


def weighted_loss(logits, labels):
    return F.cross_entropy(logits.transpose(1, 2), labels, weight=CLASS_WEIGHTS)


def weigh_labels(labels):
    return (labels >= 0) * (1 + 4 * (labels % 2))


def hand_weighted_loss(logits, labels):
    losses = F.cross_entropy(logits.transpose(1, 2), labels, reduction="none")
    return (losses * weigh_labels(labels)).sum() / weigh_labels(labels).sum()


def make_loss(kind):
    """Return the loss as a function of logits and labels."""
    module = nn.CrossEntropyLoss(CLASS_WEIGHTS, ignore_index=-100, label_smoothing=0.1)
    ignored = VOID_LABEL if kind == "ignoring" else -100
    return {
        "module": lambda logits, labels: module(logits.flatten(0, 1), labels.flatten()),
        "function": weighted_loss,
        "model": weighted_loss,
        "declared": hand_weighted_loss,
    }.get(kind, lambda x, labels: F.cross_entropy(x.transpose(1, 2), labels, ignore_index=ignored))


def macro_f1(logits, labels):
    kept = labels != -100
    return f1_score(labels[kept], logits.argmax(-1)[kept], average="macro")


def collate(examples, padding):
    tokens, labels = zip(*examples, strict=True)
    return pad_sequence(tokens, True), pad_sequence(labels, True, padding_value=padding)


def make_examples(size, features, generator):
    """Return examples that are sorted by length, and whose labels depend on the position."""
    examples = []
    for index in range(size):
        length = 2 + 5 * index // size if features.is_padded else 4
        tokens = torch.randint(VOCAB_SIZE, (length,), generator=generator)
        noise = torch.randint(1 + 3 * index // size, (length,), generator=generator)
        examples.append((tokens, (tokens + noise) % VOCAB_SIZE))
    return examples


def make_task(seed):
    features, generator = draw_features(seed), torch.Generator().manual_seed(seed)
    padding = VOID_LABEL if features.loss == "ignoring" else -100

    def metric(logits, labels):
        return macro_f1(logits, labels.masked_fill(labels == padding, -100))

    return mlscale.Task(
        model=functools.partial(TaggerWithLoss if features.loss == "model" else Tagger, features),
        train=make_examples(NUM_TRAIN, features, generator),
        test=make_examples(70, features, generator),
        loss=None if features.loss in ("default", "model") else make_loss(features.loss),
        loss_denominator=(lambda y: weigh_labels(y).sum()) if features.loss == "declared" else None,
        collate=functools.partial(collate, padding=padding),
        metrics={"f1": metric},
        optimizer=functools.partial(build_optimizer, features.optimizer),
        layers=lambda model: list(model.layers),
    )


def task_reference(seed):
    return f"{__file__}:task_{seed}"


def __getattr__(name):
    if name.startswith("task_"):
        return functools.partial(make_task, int(name.removeprefix("task_")))
    raise AttributeError(name)


def train_plain_loop(seed, initial_state, steps, max_grad_norm=None):
    """Train on `steps` of example indices and learning rates. Return the weights and metrics."""
    features, task = draw_features(seed), make_task(seed)
    model, loss = task.model(), make_loss(features.loss)
    model.load_state_dict(initial_state)
    optimizer = task.optimizer([param for param in model.parameters() if param.requires_grad])
    if features.optimizer == "averaging":
        optimizer.train()
    for indices, lr in steps:
        tokens, labels = task.collate([task.train[index] for index in indices])
        ratios = get_lr_ratios(features.optimizer)
        for group, ratio in zip(optimizer.param_groups, ratios, strict=True):
            group["lr"] = lr * ratio
        optimizer.zero_grad()
        loss(model.layers(tokens), labels).backward()
        if max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
    if features.optimizer == "averaging":
        optimizer.eval()
    tokens, labels = task.collate(task.test)
    logits = model.eval().layers(tokens).detach()
    kept = labels != task.collate.keywords["padding"]
    return model.state_dict(), {
        "test_loss": loss(logits, labels).item(),
        "accuracy": (logits.argmax(-1) == labels)[kept].float().mean().item(),
        "f1": task.metrics["f1"](logits, labels),
    }

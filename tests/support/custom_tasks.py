"""Small custom tasks for tests. Pass them as `--task` with `task_reference(NAME)`."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset

import mlscale

VOCAB_SIZE = 12


def task_reference(function: str) -> str:
    return f"{__file__}:{function}"


def _make_regression_data(size):
    x = torch.randn(size, 4)
    return TensorDataset(x, x @ torch.tensor([[1.0], [-2.0], [0.5], [0.0]]))


def _make_mlp(outputs, dropout=0.0):
    return nn.Sequential(
        nn.Linear(4, 8),
        nn.Tanh(),
        nn.Dropout(dropout),
        nn.Linear(8, 8),
        nn.Tanh(),
        nn.Linear(8, 8),
        nn.Tanh(),
        nn.Linear(8, outputs),
    )


def regression():
    """An `nn.Sequential` with a custom loss and metric: 64 training and 20 test examples."""
    return mlscale.Task(
        model=lambda: _make_mlp(1),
        train=_make_regression_data(64),
        test=_make_regression_data(20),
        loss=F.mse_loss,
        metrics={"mae": F.l1_loss},
    )


class NoisyPoints(Dataset):
    """Points in three classes, with a random transform that uses the global generator."""

    def __init__(self, size):
        self.x = torch.randn(size, 4)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + 0.1 * torch.randn(4), int(self.x[index, :3].argmax())


def classification():
    """Dropout, a frozen first layer, random transforms and an optimizer with two groups."""

    def build_model():
        model = _make_mlp(3, dropout=0.2)
        model[0].requires_grad_(False)
        return model

    def build_optimizer(params):
        groups = [
            {"params": [param for param in params if param.ndim > 1]},
            {"params": [param for param in params if param.ndim <= 1], "lr": 0.02},
        ]
        return torch.optim.AdamW(groups, lr=0.01)

    return mlscale.Task(
        model=build_model, train=NoisyPoints(64), test=NoisyPoints(20), optimizer=build_optimizer
    )


def _make_sequences(size):
    lengths = torch.randint(3, 9, (size,)).tolist()
    return [torch.randint(1, VOCAB_SIZE, (length,)) for length in lengths]


def _pad_sequences(sequences):
    input_ids = nn.utils.rnn.pad_sequence(sequences, batch_first=True)
    mask = input_ids != 0
    return {
        "input_ids": input_ids,
        "attention_mask": mask.long(),
        "labels": input_ids.masked_fill(~mask, -100),
    }


class TokenEmbedding(nn.Embedding):
    """The first layer of `Tagger`. It takes the batch's input dict."""

    def forward(self, inputs):
        return super().forward(inputs["input_ids"]) * inputs["attention_mask"][..., None]


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = TokenEmbedding(VOCAB_SIZE, 8)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(2))
        self.classifier = nn.Linear(8, 3)

    def forward(self, input_ids, attention_mask):
        hidden = self.embed({"input_ids": input_ids, "attention_mask": attention_mask})
        for block in self.blocks:
            hidden = block(hidden)
        return self.classifier(hidden)


def tagging():
    """Dict batches with dynamic padding, unequal numbers of -100 labels, and explicit layers."""

    def collate(sequences):
        batch = _pad_sequences(sequences)
        tokens = batch["input_ids"]
        return batch | {"labels": (tokens % 3).masked_fill(tokens < 5, -100)}

    return mlscale.Task(
        model=Tagger,
        train=_make_sequences(64),
        test=_make_sequences(20),
        collate=collate,
        layers=lambda model: [model.embed, *model.blocks, model.classifier],
    )


def gpt2():
    """A tiny GPT-2 without dropout, with tied embeddings, padding and the model's own loss."""
    from transformers import GPT2Config, GPT2LMHeadModel

    def build_model():
        sizes = {
            "vocab_size": VOCAB_SIZE,
            "n_positions": 8,
            "n_embd": 16,
            "n_layer": 3,
            "n_head": 2,
        }
        dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        return GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0))

    return mlscale.Task(
        model=build_model,
        train=_make_sequences(64),
        test=_make_sequences(20),
        collate=_pad_sequences,
    )

"""Token classification with dict batches, padding, labels of -100 and explicit pipeline layers.

mlscale interlock train --task examples/tasks/tagging.py:make_task --stages 3 --epochs 3
"""

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

import mlscale

VOCAB_SIZE, HIDDEN_SIZE, PAD_ID = 20, 32, 0


class Embedding(nn.Embedding):
    """The first pipeline layer, which receives all inputs of a batch as one dict."""

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        """Embed the input IDs."""
        return super().forward(inputs["input_ids"])


class Block(nn.Conv1d):
    """A residual causal convolution, so that right padding does not affect the tokens."""

    def __init__(self) -> None:
        super().__init__(HIDDEN_SIZE, HIDDEN_SIZE, kernel_size=2, padding=1)

    def forward(self, hidden: Tensor) -> Tensor:
        """Mix each position with the previous one."""
        return hidden + super().forward(hidden.mT)[..., :-1].mT.relu()


class Tagger(nn.Module):
    """Predicts whether each token is greater than its predecessor."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = Embedding(VOCAB_SIZE, HIDDEN_SIZE)
        self.blocks = nn.Sequential(*(Block() for _ in range(3)))
        self.classifier = nn.Linear(HIDDEN_SIZE, 2)

    def forward(self, input_ids: Tensor) -> Tensor:
        """Return logits of shape (batch, length, 2)."""
        return self.classifier(self.blocks(self.embedding({"input_ids": input_ids})))


def collate(sequences: list[Tensor]) -> dict[str, Tensor]:
    """Pad a batch. The first token and the padding have the label -100, which is ignored."""
    input_ids = pad_sequence(sequences, batch_first=True, padding_value=PAD_ID)
    labels = (input_ids > input_ids.roll(1, dims=1)).long()
    labels[:, 0] = labels[input_ids == PAD_ID] = -100
    return {"input_ids": input_ids, "labels": labels}


def make_task() -> mlscale.Task:
    """Return the task. Any sequence of examples can serve as a dataset."""
    lengths = torch.randint(4, 16, (1_200,)).tolist()
    sequences = [torch.randint(1, VOCAB_SIZE, (length,)) for length in lengths]
    return mlscale.Task(
        model=Tagger,
        train=sequences[:1_024],
        test=sequences[1_024:],
        collate=collate,
        optimizer=lambda params: torch.optim.AdamW(params, lr=1e-2),
        layers=lambda model: [model.embedding, *model.blocks, model.classifier],
    )

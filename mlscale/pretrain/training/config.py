"""Settings of `mlscale pretrain run`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.errors import UserError
from mlscale.tokenize.corpus.config import CorpusConfig

ScaleName = Literal["very-low", "low", "medium", "high"]
BoundaryName = Literal[
    "none",
    "marker",
    "space-token",
    "binary",
    "word-index",
    "subword-index",
    "wb-head",
    "wwm",
    "finetune-only",
]
ArchitectureName = Literal["roberta", "modernbert"]
NLL = "validation_nll_per_char"
"""The measure that encoders are compared by before any task."""


@dataclass(frozen=True, slots=True)
class Scale:
    """The shape of an encoder, and the steps that suit it.

    Args:
        layers: Blocks.
        width: Features of the residual stream.
        heads: Attention heads.
        inner: Features inside a block's feed-forward half.
        lr: Largest learning rate where none is set.
        batch_chars: Characters of text in a step where nothing is set. A small encoder learns from
            many small steps: with 65,536 it got no further than how frequent words are.
    """

    layers: int
    width: int
    heads: int
    inner: int
    lr: float
    batch_chars: int


SCALES: dict[ScaleName, Scale] = {
    "very-low": Scale(layers=2, width=128, heads=2, inner=512, lr=2e-3, batch_chars=4_096),
    "low": Scale(layers=4, width=256, heads=4, inner=1_024, lr=1e-3, batch_chars=8_192),
    "medium": Scale(layers=8, width=512, heads=8, inner=2_048, lr=7e-4, batch_chars=32_768),
    "high": Scale(layers=12, width=768, heads=12, inner=3_072, lr=5e-4, batch_chars=262_144),
}
"""`high` has the shape of RoBERTa-base, which the 2022 models have too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(CorpusConfig):
    """Settings of `mlscale pretrain run`."""

    tokenizer: Path | None = opt(
        None, help="Tokeniser, a folder or file; else one is trained.", metavar="DIR"
    )
    corpus: tuple[str, ...] = opt(
        (),
        help="Files, folders, hf:OWNER/NAME, with commas; else docstrings of packages.",
        metavar="CORPUS",
    )
    scale: ScaleName = opt("very-low", help="Size of the encoder.")
    boundary: BoundaryName = opt(
        "none",
        help="How word boundaries are given: none, marker, space-token, binary, word-index, "
        "subword-index, wb-head, wwm or finetune-only.",
        metavar="NAME",
    )
    architecture: ArchitectureName = opt("modernbert", help="Kind of encoder.")
    epochs: float = opt(1.0, help="Passes over the text.", gt=0)
    batch_chars: int | None = opt(
        None, help="Characters of text in a step; else the scale's.", ge=1
    )
    passage_chars: int = opt(
        1_000, help="Lines are joined to documents of so many characters.", ge=1, flag=False
    )
    length: int = opt(
        512, help="Most tokens of a sequence, special ones included.", ge=8, flag=False
    )
    lr: float | None = opt(None, help="Largest learning rate; else the scale's.", gt=0)
    dropout: float = opt(
        0.0, help="Share of activations and attention weights dropped.", ge=0, le=0.9, flag=False
    )
    number_format: Literal["auto", "float32", "bfloat16"] = opt(
        "auto", help="Of activations; auto: bfloat16 where the device is built for it."
    )
    device: str = opt("auto", help="auto, cpu, cuda, cuda:N or mps.", may_change=True)
    threads: int | None = opt(None, help="CPU threads; all cores if unset.", ge=1, may_change=True)
    checkpoint_every_s: float = opt(
        300.0, help="Seconds between checkpoints.", ge=0, may_change=True
    )
    silence_limit_s: float = opt(
        1_800.0,
        help="Under torchrun, seconds to wait for another rank.",
        gt=0,
        flag=False,
        may_change=True,
    )
    compile: bool = opt(False, help="Let torch compile blocks.", flag=False, may_change=True)
    recompute: bool = opt(
        False,
        help="Compute activations again in the backward pass, to save memory.",
        flag=False,
        may_change=True,
    )
    sharded: bool = opt(False, help="Divide the model among torchrun's processes.", may_change=True)
    tensorboard: bool = opt(
        False, help="Write records for TensorBoard too (extra tensorboard).", may_change=True
    )
    vocab_size: int = opt(16_000, help="Of a tokeniser that is trained.", ge=6, flag=False)
    micro_tokens: int = opt(
        8_192,
        help="Most tokens that go through the model together.",
        ge=1,
        flag=False,
        may_change=True,
    )
    mask_frac: float = opt(
        0.3, help="Share of words' tokens that are to be predicted.", gt=0, le=0.9, flag=False
    )
    schedule: Literal["linear", "cosine", "constant"] = opt(
        "linear", help="How lr falls after its rise.", flag=False
    )
    warmup_frac: float = opt(
        0.06, help="Share of training in which lr rises.", ge=0, le=1, flag=False
    )
    final_lr_frac: float = opt(
        0.0, help="Share of lr that is left at the end.", ge=0, le=1, flag=False
    )
    weight_decay: float = opt(0.01, help="Of matrices.", ge=0, flag=False)
    beta1: float = opt(0.9, help="Of AdamW.", ge=0, le=0.9999, flag=False)
    beta2: float = opt(0.98, help="Of AdamW.", ge=0, le=0.9999, flag=False)
    eps: float = opt(1e-6, help="Of AdamW.", gt=0, flag=False)
    max_grad_norm: float = opt(
        1.0, help="Norm that gradients are scaled down to.", gt=0, flag=False
    )
    head_weight: float = opt(0.1, help="Weight of wb-head's loss.", gt=0, flag=False)
    validation_chars: int = opt(200_000, help="Most characters of text held out.", ge=1, flag=False)
    num_validations: int = opt(
        5, help="Measurements on text held out, the last one at the end.", ge=1, flag=False
    )
    num_records: int = opt(200, help="Records of a training run.", ge=1, flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        if self.step_chars < 2 * self.passage_chars:
            raise UserError(
                f"--batch-chars {self.step_chars:,} has no room for two documents of "
                f"{self.passage_chars:,} characters",
                f"use --batch-chars {2 * self.passage_chars} or more, or a smaller passage_chars",
            )

    @property
    def step_chars(self) -> int:
        """Characters of text in a step."""
        return self.batch_chars or SCALES[self.scale].batch_chars

    @property
    def largest_lr(self) -> float:
        """Learning rate at the end of its rise."""
        return self.lr if self.lr is not None else SCALES[self.scale].lr


def tiny() -> RunConfig:
    """Return a training run that ends in seconds."""
    return RunConfig(corpus=("docstrings:numpy",), vocab_size=1_000, epochs=0.1)


def paper() -> RunConfig:
    """Return the recipe of the 2022 models as far as it is known; name your own text.

    Theirs: RoBERTa's shape, 30 epochs, sequences of whole sentences of up to 512 tokens, dropout,
    weight decay, Adam's settings and the largest learning rate, which they lowered by hand to a
    fifth. Ours: a linear fall to that fifth, the share of training that it rises in, and batches
    counted in characters, about as large as those of one of their devices.
    """
    return RunConfig(
        scale="high",
        architecture="roberta",
        epochs=30.0,
        passage_chars=2_000,
        batch_chars=512_000,
        lr=5e-4,
        final_lr_frac=0.2,
        warmup_frac=0.1,
        dropout=0.1,
        mask_frac=0.15,
        weight_decay=0.01,
    )


PRESETS = {"tiny": tiny, "paper": paper}

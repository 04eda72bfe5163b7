"""Config of `mlscale pretrain run`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.options import checkpoint_interval_option, device_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.data.corpus.config import CorpusConfig
from mlscale.core.data.model_names import revision_option, subfolder_option
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.trackers.options import TrackerNames, log_to_option, tensorboard_option
from mlscale.core.training.options import (
    final_lr_option,
    gradient_checkpointing_option,
    max_grad_norm_option,
    warmup_option,
)
from mlscale.pretrain.options import (
    activation_dtype_option,
    corpus_option,
    documents_option,
    passage_chars_option,
)
from mlscale.tokenize.train.config import SENTENCEPIECE_COVERAGE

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
DocumentMode = Literal["records", "lines", "joined"]
ArchitectureName = Literal["roberta", "modernbert"]
VALIDATION_NLL_KEY: Final = "validation_nll_per_char"
"""Key of the metric that compares encoders before fine-tuning."""
INITIAL_PREFIX: Final = "initial_"
"""Prefix of the validation metrics of the `--init-from` model before training."""


@dataclass(frozen=True, slots=True)
class ModelScale:
    """An encoder size, with its default learning rate and batch size.

    Attributes:
        layers: Number of transformer layers.
        width: Hidden size.
        heads: Number of attention heads.
        inner: Intermediate size of the feed-forward layers.
        lr: Default peak learning rate.
        batch_chars: Default batch size in characters. Small encoders need many small steps: with
            65,536 characters, one learns no more than token frequencies.
    """

    layers: int
    width: int
    heads: int
    inner: int
    lr: float
    batch_chars: int


MODEL_SCALES: dict[ScaleName, ModelScale] = {
    "very-low": ModelScale(layers=2, width=128, heads=2, inner=512, lr=2e-3, batch_chars=4_096),
    "low": ModelScale(layers=4, width=256, heads=4, inner=1_024, lr=1e-3, batch_chars=8_192),
    "medium": ModelScale(layers=8, width=512, heads=8, inner=2_048, lr=7e-4, batch_chars=32_768),
    "high": ModelScale(layers=12, width=768, heads=12, inner=3_072, lr=5e-4, batch_chars=262_144),
}
"""`high` has the size of RoBERTa-base, like the models of Gow-Smith et al. 2022."""
INHERITED_FIELDS = ("scale", "boundary", "architecture", "length", "dropout")
"""Fields that are None if they are taken from the model of `--init-from`."""
# The defaults of the Transformers example `run_mlm.py`, with batches of about 8 x 512 tokens.
CONTINUED_LR = 5e-5
CONTINUED_BATCH_CHARS = 16_384
CONTINUED_MICRO_TOKENS = 4_096
DEFAULT_MICRO_TOKENS = 8_192
DEFAULT_SEQUENCE_LENGTH = 512


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(CorpusConfig):
    """Config of `mlscale pretrain run`."""

    init_from: str | None = opt(
        None,
        help=(
            "Continue pretraining this encoder, with its own tokenizer: a Hugging Face Hub ID, a "
            "model directory or an earlier run. Default: train from scratch."
        ),
        metavar="MODEL",
        section="Model",
    )
    revision: str = revision_option("--init-from", "Model")
    subfolder: str = subfolder_option("--init-from", "Model")
    tokenizer: Path | None = opt(
        None,
        help=(
            "Tokenizer directory, file or Hugging Face Hub ID. Default: train a BPE tokenizer on "
            "the corpus."
        ),
        metavar="DIR",
        section="Model",
    )
    corpus: tuple[str, ...] = corpus_option()
    documents: DocumentMode = documents_option()
    validation: tuple[str, ...] = opt(
        (),
        help=(
            "Validation text, in any format of --corpus. Default: hold out one in 50 documents of "
            "the corpus."
        ),
        metavar="CORPUS",
    )
    scale: ScaleName | None = opt(
        "very-low",
        help=(
            "Encoder size, from very-low (2 layers, hidden size 128) to high (12 layers, hidden "
            "size 768)."
        ),
        section="Model",
    )
    boundary: BoundaryName | None = opt(
        "none",
        help=(
            "Method of giving the model word boundaries: none, marker, space-token, binary, "
            "word-index, subword-index, wb-head, wwm or finetune-only."
        ),
        metavar="NAME",
        section="Model",
    )
    architecture: ArchitectureName | None = opt(
        "modernbert", help="Transformer architecture of the encoder.", section="Model"
    )
    epochs: float = opt(
        1.0, help="Number of training epochs; can be fractional.", gt=0, section="Training"
    )
    batch_chars: int | None = opt(
        None,
        help=(
            "Batch size in characters of text. Default: set by --scale, or 16384 with --init-from."
        ),
        ge=1,
        section="Training",
    )
    passage_chars: int = passage_chars_option()
    length: int | None = opt(
        DEFAULT_SEQUENCE_LENGTH,
        help=(
            "Maximum sequence length in tokens, including special tokens. With --init-from, the "
            "default is the model's limit."
        ),
        ge=8,
        flag=False,
    )
    lr: float | None = opt(
        None,
        help="Peak learning rate. Default: set by --scale, or 5e-5 with --init-from.",
        gt=0,
        section="Training",
    )
    dropout: float | None = opt(
        0.0,
        help=(
            "Dropout probability for activations and attention weights. With --init-from, the "
            "default is the model's."
        ),
        ge=0,
        le=0.9,
        flag=False,
    )
    dtype: Literal["auto", "float32", "bfloat16"] = activation_dtype_option(section="Execution")
    device: str = device_option(section="Execution")
    threads: int | None = opt(
        None,
        help="Number of CPU threads. Default: all cores, or OMP_NUM_THREADS outside torchrun.",
        ge=1,
        may_change=True,
        section="Execution",
    )
    checkpoint_every_s: float = checkpoint_interval_option(300.0, ge=0, section="Execution")
    timeout: float = opt(
        1_800.0,
        help="Timeout in seconds when waiting for another rank under torchrun.",
        gt=0,
        flag=False,
        may_change=True,
    )
    compile: bool = opt(
        False,
        help="Compile the feed-forward modules with torch.compile.",
        flag=False,
        may_change=True,
    )
    gradient_checkpointing: bool = gradient_checkpointing_option(section="Execution")
    sharded: bool = opt(
        False,
        help="Shard the model across the torchrun processes with FSDP2.",
        may_change=True,
        section="Execution",
    )
    tensorboard: bool = tensorboard_option(section="Execution")
    log_to: TrackerNames = log_to_option(section="Execution")
    coverage: float | None = opt(
        None,
        help="Character coverage of a tokenizer that is trained, as in `tokenize train`.",
        gt=0,
        le=1,
        flag=False,
    )
    vocab_size: int = opt(
        16_000,
        help="Vocabulary size of the tokenizer that is trained if --tokenizer is not given.",
        ge=6,
        flag=False,
    )
    micro_tokens: int | None = opt(
        None,
        help=(
            "Maximum number of tokens per micro-batch. Default: 8192, or 4096 with --init-from; "
            "on a CUDA device with enough memory, up to 65536."
        ),
        ge=1,
        flag=False,
        may_change=True,
    )
    mask_frac: float = opt(
        0.3,
        help="Masking rate: the fraction of non-space tokens to predict.",
        gt=0,
        le=0.9,
        flag=False,
    )
    schedule: Literal["linear", "cosine", "constant"] = opt(
        "linear", help="Learning rate decay schedule after warmup.", flag=False
    )
    warmup_frac: float = warmup_option(0.06)
    final_lr_frac: float = final_lr_option(0.0)
    weight_decay: float = opt(
        0.01, help="AdamW weight decay, applied to weight matrices only.", ge=0, flag=False
    )
    beta1: float = opt(
        0.9, help="AdamW beta1, the decay rate of the first moment.", ge=0, le=0.9999, flag=False
    )
    beta2: float = opt(
        0.98, help="AdamW beta2, the decay rate of the second moment.", ge=0, le=0.9999, flag=False
    )
    eps: float = opt(
        1e-6,
        help="AdamW epsilon, added to the denominator for numerical stability.",
        gt=0,
        flag=False,
    )
    max_grad_norm: float = max_grad_norm_option(1.0)
    head_weight: float = opt(
        0.1,
        help="Weight of the auxiliary word-boundary loss of --boundary wb-head.",
        gt=0,
        flag=False,
    )
    validation_chars: int = opt(
        200_000,
        help="Maximum size of the held-out validation set, in characters.",
        ge=1,
        flag=False,
    )
    num_validations: int = opt(
        5,
        help="Number of validation passes, including one at the end of training.",
        ge=1,
        flag=False,
    )
    num_records: int = opt(200, help="Maximum number of training log records.", ge=1, flag=False)

    def __post_init__(self) -> None:
        """Validate the fields and check that a batch holds at least two documents."""
        validate_fields(self)
        check_device_name(self.device)
        for name in INHERITED_FIELDS:
            if self.init_from is None and getattr(self, name) is None:
                raise UserError(
                    f"{name} must not be null without --init-from",
                    "set it, or remove it from the --config file",
                )
        if self.init_from is not None and not self.init_from.strip():
            raise UserError("--init-from is empty", "pass a Hugging Face Hub ID or a directory")
        if self.init_from is None and (self.revision or self.subfolder):
            raise UserError("--revision and --subfolder require --init-from")
        if self.step_chars < 2 * self.passage_chars:
            raise UserError(
                f"--batch-chars {self.step_chars:,} is smaller than two documents of "
                f"{self.passage_chars:,} characters",
                f"use --batch-chars {2 * self.passage_chars} or more, or a smaller passage_chars",
            )

    @property
    def step_chars(self) -> int:
        """Effective batch size in characters."""
        if self.init_from is not None or self.scale is None:
            return self.batch_chars or CONTINUED_BATCH_CHARS
        return self.batch_chars or MODEL_SCALES[self.scale].batch_chars

    @property
    def micro_batch_tokens(self) -> int:
        """Effective size of a micro-batch, unless it is enlarged for a GPU."""
        default = DEFAULT_MICRO_TOKENS if self.init_from is None else CONTINUED_MICRO_TOKENS
        return self.micro_tokens or default

    @property
    def largest_lr(self) -> float:
        """Effective peak learning rate."""
        if self.init_from is not None or self.scale is None:
            return self.lr or CONTINUED_LR
        return self.lr or MODEL_SCALES[self.scale].lr

    @property
    def max_text_tokens(self) -> int:
        """Maximum sequence length, excluding the two special tokens."""
        return (self.length or DEFAULT_SEQUENCE_LENGTH) - 2


def get_run_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of continued pretraining if the options include `--init-from`."""
    if options.get("init_from") is None:
        return {}
    return {
        **dict.fromkeys(INHERITED_FIELDS),
        "lr": CONTINUED_LR,
        "batch_chars": CONTINUED_BATCH_CHARS,
        "mask_frac": 0.15,
        "num_validations": 3,
    }


def make_tiny_config() -> RunConfig:
    """Return the `tiny` preset of `pretrain run`, which finishes in seconds."""
    return RunConfig(corpus=("docstrings:numpy",), vocab_size=1_000, epochs=0.1)


def make_paper_config() -> RunConfig:
    """Return the recipe of Gow-Smith et al. 2022 as far as it is known, without their corpus.

    From the paper: the RoBERTa-base size, 30 epochs, sequences of whole sentences up to 512 tokens,
    dropout, weight decay, the Adam settings, and the peak learning rate, which the authors lowered
    manually to a fifth. Chosen here: a linear decay to that fifth, the warmup fraction, and a batch
    size in characters that approximates their per-device batch.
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
        coverage=SENTENCEPIECE_COVERAGE,
    )


PRETRAIN_PRESETS = {"tiny": make_tiny_config, "paper": make_paper_config}

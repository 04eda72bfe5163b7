"""Options that the `quant` commands share. `--help` imports this module."""

from __future__ import annotations

import re
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import Any, Literal, Protocol

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import get_display_name, opt
from mlscale.core.config.options import (
    device_option,
    encoding_option,
    label_column_option,
    text_column_option,
)
from mlscale.core.data.model_names import revision_option, subfolder_option
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name

ComputeDtype = Literal["float32", "bfloat16", "float16"]
StreamingMode = Literal["auto", "always", "never"]
Sampling = Literal["auto", "start", "spread"]
ModelOutput = Literal["auto", "logits", "scores", "features"]

DATA_OPTIONS = ("text", "text_column", "label_column", "images", "audio")
TRANSFORMERS_OPTIONS = (
    *DATA_OPTIONS,
    *("base_model", "tokenizer", "model_config", "num_heads", "image_size"),
)
HARDWARE_HELP_SECTION = "Hardware"
MODEL_HELP_SECTION = "Model"
DATA_HELP_SECTION = "Calibration data"
MEMORY_SIZE_PATTERN = re.compile(r"(\d{1,15}(?:\.\d*)?|\.\d+) *([KMGT])(i?)B?", re.IGNORECASE)

trust_option = partial(
    opt,
    default=False,
    help="Allow pickles and custom modules to execute arbitrary code. Use only with trusted files.",
)
num_sequences_option = partial(
    opt,
    help="Number of calibration sequences.",
    ge=1,
    section=DATA_HELP_SECTION,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelExecutionConfig(SeededConfig):
    """Options that select where a checkpoint's model runs, and how much memory it may use."""

    device: str = device_option(section=HARDWARE_HELP_SECTION)
    dtype: ComputeDtype = opt(
        "float32",
        help="Autocast dtype of the forward passes. Statistics and scales stay in float32.",
        section=HARDWARE_HELP_SECTION,
    )
    max_memory: str = opt(
        "",
        help=(
            "Budget for the process's peak memory, e.g. 6GB. A model that does not fit is "
            "streamed from disk. Default: the available memory."
        ),
        metavar="SIZE",
        section=HARDWARE_HELP_SECTION,
        may_change=True,
    )
    streaming: StreamingMode = opt(
        "auto",
        help="Whether to read each weight from disk when it is used. auto does so if necessary.",
        may_change=True,
        flag=False,
    )

    def check_execution_options(self) -> None:
        """Validate the device name and the memory budget."""
        check_device_name(self.device)
        if self.max_memory:
            parse_memory_size(self.max_memory)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig(ModelExecutionConfig):
    """Options that select a checkpoint and identify its model."""

    ckpt: Path = opt(
        help="Checkpoint file, model directory, LoRA adapter, ONNX file or Hugging Face Hub ID.",
        metavar="PATH",
        section=MODEL_HELP_SECTION,
    )
    revision: str = revision_option("--ckpt", MODEL_HELP_SECTION)
    subfolder: str = subfolder_option("--ckpt", MODEL_HELP_SECTION)
    base_model: str = opt(
        "",
        help=(
            "Base model whose config and tokenizer to use, or torchvision/NAME or timm/NAME. "
            "Default: inferred from the weights."
        ),
        metavar="HUB_ID_OR_DIR",
        section=MODEL_HELP_SECTION,
    )
    tokenizer: str = opt(
        "",
        help="Tokenizer to use: a Hub ID, a directory or a tokenizer.json.",
        metavar="NAME",
        section=MODEL_HELP_SECTION,
    )
    model_config: Path | None = opt(
        None,
        help="Transformers config.json that describes the model architecture.",
        metavar="FILE",
        section=MODEL_HELP_SECTION,
    )
    num_heads: int | None = opt(
        None,
        help="Number of attention heads. Default: inferred.",
        ge=1,
        section=MODEL_HELP_SECTION,
    )
    image_size: int | None = opt(
        None,
        help=(
            "Side of the images on which the model was trained, in pixels. Default: that of the "
            "checkpoint, or else of its architecture."
        ),
        ge=1,
        le=8192,
        metavar="PIXELS",
        section=MODEL_HELP_SECTION,
    )
    trust: bool = trust_option(section=MODEL_HELP_SECTION)


@dataclass(frozen=True, kw_only=True)
class TextCalibrationOptions:
    """Config mixin for the calibration text and its batches. Use with `SeededConfig`.

    The subclass declares `num_sequences` with `num_sequences_option`.
    """

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.

    text: str = opt(
        "",
        help=(
            "Calibration text: a text file, a table of texts or conversations, a dataset "
            "directory, hf:DATASET, or token IDs in a .npy file. Default: built-in English prose; "
            "GPTQ calibrates on a mix of prose and code."
        ),
        metavar="TEXT",
        section=DATA_HELP_SECTION,
    )
    encoding: str | None = encoding_option(section=DATA_HELP_SECTION)
    sampling: Sampling = opt(
        "auto",
        help=(
            "Where in the data the examples come from. start takes the first ones. auto does too, "
            "but uses a long system prompt or tool list that records share only once. spread is "
            "like auto, but takes them from all over the data."
        ),
        section=DATA_HELP_SECTION,
    )
    text_column: str | None = text_column_option(section=DATA_HELP_SECTION)
    label_column: str | None = label_column_option(
        help="Column with the labels or target texts, if they are read. Default: detected.",
        section=DATA_HELP_SECTION,
    )
    seq_len: int = opt(
        256,
        help="Length of each calibration sequence, in tokens.",
        ge=2,
        section=DATA_HELP_SECTION,
    )
    batch_tokens: int = opt(
        1024, help="Maximum number of tokens per forward pass.", ge=1, section=DATA_HELP_SECTION
    )


@dataclass(frozen=True, kw_only=True)
class CalibrationOptions(TextCalibrationOptions):
    """Config mixin for calibration on text, images or audio. Use with `SeededConfig`."""

    __slots__ = ()

    images: Path | None = opt(
        None,
        help=(
            "Directory of calibration images for vision and vision-language models. Default: "
            "sample photographs, or only text for a vision-language model."
        ),
        metavar="DIR",
        section=DATA_HELP_SECTION,
    )
    audio: Path | None = opt(
        None,
        help="Directory of calibration WAV files for audio models. Default: synthetic tones.",
        metavar="DIR",
        section=DATA_HELP_SECTION,
    )
    inputs: Path | None = opt(
        None,
        help=(
            "Examples for an ONNX file in --ckpt: an array for each input of the graph, under its "
            "name, with the examples along the batch axis."
        ),
        metavar="FILE.npz",
        section=DATA_HELP_SECTION,
    )
    pack_rows: bool = opt(
        False,
        help=(
            "Whether the rows of a table are packed into full sequences for a sequence classifier, "
            "as for other models. Default: one example per row."
        ),
        flag=False,
    )


@dataclass(frozen=True, kw_only=True)
class ModuleOptions:
    """Config mixin for any `nn.Module`. Use with `CheckpointConfig` and `CalibrationOptions`."""

    __slots__ = ()

    model_factory: str = opt(
        "",
        help="Function that returns (module, batches), to use any nn.Module.",
        metavar="FILE.py:FUNCTION",
        section=MODEL_HELP_SECTION,
    )
    model_output: ModelOutput = opt(
        "auto",
        help="Output type of a custom, torchvision or timm module, which selects the error metric.",
        section=MODEL_HELP_SECTION,
    )

    def check_module_options(self: Any) -> None:
        """Reject the options that a factory replaces."""
        if self.model_factory:
            reject_options(self, "model_factory", TRANSFORMERS_OPTIONS)
            if self.sampling == "spread":
                raise UserError("--sampling spread cannot be combined with --model-factory")


def reject_options(config: Any, option: str, others: tuple[str, ...]) -> None:
    """Raise a `UserError` if any of the fields that conflict with an option is set."""
    for other in others:
        if getattr(config, other):
            flags = {field.name: get_display_name(field) for field in fields(config)}
            raise UserError(f"{flags[other]} cannot be combined with {flags[option]}")


class CalibrationSettings(Protocol):
    """Options that select calibration data. Their defaults differ between the commands."""

    @property
    def seed(self) -> int:
        """The seed for sampling examples."""

    @property
    def text(self) -> str:
        """The source of the calibration text."""

    @property
    def sampling(self) -> Sampling:
        """Where in the data the examples come from."""

    @property
    def text_column(self) -> str | None:
        """The text column of a table."""

    @property
    def label_column(self) -> str | None:
        """The column with the labels or the target texts."""

    @property
    def pack_rows(self) -> bool:
        """Whether a sequence classifier gets packed rows instead of one example per row."""

    @property
    def images(self) -> Path | None:
        """The directory of calibration images."""

    @property
    def audio(self) -> Path | None:
        """The directory of calibration audio."""

    @property
    def num_sequences(self) -> int:
        """The number of examples."""

    @property
    def seq_len(self) -> int:
        """The sequence length in tokens."""


def parse_memory_size(text: str) -> int:
    """Convert a size such as "6GB", "512M" or "1.5GiB" to bytes. Units without "i" are decimal.

    Raises:
        UserError: The text is not a number with a unit.
    """
    match = MEMORY_SIZE_PATTERN.fullmatch(text.strip())
    if match is None:
        raise UserError(
            f"--max-memory expects a size with a unit, got {text[:40]!r}",
            "use e.g. 6GB, 1.5GiB or 800MB",
        )
    base = 1024 if match[3] else 1000
    return int(float(match[1]) * base ** ("KMGT".index(match[2].upper()) + 1))

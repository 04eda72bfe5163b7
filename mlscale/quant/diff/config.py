"""Config for `mlscale quant diff`. Imported by `--help`, so it must stay lightweight."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import (
    device_option,
    encoding_option,
    label_column_option,
    text_column_option,
)
from mlscale.core.config.validation import validate_fields
from mlscale.core.resources.devices import check_device_name
from mlscale.quant.options import (
    HARDWARE_HELP_SECTION,
    ComputeDtype,
    ModelOutput,
    Sampling,
    parse_memory_size,
    trust_option,
)

ONNX_HELP_SECTION = "ONNX files"

onnx_option = partial(opt, section=ONNX_HELP_SECTION)


@dataclass(frozen=True, slots=True, kw_only=True)
class DiffConfig(SeededConfig):
    """Config for `mlscale quant diff`."""

    first: Path = opt(
        help="Reference checkpoint, quantized model, ONNX file or probe run directory.",
        argument=True,
    )
    second: Path = opt(
        help="Checkpoint, quantized model, ONNX file or probe run directory to compare with it.",
        argument=True,
    )
    rows: int = opt(
        20, help="Maximum number of table rows to print. The JSON result contains all rows.", ge=1
    )
    trust: bool = trust_option()
    dtype: ComputeDtype = opt(
        "float32",
        help=(
            "Dtype to which both checkpoints are rounded before they are compared. With bfloat16, "
            "a float32 checkpoint equals its bfloat16 copy."
        ),
    )
    inputs: Path | None = onnx_option(
        None, help="Examples: an array for each input, under its name.", metavar="FILE.npz"
    )
    text: str = onnx_option(
        "",
        help="Examples: a text file, a table, a dataset directory or hf:DATASET.",
        metavar="TEXT",
    )
    images: Path | None = onnx_option(None, help="Examples: a directory of images.", metavar="DIR")
    task: Path | None = onnx_option(
        None,
        help="Function that receives each model and returns its score.",
        metavar="FILE.py:FUNCTION",
    )
    measure_speed: bool = onnx_option(False, help="Time a forward pass of each file.")
    model_output: ModelOutput = onnx_option(
        "auto", help="Type of the main output, which selects its error metric."
    )
    num_eval_sequences: int | None = onnx_option(
        None, help="Number of sequences, images or batches. Default: as in quant quantize.", ge=1
    )
    eval_offset: int = onnx_option(0, help="Number of sequences, images or batches to skip.", ge=0)
    sampling: Sampling = onnx_option("auto", help="Where in the data the examples come from.")
    tokenizer: str = onnx_option(
        "", help="Tokenizer of --text. Default: that next to the first file.", metavar="NAME"
    )
    seq_len: int = onnx_option(256, help="Length of each sequence, in tokens.", ge=2)
    text_column: str | None = text_column_option(section=ONNX_HELP_SECTION)
    label_column: str | None = label_column_option(section=ONNX_HELP_SECTION)
    encoding: str | None = encoding_option(section=ONNX_HELP_SECTION)
    image_size: int | None = onnx_option(
        None,
        help="Side of the images. Default: that of preprocessor_config.json.",
        ge=1,
        le=8192,
        metavar="PIXELS",
    )
    device: str = device_option(section=HARDWARE_HELP_SECTION)
    max_memory: str = opt(
        "",
        help=(
            "Budget for the process's peak memory, e.g. 2GB. Tensors are always read from disk in "
            "chunks. Default: the available memory."
        ),
        metavar="SIZE",
        section=HARDWARE_HELP_SECTION,
        may_change=True,
    )

    def __post_init__(self) -> None:
        """Validate the fields, the device name and the memory budget."""
        validate_fields(self)
        check_device_name(self.device)
        if self.max_memory:
            parse_memory_size(self.max_memory)

"""Whether some examples suffice to judge a quantized model, and which flags supply better ones."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from mlscale.core.report.numbers import format_count
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.terminal import MIN_PREDICTIONS

if TYPE_CHECKING:
    from mlscale.quant.analysis.variation import OutputVariation

TOKEN_DATA_KINDS = ("text", "ids", "sampled", "random")
DATA_FLAGS = {"images": "--images DIR", "sounds": "--audio DIR", "tones": "--audio DIR"}


class DataOptions(Protocol):
    """The options with which a user supplies examples."""

    @property
    def text(self) -> str:
        """The source of the text."""

    @property
    def images(self) -> Path | None:
        """The directory of images."""

    @property
    def audio(self) -> Path | None:
        """The directory of audio."""

    @property
    def inputs(self) -> Path | None:
        """The file with the inputs of an ONNX graph."""

    @property
    def model_factory(self) -> str:
        """The function that returns a module with its batches."""


def predicts_per_token(examples: CalibrationData, variation: OutputVariation) -> bool:
    """Return whether the model takes token IDs, and has an output for each of them."""
    takes_tokens = examples.kind in TOKEN_DATA_KINDS
    if isinstance(examples, UserBatches):
        takes_tokens = examples.takes_tokens
    return takes_tokens and variation.num_rows > variation.num_examples


def is_default_data(config: DataOptions) -> bool:
    """Return whether mlscale supplied the examples."""
    return not any((config.text, config.images, config.audio, config.inputs, config.model_factory))


def find_weak_evidence(
    config: DataOptions, examples: CalibrationData, variation: OutputVariation
) -> str:
    """Return why a small error on these examples says little about the model, or ""."""
    is_per_token = predicts_per_token(examples, variation)
    count = variation.num_rows if is_per_token else variation.num_examples
    amount = format_count(count, "token" if is_per_token else "example")
    if is_default_data(config) and not is_per_token:
        return "the built-in examples may not resemble this model's inputs"
    if count < MIN_PREDICTIONS:
        return f"it was measured on only {amount}"
    if variation.hardly_varies and variation.is_distribution:
        return f"the model predicts the same class for all {amount}"
    if variation.hardly_varies:
        return f"the model's outputs hardly vary over the {amount}"
    return ""


def get_data_flag(examples: CalibrationData) -> str:
    """Return the flag that replaces these examples, other than a factory's, with the user's own."""
    return DATA_FLAGS.get(examples.kind, "--text FILE")

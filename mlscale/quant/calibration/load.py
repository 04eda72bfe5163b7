"""What a checkpoint's model is run on, by what it takes: text, images or sounds."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.quant.calibration.answers import gives_answers, with_answers
from mlscale.quant.calibration.examples import IDS
from mlscale.quant.calibration.images import images_of
from mlscale.quant.calibration.pairs import pairs_of
from mlscale.quant.calibration.sequences import sequences_of
from mlscale.quant.calibration.sounds import sounds_of

if TYPE_CHECKING:
    from mlscale.core.reporter import Reporter
    from mlscale.quant.calibration.examples import Examples
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.probe.config import ProbeConfig
    from mlscale.quant.quantize.config import QuantizeConfig

TAKEN = {
    IDS: "text",
    "pixel_values": "images",
    "input_features": "audio",
    "input_values": "audio",
}
"""The setting that names a model's examples, by what transformers calls its main argument."""


def examples_of(
    config: ProbeConfig | QuantizeConfig, checkpoint: Checkpoint, reporter: Reporter | None = None
) -> Examples:
    """Return what a checkpoint's model is run on, with what it is to predict.

    A model that answers texts, images or sounds is given answers: those of a table, else its own.

    Raises:
        UserError: They cannot be used, or the model takes something else.
    """
    model = checkpoint.model
    assert model is not None  # noqa: S101 - the caller looked
    wanted = TAKEN[str(getattr(model, "main_input_name", IDS))]
    for given in ("text", "images", "audio"):
        if getattr(config, given) and given != wanted:
            raise UserError(
                f"--{given} is given, but {type(model).__name__} takes {wanted}",
                f"name some with --{wanted}, or leave it out for the default",
            )
    answers = gives_answers(model)
    if wanted == "images":
        examples = images_of(config.images, checkpoint, config.sequences)
    elif wanted == "audio":
        examples = sounds_of(config.audio, checkpoint, config.sequences, seed=config.seed)
    elif answers and (pairs := pairs_of(config.text, checkpoint, config.length, config.sequences)):
        return pairs
    else:
        examples = sequences_of(config, checkpoint, reporter)
    return with_answers(examples, model) if answers else examples

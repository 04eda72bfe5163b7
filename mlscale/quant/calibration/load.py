"""Load calibration data in the modality that a model takes: text, images or audio."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import Reporter
from mlscale.quant.calibration.audio import load_calibration_audio
from mlscale.quant.calibration.classifier_columns import select_classifier_columns
from mlscale.quant.calibration.columns import select_columns
from mlscale.quant.calibration.decoder_targets import add_generated_targets, is_encoder_decoder
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, CalibrationData
from mlscale.quant.calibration.image_text import load_image_text_examples
from mlscale.quant.calibration.images import load_calibration_images
from mlscale.quant.calibration.pairs import load_sentence_pairs, load_text_pairs
from mlscale.quant.calibration.sequences import is_sequence_classifier, load_text_calibration_data
from mlscale.quant.calibration.text import is_table_file
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.options import CalibrationSettings
from mlscale.quant.structure.multimodal import is_vision_language_model

MODALITY_BY_INPUT_NAME = {
    INPUT_IDS_KEY: "text",
    "pixel_values": "images",
    "input_features": "audio",
    "input_values": "audio",
}
"""Config field that supplies the calibration data, by the model's `main_input_name`."""
LANGUAGE_MODEL_ONLY_NOTE = (
    "only the language model is covered, and the vision tower and projector stay in 16 bits; pass "
    "--images DIR to include them"
)


def load_calibration_data(
    config: CalibrationSettings,
    checkpoint: Checkpoint,
    reporter: Reporter | None = None,
    *,
    mixed: bool = False,
) -> CalibrationData:
    """Load the calibration inputs and targets for a checkpoint's model.

    Encoder-decoder models use the targets in a `--text` table if there are any, and generate their
    own otherwise. Vision-language models run on text only, unless `--images` is given. With
    `mixed`, the default text is that of `load_mixed_text`.

    Raises:
        UserError: The data is invalid, or its modality does not match the model.
    """
    has_task = bool(getattr(config, "task", None))
    named = {"--text-column": config.text_column, "--label-column": config.label_column}
    flags = [flag for flag, value in named.items() if value and not has_task]
    if flags and not config.text:
        raise UserError(f"{flags[0]} requires a table", "pass one with --text FILE")
    examples = _load_for_modality(config, checkpoint, reporter, mixed=mixed)
    if config.sampling == "spread" and "sampling" not in (examples.source.usage or {}):
        note = f"--sampling spread is not used, because it does not apply to {examples.source.name}"
        examples = replace(examples, notes=(*examples.notes, note))
    path = Path(config.text)
    has_columns = (examples.source.usage or {}).get("columns") or config.text.startswith("hf:")
    if flags and not has_columns and not is_table_file(path):
        notes = (f"{flag} is not used, because {path} is not a table" for flag in flags)
        return replace(examples, notes=(*examples.notes, *notes))
    return examples


def _load_for_modality(
    config: CalibrationSettings, checkpoint: Checkpoint, reporter: Reporter | None, *, mixed: bool
) -> CalibrationData:
    model = checkpoint.model
    columns = select_columns(config)
    assert model is not None  # noqa: S101 - checked by the caller
    modality = MODALITY_BY_INPUT_NAME[str(getattr(model, "main_input_name", INPUT_IDS_KEY))]
    if checkpoint.module is not None:  # from torchvision or timm
        modality = "images"
    is_multimodal = is_vision_language_model(model)
    accepted = ("text", "images") if is_multimodal else (modality,)
    for option in ("text", "images", "audio"):
        if getattr(config, option) and option not in accepted:
            raise UserError(
                f"--{option} does not apply to {type(model).__name__}, which takes "
                f"{' and '.join(accepted)}",
                f"use --{modality} instead, or omit --{option} to use the default calibration data",
            )
    if is_multimodal and config.images:
        return load_image_text_examples(config.images, config, checkpoint, reporter)
    if is_multimodal:
        examples = load_text_calibration_data(config, checkpoint, reporter, mixed=mixed)
        return replace(examples, notes=(LANGUAGE_MODEL_ONLY_NOTE, *examples.notes))
    needs_targets = is_encoder_decoder(model)
    is_spread = config.sampling == "spread"
    if modality == "images":
        examples = load_calibration_images(
            config.images, checkpoint, config.num_sequences, is_spread=is_spread
        )
    elif modality == "audio":
        examples = load_calibration_audio(
            config.audio, checkpoint, config.num_sequences, seed=config.seed, is_spread=is_spread
        )
    elif needs_targets and (
        pairs := load_text_pairs(
            config.text,
            checkpoint,
            config.seq_len,
            config.num_sequences,
            columns,
            is_spread=is_spread,
        )
    ):
        return pairs
    elif is_sequence_classifier(checkpoint):
        columns, notes = select_classifier_columns(config.text, checkpoint, columns)
        examples = load_sentence_pairs(
            config.text,
            checkpoint,
            config.seq_len,
            config.num_sequences,
            columns,
            is_spread=is_spread,
        ) or load_text_calibration_data(config, checkpoint, reporter, mixed=mixed, columns=columns)
        examples = replace(examples, notes=(*notes, *examples.notes))
    else:
        examples = load_text_calibration_data(config, checkpoint, reporter, mixed=mixed)
    return add_generated_targets(examples, model) if needs_targets else examples

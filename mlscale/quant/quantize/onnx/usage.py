"""The files next to `model.onnx`: the tokenizer or preprocessing, the labels and an example.

The example preprocesses images with Pillow alone. Its settings are not translated from those of
each library. The normalization and the crop are measured by running the model's own preprocessing,
and the resizing is the candidate that reproduces it on random images.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from tokenizers import Tokenizer
from torch import Tensor, nn

from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH
from mlscale.core.runs.run import Run
from mlscale.core.system.files import to_json
from mlscale.quant.calibration.images import load_processor, make_image_preprocessor
from mlscale.quant.calibration.sequences import get_max_length
from mlscale.quant.equivalence import relative_error
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.quantize.onnx import examples
from mlscale.quant.quantize.onnx.examples.image import preprocess
from mlscale.quant.quantize.onnx.heads import SentenceHead
from mlscale.quant.quantize.onnx.support import (
    LABELS_FILE,
    PREPROCESSING_FILE,
    TOKENIZER_FILE,
    USAGE_FILE,
)
from mlscale.quant.quantize.onnx.tokenization import describe_sentence_preprocessing
from mlscale.quant.quantize.tasks.images import list_class_labels

PREPROCESSING_TOLERANCE = 0.02
"""The libraries' resizing differs from Pillow's by rounding, which is 1% of a noise image."""
TEST_IMAGE_SHAPES = ((301, 403, 3), (411, 297, 3), (300, 407, 3), (211, 601, 3))
"""Odd margins reveal how the offset of the crop is rounded, and a panorama a limit on the size."""


def build_usage_files(
    checkpoint: Checkpoint, data_kind: str, head: nn.Module | None, run: Run
) -> dict[str, str]:
    """Return the contents of the files by name, given the kind of the calibration data."""
    files: dict[str, Any] = {}
    example = "arrays"
    library = checkpoint.sentence_model
    source = library.tokenizer if library else checkpoint.tokenizer
    if data_kind == "images":
        if settings := describe_image_preprocessing(checkpoint):
            files[PREPROCESSING_FILE] = to_json(settings)
            example = "image"
        elif checkpoint.module is None:
            example = "image"
            run.note(f"{USAGE_FILE} needs Transformers, as it cannot reproduce the preprocessing")
        else:
            run.note(f"{USAGE_FILE} takes arrays, because it cannot reproduce the preprocessing")
    elif backend := getattr(source, "backend_tokenizer", None):
        tokenizer = Tokenizer.from_str(backend.to_str())
        tokenizer.no_padding()  # these are left from the last call
        tokenizer.no_truncation()
        files[TOKENIZER_FILE] = tokenizer.to_str()
        settings = _describe_tokenization(checkpoint, is_embedding=head is not None)
        if isinstance(head, SentenceHead):
            pad_id = settings["padding"]["pad_id"]
            settings = describe_sentence_preprocessing(head, tokenizer, pad_id)
        if settings:
            files[PREPROCESSING_FILE] = to_json(settings)
            example = "sentences" if library else "text"
        else:
            run.note(f"{USAGE_FILE} takes token IDs, because it cannot reproduce the preprocessing")
    elif data_kind != "batches":
        run.note(f"{USAGE_FILE} takes token IDs, because the model has no {TOKENIZER_FILE}")
    if labels := _list_labels(checkpoint):
        files[LABELS_FILE] = to_json(labels)
    code = Path(examples.__file__).with_name(f"{example}.py").read_text(encoding="utf-8")
    return files | {USAGE_FILE: code.replace("  # noqa: T201", "")}


def _list_labels(checkpoint: Checkpoint) -> list[str]:
    model: Any = checkpoint.model
    if checkpoint.module is None and type(model).__name__.endswith("Classification"):
        return [str(model.config.id2label[index]) for index in range(model.config.num_labels)]
    return [label or str(index) for index, label in enumerate(list_class_labels(checkpoint))]


def _describe_tokenization(checkpoint: Checkpoint, *, is_embedding: bool) -> dict[str, Any]:
    model: Any = checkpoint.model
    tokenizer: Any = checkpoint.tokenizer
    # A decoder's classifier finds the last token by the ID in the model's config.
    ids = (getattr(model.config, "pad_token_id", None), tokenizer.pad_token_id, 0)
    pad_id = next(index for index in ids if index is not None)
    max_length = get_max_length(checkpoint)
    truncation = {"max_length": max_length, "direction": tokenizer.truncation_side}
    settings = {
        # Padding on the left would shift the positions of the tokens.
        "padding": {"pad_id": pad_id, "direction": "right"},
        "truncation": truncation if max_length < UNLIMITED_CONTEXT_LENGTH else None,
    }
    if is_embedding:
        return settings | {"prompt": "", "lowercase": False}
    return settings


def describe_image_preprocessing(checkpoint: Checkpoint) -> dict[str, Any] | None:
    """Return the settings with which the example preprocesses as the model does, or None."""
    original = make_image_preprocessor(checkpoint)
    black, white = (original(np.full((64, 64, 3), value, np.uint8)) for value in (0, 255))
    if black.dim() != 3 or len(black) not in (1, 3):
        return None
    _, height, width = black.shape
    low_C, high_C = (x[:, height // 2, width // 2].double() for x in (black, white))
    std_C = 1 / (high_C - low_C)
    measured: dict[str, Any] = {
        "mode": "RGB" if len(black) == 3 else "L",
        "mean": (-low_C * std_C).round(decimals=6).tolist(),
        "std": std_C.round(decimals=6).tolist(),
    }
    rng = np.random.default_rng(0)
    images = [rng.integers(0, 256, shape, np.uint8) for shape in TEST_IMAGE_SHAPES]
    expected = [original(image) for image in images]
    if any(x.shape != black.shape for x in expected):  # e.g. DETR keeps the aspect ratio
        size = (
            getattr(None if checkpoint.module else load_processor(checkpoint), "size", None) or {}
        )
        measured |= {"crop": None, "max_side": size.get("longest_edge")}
        candidates: list[Any] = [min(width, height), *_list_resize_candidates(checkpoint)]
    else:
        measured |= {"crop": [width, height], "max_side": None}
        candidates = [
            *_list_resize_candidates(checkpoint),
            [width, height],
            min(width, height),
            None,
        ]
    for resize, resample, rounding in itertools.product(
        candidates,
        ("BILINEAR", "BICUBIC", "LANCZOS", "NEAREST"),
        ("down", "nearest"),
    ):
        settings = measured | {"resize": resize, "resample": resample, "crop_rounding": rounding}
        actual = (torch.from_numpy(preprocess(Image.fromarray(x), settings)) for x in images)
        if all(map(_is_reproduced, actual, expected)):
            return settings
    return None


def _is_reproduced(actual: Tensor, expected: Tensor) -> bool:
    has_same_shape = actual.shape == expected.shape
    return has_same_shape and relative_error(actual, expected) <= PREPROCESSING_TOLERANCE


def _list_resize_candidates(checkpoint: Checkpoint) -> Iterator[int | list[int]]:
    """Yield the sizes that the preprocessing mentions: a shorter side, or a width and a height."""
    if checkpoint.module is not None:
        transform = checkpoint.module.transform
        yield from getattr(transform, "resize_size", ())  # torchvision
        for step in getattr(transform, "transforms", ()):  # timm
            if target := getattr(step, "size", None):
                yield target if isinstance(target, int) else list(reversed(target))
        return
    processor = load_processor(checkpoint)
    size: Any = getattr(processor, "size", None) or {}
    if side := size.get("shortest_edge"):
        yield side
        yield int(side / (getattr(processor, "crop_pct", None) or 1))  # ConvNeXt and ResNet
    if size.get("height"):
        yield [size.get("width"), size.get("height")]

"""Tests for loading and preprocessing calibration images."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from PIL import Image

from mlscale.core.errors import UserError
from mlscale.quant.calibration.images import (
    crop_sample_photographs,
    load_calibration_images,
    read_image,
)
from mlscale.quant.loading.identify.preprocessing import LOCAL_FILES_SOURCE

if TYPE_CHECKING:
    from pathlib import Path

PROCESSOR_SETTINGS = {
    "image_mean": [0.5] * 3,
    "image_std": [0.5] * 3,
    "size": {"height": 8, "width": 8},
}


@pytest.fixture
def checkpoint(tmp_path: Path) -> Any:
    settings = {
        "image_processor_type": "ViTImageProcessor",
        "do_normalize": True,
        **PROCESSOR_SETTINGS,
    }
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    return SimpleNamespace(
        module=None,
        folder=tmp_path,
        path=tmp_path,
        image_size=None,
        state={},
        identification=SimpleNamespace(tokenizer_source=LOCAL_FILES_SOURCE),
    )


@pytest.fixture
def image_dir(tmp_path: Path) -> Path:
    (tmp_path / "given" / "below").mkdir(parents=True)
    return tmp_path / "given"


def test_calibration_images_use_checkpoint_processor(checkpoint: Any, image_dir: Path) -> None:
    Image.new("RGB", (20, 10), (255, 0, 0)).save(image_dir / "below" / "a.png")
    Image.new("L", (30, 30), 0).save(image_dir / "b.JPG", "JPEG")
    (image_dir / "notes.txt").write_text("no image")
    examples = load_calibration_images(image_dir, checkpoint, 3)
    black, red = (inputs["pixel_values"] for inputs in examples.inputs)
    assert red.shape == black.shape == (3, 8, 8)
    assert red[:, 0, 0].tolist() == [1.0, -1.0, -1.0]
    assert black.unique().tolist() == [-1.0]
    assert examples.notes == ("using 2 images instead of 3: no more are available",)


def test_calibration_images_default_to_distinct_photograph_crops(checkpoint: Any) -> None:
    examples = load_calibration_images(None, checkpoint, 7)
    assert len({inputs["pixel_values"].numpy().tobytes() for inputs in examples.inputs}) == 7
    assert examples.kind == "images"
    first, *_, part = crop_sample_photographs(7)
    np.testing.assert_array_equal(part, first[: part.shape[0], part.shape[1] :][:, : part.shape[1]])


def test_read_image_applies_exif_orientation(tmp_path: Path) -> None:
    image = Image.new("RGB", (4, 2))
    exif = image.getexif()
    exif[0x0112] = 6
    image.save(tmp_path / "a.jpg", exif=exif)
    assert read_image(tmp_path / "a.jpg").shape == (4, 2, 3)


def test_calibration_images_reject_missing_invalid_and_oversized_files(
    checkpoint: Any, image_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="no images found"):
        load_calibration_images(image_dir, checkpoint, 1)
    with pytest.raises(UserError, match="directory not found"):
        load_calibration_images(image_dir / "none", checkpoint, 1)
    (image_dir / "a.png").write_text("<html>")
    with pytest.raises(UserError, match=r"a\.png cannot be read as an image"):
        load_calibration_images(image_dir, checkpoint, 1)
    Image.new("RGB", (20, 10)).save(image_dir / "a.png")
    monkeypatch.setattr("mlscale.quant.calibration.images.MAX_IMAGE_PIXELS", 199)
    with pytest.raises(UserError, match=r"20 x 10 pixels.*199"):
        load_calibration_images(image_dir, checkpoint, 1)


def test_calibration_images_require_valid_processor_config(tmp_path: Path) -> None:
    bare = SimpleNamespace(module=None, folder=tmp_path, path=tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="no preprocessor config") as caught:
        load_calibration_images(None, bare, 1)
    assert "preprocessor_config.json" in str(caught.value.hint)
    (tmp_path / "preprocessor_config.json").write_text("[]")
    with pytest.raises(UserError, match=r"cannot load .*preprocessor_config\.json"):
        load_calibration_images(None, bare, 1)

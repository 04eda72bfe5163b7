"""Images of all kinds of files come to a model as its own processor has them."""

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

if TYPE_CHECKING:
    from pathlib import Path

HALVES = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3, "size": {"height": 8, "width": 8}}


@pytest.fixture
def checkpoint(tmp_path: Path) -> Any:
    settings = {"image_processor_type": "ViTImageProcessor", "do_normalize": True, **HALVES}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    return SimpleNamespace(folder=tmp_path, path=tmp_path)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "given" / "below").mkdir(parents=True)
    return tmp_path / "given"


def test_images_are_scaled_by_the_processor_beside_the_model(checkpoint: Any, folder: Path) -> None:
    Image.new("RGB", (20, 10), (255, 0, 0)).save(folder / "below" / "a.png")
    Image.new("L", (30, 30), 0).save(folder / "b.JPG", "JPEG")
    (folder / "notes.txt").write_text("no image")
    found = load_calibration_images(folder, checkpoint, 3)
    black, red = (one["pixel_values"] for one in found.inputs)
    assert red.shape == black.shape == (3, 8, 8)
    assert red[:, 0, 0].tolist() == [1.0, -1.0, -1.0]
    assert black.unique().tolist() == [-1.0]
    assert found.notes == ("2 images in place of 3: there are no more",)


def test_photographs_come_along(checkpoint: Any) -> None:
    found = load_calibration_images(None, checkpoint, 7)
    assert len({one["pixel_values"].numpy().tobytes() for one in found.inputs}) == 7
    assert found.kind == "images"
    first, *_, part = crop_sample_photographs(7)
    np.testing.assert_array_equal(part, first[: part.shape[0], part.shape[1] :][:, : part.shape[1]])


def test_a_picture_is_turned_as_its_camera_was(tmp_path: Path) -> None:
    image = Image.new("RGB", (4, 2))
    exif = image.getexif()
    exif[0x0112] = 6
    image.save(tmp_path / "a.jpg", exif=exif)
    assert read_image(tmp_path / "a.jpg").shape == (4, 2, 3)


def test_what_is_no_image(checkpoint: Any, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match="has no images"):
        load_calibration_images(folder, checkpoint, 1)
    with pytest.raises(UserError, match="no such folder"):
        load_calibration_images(folder / "none", checkpoint, 1)
    (folder / "a.png").write_text("<html>")
    with pytest.raises(UserError, match=r"a\.png cannot be read as an image"):
        load_calibration_images(folder, checkpoint, 1)
    Image.new("RGB", (20, 10)).save(folder / "a.png")
    monkeypatch.setattr("mlscale.quant.calibration.images.MAX_IMAGE_PIXELS", 199)
    with pytest.raises(UserError, match="has 20 x 10 pixels, more than 199"):
        load_calibration_images(folder, checkpoint, 1)


def test_a_model_without_a_processor(tmp_path: Path) -> None:
    bare = SimpleNamespace(folder=tmp_path, path=tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="comes without a processor for images") as caught:
        load_calibration_images(None, bare, 1)
    assert "preprocessor_config.json" in str(caught.value.hint)
    (tmp_path / "preprocessor_config.json").write_text("[]")
    with pytest.raises(UserError, match="cannot be used"):
        load_calibration_images(None, bare, 1)

"""Image directories: class order, center crops and invalid files."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from mlscale.core.data.image_folder import list_images, read_center_crop
from mlscale.core.errors import UserError


def save_image(path: Path, array: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array).save(path)


def test_list_images_uses_sorted_subdirectories_as_classes(tmp_path: Path) -> None:
    gray = np.zeros((4, 4), np.uint8)
    for name in ("wolf/b.png", "wolf/a.PNG", "ant/z.png"):
        save_image(tmp_path / name, gray)
    (tmp_path / "wolf" / "notes.txt").write_text("no image")
    (tmp_path / ".cache").mkdir()
    folder = list_images(tmp_path)
    assert folder.classes == ("ant", "wolf")
    assert [path.name for path in folder.paths] == ["z.png", "a.PNG", "b.png"]
    assert folder.labels_N.tolist() == [0, 1, 1]


def test_read_center_crop_returns_image_center(tmp_path: Path) -> None:
    pixels = np.zeros((8, 16, 3), np.uint8)
    pixels[:, 4:12] = [200, 100, 50]  # the middle 8 x 8
    save_image(tmp_path / "wide.png", pixels)
    crop = read_center_crop(tmp_path / "wide.png", 8, 1.0)
    assert crop.shape == (3, 8, 8)
    assert (crop == np.array([200, 100, 50])[:, None, None]).all()
    pixels = np.zeros((8, 8, 3), np.uint8)
    pixels[2:6, 2:6] = 9
    save_image(tmp_path / "inner.png", pixels)
    assert (read_center_crop(tmp_path / "inner.png", 4, 0.5) == 9).all()


def test_read_center_crop_accepts_paths_files_and_images(tmp_path: Path) -> None:
    path = tmp_path / "image.png"
    save_image(path, np.random.default_rng(0).integers(0, 256, (9, 14, 3)).astype(np.uint8))
    square = read_center_crop(path, 6, 0.8)
    with path.open("rb") as file:
        assert (read_center_crop(file, 6, 0.8) == square).all()
    with Image.open(path) as image:
        assert (read_center_crop(image, 6, 0.8) == square).all()
        assert (read_center_crop(image, 6, 0.8) == square).all()  # The image is still open.


@pytest.mark.parametrize("mode", ["L", "RGBA", "P", "1", "CMYK"])
def test_read_center_crop_converts_every_mode_to_rgb(tmp_path: Path, mode: str) -> None:
    path = tmp_path / ("image.jpg" if mode == "CMYK" else "image.png")
    Image.new(mode, (6, 5)).save(path)
    assert read_center_crop(path, 4, 1.0).shape == (3, 4, 4)


def test_image_folder_errors_name_the_directory_or_file(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="nothing is not a directory"):
        list_images(tmp_path / "nothing")
    with pytest.raises(UserError, match="has no subdirectories"):
        list_images(tmp_path)
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match=r"no images found in .*empty"):
        list_images(tmp_path)
    broken = tmp_path / "broken.png"
    broken.write_bytes(b"not an image")
    with pytest.raises(UserError, match=r"broken.png cannot be read as an image"):
        read_center_crop(broken, 4, 1.0)
    with broken.open("rb") as file, pytest.raises(UserError, match=r"^image 3 cannot be read"):
        read_center_crop(file, 4, 1.0, name="image 3")
    save_image(broken, np.random.default_rng(0).integers(0, 256, (40, 40, 3)).astype(np.uint8))
    broken.write_bytes(broken.read_bytes()[:600])
    with pytest.raises(UserError, match=r"broken.png cannot be read as an image"):
        read_center_crop(broken, 4, 1.0)

"""Image directories: class order, decoding and invalid files."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from mlscale.core.data.image_folder import list_images, read_rgb_image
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


def test_read_rgb_image_accepts_paths_files_and_images(tmp_path: Path) -> None:
    path = tmp_path / "image.png"
    save_image(path, pixels := np.random.default_rng(0).integers(0, 256, (9, 14, 3), np.uint8))
    with path.open("rb") as file, Image.open(path) as image:
        decoded = [read_rgb_image(source) for source in (path, file, image, image)]
    assert all(np.array_equal(image, pixels) for image in decoded)


@pytest.mark.parametrize(
    ("mode", "file_format"), [("L", "JPEG"), ("CMYK", "JPEG"), ("RGBA", "PNG"), ("P", "PNG")]
)
def test_image_folder_loads_any_mode_and_format_named_jpeg(
    tmp_path: Path, mode: str, file_format: str
) -> None:
    color = (102, 102, 102) if mode == "L" else (204, 102, 51)
    (tmp_path / "cat").mkdir()
    Image.new("RGB", (6, 5), color).convert(mode).save(tmp_path / "cat" / "é.JPEG", file_format)
    assert list_images(tmp_path).load_image(0).getpixel((2, 2)) == pytest.approx(color, abs=2)


@pytest.mark.parametrize(
    ("name", "dtype"), [("a.png", "<u2"), ("a.pgm", "<u2"), ("a.tif", "<u2"), ("a.tif", ">u2")]
)
def test_read_rgb_image_scales_16_bit_values(name: str, dtype: str, tmp_path: Path) -> None:
    gray = np.arange(256).reshape(16, 16)
    save_image(tmp_path / name, (257 * gray).astype(dtype))
    assert np.array_equal(read_rgb_image(tmp_path / name), np.stack([gray] * 3, axis=2))


@pytest.mark.parametrize("dtype", [np.int32, np.float32])
def test_read_rgb_image_rejects_32_bit_values(dtype: type, tmp_path: Path) -> None:
    save_image(tmp_path / "a.tif", np.ones((2, 2), dtype))
    with pytest.raises(UserError, match="32-bit"):
        read_rgb_image(tmp_path / "a.tif")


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
        read_rgb_image(broken)
    with broken.open("rb") as file, pytest.raises(UserError, match=r"^image 3 cannot be read"):
        read_rgb_image(file, name="image 3")
    save_image(broken, np.random.default_rng(0).integers(0, 256, (40, 40, 3)).astype(np.uint8))
    broken.write_bytes(broken.read_bytes()[:600])
    with pytest.raises(UserError, match=r"broken.png cannot be read as an image"):
        read_rgb_image(broken)

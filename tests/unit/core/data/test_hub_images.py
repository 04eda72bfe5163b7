"""Images of the hub, with a local set in its place: the pixels of files, and none before its turn.

Shape letters: none but those of `mlscale.core.data.hub_images`.
"""

import io
from pathlib import Path

import datasets
import numpy as np
import pytest
from PIL import Image

from mlscale.core.data import hub_images
from mlscale.core.data.hub_images import HubImages, load_hub_images
from mlscale.core.data.image_folder import read_center_crop
from mlscale.core.errors import UserError

FEATURES = {"image": datasets.Image(), "label": datasets.ClassLabel(names=["ant", "wolf"])}


def encoded(seed: int, **saved: object) -> bytes:
    pixels = np.random.default_rng(seed).integers(0, 256, (9, 12, 3)).astype(np.uint8)
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, **saved)  # type: ignore[arg-type]
    return file.getvalue()


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch):
    """Return a function that loads images as if they were on the hub."""

    def load(files: list, labels: list, **features: object) -> HubImages:
        rows = [{"bytes": one, "path": None} if isinstance(one, bytes) else one for one in files]
        columns = {"image": rows, "label": labels}
        split = datasets.Dataset.from_dict(columns, datasets.Features(FEATURES | features))
        asked = {("someone/animals", None, "train"): split}
        monkeypatch.setattr(hub_images, "load_split", lambda *which: asked[which])
        return load_hub_images("someone/animals", "train", image="image", label="label")

    return load


def test_images_are_those_of_the_same_files(load, tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # the camera was turned, which nothing looks at
    files = [encoded(0, format="PNG"), encoded(1, format="JPEG", exif=exif)]
    images = load([*files, {"bytes": None, "path": str(tmp_path / "1")}], [1, 0, 1])
    assert images.labels_N.tolist() == [1, 0, 1]
    assert images.classes == ("ant", "wolf")
    for number, content in enumerate(files):
        path = tmp_path / str(number)
        path.write_bytes(content)
        assert (images.square(number, 8, 0.9) == read_center_crop(path, 8, 0.9)).all()
    assert (images.square(2, 8, 0.9) == images.square(1, 8, 0.9)).all()


def test_an_image_is_decoded_when_it_is_asked_for(load, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = []
    original = Image.open
    monkeypatch.setattr(Image, "open", lambda *given: opened.append(1) or original(*given))
    images = load([encoded(seed, format="PNG") for seed in range(5)], [0] * 5)
    assert opened == []
    images.square(3, 4, 1.0)
    assert opened == [1]


def test_a_damaged_image_is_named(load) -> None:
    images = load([b"not an image", encoded(0, format="PNG")[:200]], [0, 0])
    for number in (0, 1):
        text = f"^image {number} of train of someone/animals cannot be read as an image"
        with pytest.raises(UserError, match=text):
            images.square(number, 4, 1.0)


def test_what_is_no_set_of_labeled_images_is_refused(load) -> None:
    with pytest.raises(UserError, match="has no column 'label' of classes") as raised:
        load([encoded(0, format="PNG")], [0], label=datasets.Value("int64"))
    assert raised.value.hint == "its columns are image, label"
    with pytest.raises(UserError, match="has no column 'image' of images"):
        load(["a file"], [0], image=datasets.Value("string"))
    with pytest.raises(UserError, match="train of someone/animals has images without a class"):
        load([encoded(0, format="PNG")] * 2, [0, -1])

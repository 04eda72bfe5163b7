"""Run the model on images. Requires onnxruntime, Pillow and NumPy.

python usage.py first.jpg second.png
"""

import argparse
import json
import os
from pathlib import Path
from typing import Any

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

import numpy as np
import onnxruntime
from PIL import Image, ImageOps

DIRECTORY = Path(__file__).parent
TIFF_BITS_PER_SAMPLE = 258
TIFF_SAMPLE_FORMAT = 339


def convert_to_rgb(image: Image.Image) -> Image.Image:
    """Convert an image to 8-bit RGB. Pillow alone would clip 16-bit grayscale values at 255."""
    if image.mode not in ("I", "F") and not image.mode.startswith("I;16"):
        return image.convert("RGB")
    tags = getattr(image, "tag_v2", {})
    (num_bits,) = tags.get(TIFF_BITS_PER_SAMPLE, (16,))
    if image.mode == "F" or num_bits > 16:
        raise ValueError("its 32-bit values have no defined range; save it with 8 or 16 bits")
    values = np.asarray(image, np.float32)
    if tags.get(TIFF_SAMPLE_FORMAT) == (2,):  # signed integers
        values = values + 2 ** (num_bits - 1)
    gray = np.rint(values * 255 / (2**num_bits - 1)).clip(0, 255).astype(np.uint8)
    return Image.fromarray(gray).convert("RGB")


def preprocess(image: Image.Image, settings: dict[str, Any]) -> Any:
    """Resize, crop and normalize an image to a float32 array (channels, height, width)."""
    ImageOps.exif_transpose(image, in_place=True)
    image = convert_to_rgb(image).convert(settings["mode"])
    resample = Image.Resampling[settings["resample"]]
    width, height = settings["crop"]
    resize = settings["resize"]
    if resize is None:  # crop first, and then resize
        image = ImageOps.fit(image, (width, height), resample)
    elif isinstance(resize, int):  # the shorter side
        scaled_width, scaled_height = (resize * side // min(image.size) for side in image.size)
        image = image.resize((scaled_width, scaled_height), resample)
    else:
        image = image.resize(resize, resample)
    to_offset = round if settings["crop_rounding"] == "nearest" else int
    left, top = to_offset((image.width - width) / 2), to_offset((image.height - height) / 2)
    image = image.crop((left, top, left + width, top + height))
    pixels = np.atleast_3d(np.asarray(image)) / 255
    return ((pixels - settings["mean"]) / settings["std"]).transpose(2, 0, 1).astype(np.float32)


def main() -> None:
    """Print a line of JSON for each image: its five highest logits, or its features."""
    parser = argparse.ArgumentParser()
    parser.add_argument("images", nargs="+")
    paths = parser.parse_args().images
    settings = json.loads((DIRECTORY / "preprocessing.json").read_bytes())
    labels_file = DIRECTORY / "labels.json"
    labels = json.loads(labels_file.read_bytes()) if labels_file.exists() else None
    session = onnxruntime.InferenceSession(str(DIRECTORY / "model.onnx"))
    pixels = np.stack([preprocess(Image.open(path), settings) for path in paths])
    outputs = session.run(None, {session.get_inputs()[0].name: pixels})[0]
    for path, row in zip(paths, outputs, strict=True):
        if labels:
            result: Any = [[labels[index], float(row[index])] for index in np.argsort(-row)[:5]]
        else:
            result = row.tolist() if row.ndim == 1 else {"shape": row.shape}
        print(json.dumps({path: result}))  # noqa: T201


if __name__ == "__main__":
    main()

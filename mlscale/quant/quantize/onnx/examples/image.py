"""Run the model on images. Requires onnxruntime, Pillow and NumPy.

python usage.py first.jpg second.png

If there is no preprocessing.json, it also requires Transformers, for the model's image processor.
"""

import argparse
import json
import os
import sys
from collections.abc import Callable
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
    resize = settings["resize"]
    if resize is None:  # crop first, and then resize
        image = ImageOps.fit(image, settings["crop"], resample)
    elif isinstance(resize, int):  # the shorter side
        width, height = (resize * side // min(image.size) for side in image.size)
        if (limit := settings["max_side"]) and max(width, height) > limit:
            width, height = (round(limit * side / max(image.size)) for side in image.size)
        image = image.resize((width, height), resample)
    else:
        image = image.resize(resize, resample)
    width, height = settings["crop"] or image.size
    to_offset = round if settings["crop_rounding"] == "nearest" else int
    left, top = to_offset((image.width - width) / 2), to_offset((image.height - height) / 2)
    image = image.crop((left, top, left + width, top + height))
    pixels = np.atleast_3d(np.asarray(image)) / 255
    return ((pixels - settings["mean"]) / settings["std"]).transpose(2, 0, 1).astype(np.float32)


def load_preprocessor() -> Callable[[Image.Image], Any]:
    """Return the function from an image to an array (channels, height, width)."""
    path = DIRECTORY / "preprocessing.json"
    if path.exists():
        settings = json.loads(path.read_bytes())
        return lambda image: preprocess(image, settings)
    from transformers import AutoImageProcessor

    processor = AutoImageProcessor.from_pretrained(DIRECTORY)

    def process(image: Image.Image) -> Any:
        ImageOps.exif_transpose(image, in_place=True)
        return np.asarray(processor(images=convert_to_rgb(image))["pixel_values"][0], np.float32)

    return process


def fit_to_model(pixels: Any, shape: list[Any]) -> Any:
    """Stretch an image to the model's size, which is fixed if all calibration images had it."""
    sizes = zip(shape[-2:], pixels.shape[-2:], strict=True)
    height, width = (fixed if isinstance(fixed, int) else size for fixed, size in sizes)
    if pixels.shape[-2:] == (height, width):
        return pixels
    print(f"stretching the image to the model's {width} x {height}", file=sys.stderr)  # noqa: T201
    return np.stack([Image.fromarray(channel).resize((width, height)) for channel in pixels])


def main() -> None:
    """Print a line of JSON for each image, with every output.

    A classifier's logits are shortened to the five highest, and hidden states to their shape.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("images", nargs="+")
    paths = parser.parse_args().images
    preprocessor = load_preprocessor()
    labels_file = DIRECTORY / "labels.json"
    labels = json.loads(labels_file.read_bytes()) if labels_file.exists() else None
    session = onnxruntime.InferenceSession(str(DIRECTORY / "model.onnx"))
    first_input = session.get_inputs()[0]
    names = [output.name for output in session.get_outputs()]
    for path in paths:
        pixels = fit_to_model(preprocessor(Image.open(path)), first_input.shape)
        outputs = session.run(names, {first_input.name: pixels[None]})
        results: dict[str, Any] = {}
        for name, values in zip(names, outputs, strict=True):
            row = values[0] if values.shape[:1] == (1,) else values
            if labels and name == names[0] and row.shape == (len(labels),):
                results[name] = [[labels[i], float(row[i])] for i in np.argsort(-row)[:5]]
            elif "hidden_state" in name and len(names) > 1:
                results[name] = {"shape": row.shape}
            else:
                results[name] = row.tolist()
        print(json.dumps({path: results if len(names) > 1 else results[names[0]]}))  # noqa: T201


if __name__ == "__main__":
    main()

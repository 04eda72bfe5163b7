"""Compare the default ONNX export of convolutional networks with float32 and `quantize_static`.

    python benchmarks/quant_onnx_convolutions.py accuracy DIR --photographs PHOTOGRAPHS
    python benchmarks/quant_onnx_convolutions.py timing DIR

`accuracy` writes each network's files and errors to DIR, and skips the networks that are done. The
peer starts from the command's float32 graph and calibration batches. `timing` needs only those
files: it runs them in turn on one thread. The networks need the `vision` extra.

PHOTOGRAPHS has one photograph of each ImageNet class, from the GitHub repository
EliSchwartz/imagenet-sample-images. The export's constants were chosen on the photographs 1, 11, 21
and so on, which neither calibrate nor evaluate here.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import runpy
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import numpy as np
import onnx_ir as ir
import torch
from helpers.tiny_mode import IS_TINY, parse_arguments
from PIL import Image

from mlscale.cli.main import run_command
from mlscale.quant.quantize.onnx import convert
from mlscale.quant.quantize.onnx.session import Session

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    Feeds = Mapping[str, Tensor]

NETWORKS = {
    "MobileNetV2": "timm/mobilenetv2_100.ra_in1k",
    "MobileNetV3-Small": "timm/mobilenetv3_small_100.lamb_in1k",
    "MobileNetV3-Large": "timm/mobilenetv3_large_100.ra_in1k",
    "EfficientNet-B0": "timm/efficientnet_b0.ra_in1k",
    "ResNet-18": "timm/resnet18.a1_in1k",
    "ResNet-50": "timm/resnet50.a1_in1k",
    "DenseNet-121": "timm/densenet121.ra_in1k",
    "ConvNeXt-Tiny": "timm/convnext_tiny.fb_in1k",
}
if IS_TINY:
    NETWORKS = {"ResNet": "tiny-data/resnet"}
NUM_CALIBRATION_IMAGES = 16
FILES = ("float32", "peer", "mlscale")
MIN_ROUND_S = 0.01 if IS_TINY else 0.3


def quantize_with_mlscale(ckpt: str, images: Path, directory: Path) -> Sequence[Feeds]:
    """Run the command, save its float32 graph, and return its calibration batches."""
    arguments = ["quant", "quantize", "--ckpt", ckpt, "--format", "onnx", "--images", str(images)]
    arguments += ["--num-eval-sequences", "0", "--out", str(directory / "run"), "--overwrite"]
    with (
        mock.patch.object(convert, "quantize_graph", wraps=convert.quantize_graph) as spy,
        contextlib.redirect_stdout(sys.stderr),
    ):
        if run_command(arguments):
            raise SystemExit(f"cannot quantize {ckpt}")
    graph, batches = spy.call_args.args
    ir.save(graph.model, directory / "float32.onnx")
    shutil.copy(directory / "run" / "model" / "model.onnx", directory / "mlscale.onnx")
    return batches


def quantize_with_peer(batches: Sequence[Feeds], directory: Path) -> None:
    """Write the file of `quantize_static`. `reduce_range` prevents saturation without VNNI."""
    from onnxruntime import quantization

    class Reader(quantization.CalibrationDataReader):
        def __init__(self) -> None:
            self.batches = iter(batches)

        def get_next(self) -> Any:
            feeds = next(self.batches, None)
            return feeds and {name: tensor.numpy() for name, tensor in feeds.items()}

    logging.disable(logging.WARNING)
    quantization.quantize_static(
        directory / "float32.onnx",
        directory / "peer.onnx",
        Reader(),
        per_channel=True,
        reduce_range=True,
        activation_type=quantization.QuantType.QUInt8,
    )


def compute_logits(session: Session, pixels: Tensor) -> Tensor:
    """Return the first output for a batch of images."""
    return next(iter(session.run(dict.fromkeys(session.input_shapes, pixels)).values()))


def measure_accuracy(ckpt: str, photographs: Path, directory: Path) -> dict[str, Any]:
    """Quantize a network in both ways, and return the sizes and the held-out errors."""
    paths = sorted(path for path in photographs.iterdir() if path.suffix in (".JPEG", ".png"))
    images = directory / "images"
    images.mkdir(parents=True, exist_ok=True)
    for path in paths[2 :: 5 if IS_TINY else 60][:NUM_CALIBRATION_IMAGES]:
        shutil.copy(path, images)
    quantize_with_peer(quantize_with_mlscale(ckpt, images, directory), directory)

    export = directory / "run" / "model"
    preprocess = runpy.run_path(str(export / "usage.py"))["preprocess"]
    settings = json.loads((export / "preprocessing.json").read_bytes())
    pixels = torch.from_numpy(np.stack([preprocess(Image.open(x), settings) for x in paths[3::5]]))
    torch.save(pixels[:1].clone(), directory / "image.pt")
    tables = json.loads((directory / "run" / "result.json").read_bytes())["tables"]
    result: dict[str, Any] = {"examples": len(pixels), "choice": tables["scheme_choice"]}
    log_probs = {}
    for name in FILES:
        path = directory / f"{name}.onnx"
        session = Session(path)
        logits = torch.cat([compute_logits(session, batch) for batch in pixels.split(4)])
        log_q = log_probs[name] = logits.double().log_softmax(dim=1)
        log_p = log_probs["float32"]
        kl = float((log_p.exp() * (log_p - log_q)).sum(dim=1).mean())
        result[name] = {"kl": kl, "bytes": path.stat().st_size}
    return result


def measure_times(directory: Path, num_rounds: int) -> dict[str, list[float]]:
    """Return each round's milliseconds for one image, by file."""
    sessions = {name: Session(directory / f"{name}.onnx") for name in FILES}
    image = torch.load(directory / "image.pt")
    rounds: dict[str, list[float]] = {name: [] for name in FILES}
    for index in range(num_rounds + 1):
        for name in FILES if index % 2 else reversed(FILES):
            start = time.perf_counter()
            num_calls = 0
            while (elapsed_s := time.perf_counter() - start) < MIN_ROUND_S:
                compute_logits(sessions[name], image)
                num_calls += 1
            rounds[name].append(1000 * elapsed_s / num_calls)
    return {name: times[1:] for name, times in rounds.items()}  # the first round warms up


def format_ratios(values: Sequence[float], others: Sequence[float]) -> str:
    """Format the median and the range of the ratios within each round."""
    ratios = [value / other for value, other in zip(values, others, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def format_row(name: str, result: dict[str, Any], times: dict[str, list[float]] | None) -> str:
    """Format a network's row of the table."""
    choice = result["choice"]
    cells = [
        name,
        f"{choice['num_integer_layers']} / {sum(map(len, choice['weight_only'].values()))}",
        f"{result['mlscale']['kl']:#.2g}",
        f"{result['peer']['kl']:#.2g}",
        f"{result['mlscale']['bytes'] / result['float32']['bytes']:.2f}",
    ]
    if times:
        cells.append(f"{statistics.median(times['float32']):.1f}")
        cells += [format_ratios(times["mlscale"], times[other]) for other in ("float32", "peer")]
    return f"| {' | '.join(cells)} |"


def make_tiny_data() -> Path:
    """Write a small network and random images, with the helpers of the tests."""
    cases = runpy.run_path(str(Path(__file__).parents[1] / "tests/support/onnx_cases.py"))
    shutil.rmtree("tiny-data", ignore_errors=True)
    cases["save_image_model"](Path(NETWORKS["ResNet"]), "resnet")
    cases["save_images"](Path("tiny-data/images"), 80)
    return Path("tiny-data/images")


def main() -> None:
    """Run the requested phases, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("phase", choices=("accuracy", "timing", "all"))
    parser.add_argument("directory", type=Path, help="Holds the networks and the results.")
    parser.add_argument("--photographs", type=Path)
    parser.add_argument("--networks", type=lambda text: text.split(","), default=list(NETWORKS))
    parser.add_argument("--rounds", type=int, default=5)
    args = parse_arguments(parser, photographs=make_tiny_data, rounds=2)
    torch.set_num_threads(1)
    print(f"onnxruntime {Session.version}, torch {torch.__version__}")
    print(
        "| Network | Layers, w8a8 / w8 | KL | KL of the peer | Size | Float32, ms "
        "| Time against float32 | Time against the peer |"
    )
    print("| --- |" + " ---: |" * 7)
    for name in args.networks:
        directory = args.directory / Path(name).name
        path = directory / "accuracy.json"
        if not path.exists():
            if args.phase == "timing" or args.photographs is None:
                parser.error(f"run the accuracy phase for {name} first, with --photographs")
            result = measure_accuracy(NETWORKS.get(name, name), args.photographs, directory)
            path.write_text(json.dumps(result), encoding="utf-8")
        times = None if args.phase == "accuracy" else measure_times(directory, args.rounds)
        print(format_row(name, json.loads(path.read_bytes()), times), flush=True)


if __name__ == "__main__":
    main()

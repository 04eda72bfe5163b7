"""Compare `quant quantize --format onnx` with ONNX Runtime's `quantize_dynamic`, on Transformers.

    python benchmarks/quant_onnx.py accuracy DIR --data DATA
    python benchmarks/quant_onnx.py timing DIR
    python benchmarks/quant_onnx.py table DIR

`accuracy` writes each model's files, timed batches and errors to DIR. All variants start from the
same float32 graph. `timing` needs only those files, and runs the variants in turn on one thread.
Both skip the models that are done: delete a model's `timing.json` to time it again.

Each batch is padded to its longest text. The timed texts are the first of SST-2's test split, in
the order of the file or sorted by length, and paragraphs or question-paragraph pairs of XQuAD.

DATA has these files, from the GitHub repositories in parentheses:

    sst2-train.tsv, sst2-test.tsv   data/SST2 (clairett/pytorch-sentiment-classification)
    xquad.en.json                   (google-deepmind/xquad)
    imagenet/*.JPEG                 one photograph per class (EliSchwartz/imagenet-sample-images)

The quantizer's constants were chosen on other examples: SST-2's validation split, the articles 8 to
15 of XQuAD, and the photographs 1, 11, 21 and so on.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import json
import logging
import re
import runpy
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import numpy as np
import onnx
import onnx_ir as ir
import torch
from helpers.tiny_mode import IS_TINY, parse_arguments
from huggingface_hub import snapshot_download
from PIL import Image
from transformers import AutoTokenizer

from mlscale.cli.main import run_command
from mlscale.quant.quantize.onnx import convert
from mlscale.quant.quantize.onnx.session import Session, SessionError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    Feeds = Mapping[str, Tensor]


class Workload(NamedTuple):
    """The examples that one round of a variant takes."""

    kind: str
    batch_size: int
    count: int


class Model(NamedTuple):
    """A checkpoint, its data for errors and for timings, and the output that is compared.

    ONNX Runtime's optimizer finds no attention in a graph from `torch.export`. `older_export` is a
    repository with `OLDER_EXPORT_FILE`, in which it does. That file is quantized if both are equal.
    """

    ckpt: str
    data: str
    workloads: Sequence[Workload]
    output: str = "logits"
    older_export: str | None = None


OLDER_EXPORT_FILE = "onnx/model.onnx"
XENOVA = "Xenova/all-MiniLM-L6-v2"
SENTENCES = [Workload("sentences", 32, 128), Workload("sentences", 1, 32)]
TEXTS = [*SENTENCES, Workload("sorted sentences", 32, 128), Workload("paragraphs", 16, 16)]
MODELS = {
    "DistilBERT SST-2": Model(
        "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "reviews", TEXTS
    ),
    "MiniLM": Model(
        "sentence-transformers/all-MiniLM-L6-v2", "sentences", TEXTS, "last_hidden_state", XENOVA
    ),
    "MiniLM from model.onnx": Model(XENOVA, "sentences", SENTENCES, "last_hidden_state", XENOVA),
    "MiniLM reranker": Model(
        "cross-encoder/ms-marco-MiniLM-L6-v2",
        "pairs",
        [Workload("pairs", 16, 32), Workload("pairs", 1, 8)],
    ),
    "BERT NER": Model(
        "dslim/bert-base-NER",
        "sentences",
        [Workload("sentences", 32, 64), Workload("sentences", 1, 16)],
    ),
    "ViT-base": Model(
        "google/vit-base-patch16-224",
        "images",
        [Workload("images", 8, 8), Workload("images", 1, 2)],
    ),
}
if IS_TINY:
    MODELS = {
        "BERT": Model("bert", "sentences", TEXTS),
        "ViT": Model("vit", "images", MODELS["ViT-base"].workloads),
    }
NUM_EXAMPLES = 16 if IS_TINY else 208
BATCH_SIZES = (1, 16)
MAX_EVALUATED_TOKENS = 128
MAX_TIMED_TOKENS = 256
PEER = "per-channel"
REDUCED_PEER = "reduce_range"
"""The same peer with 7-bit weights, whose products do not saturate on processors without VNNI."""
FUSED_PEER = "fused attention"
"""The same peer, after `onnxruntime.transformers.optimizer`."""
PLAIN = "all tokens"
"""mlscale's graph before the passes that skip tokens."""
EVALUATED = ("defaults", PEER, REDUCED_PEER, PLAIN, "mlscale")
MAX_PAIR_SUM = 2**15 - 1


def load_examples(kind: str, data: Path, directory: Path) -> tuple[list[str], list[Any]]:
    """Write the calibration data, and return its flag and the held-out examples."""
    if kind == "images":
        paths = sorted((data / "imagenet").iterdir())
        paths = [path for path in paths if path.suffix in (".JPEG", ".png")]
        held_out = [*paths[::5], *paths[3::125]]
        (directory / "images").mkdir(exist_ok=True)
        for path in paths[2::60][:16]:
            shutil.copy(path, directory / "images")
        return ["--images", str(directory / "images")], held_out[:NUM_EXAMPLES]
    rows = {}
    if kind == "reviews":
        for split in ("train", "test"):
            lines = (data / f"sst2-{split}.tsv").read_text(encoding="utf-8").splitlines()
            rows[split] = [(line.split("\t")[0],) for line in lines[:1000]]
    else:
        articles = json.loads((data / "xquad.en.json").read_bytes())["data"]
        for split, part in (("train", articles[:8]), ("test", articles[16:])):
            paragraphs = [paragraph for article in part for paragraph in article["paragraphs"]]
            rows[split] = list_pairs(paragraphs) if kind == "pairs" else list_sentences(paragraphs)
    with (directory / "texts.csv").open("w", encoding="utf-8", newline="") as file:
        header = ("query", "passage") if kind == "pairs" else ("text",)
        csv.writer(file).writerows([header, *rows["train"]])
    step = max(1, len(rows["test"]) // NUM_EXAMPLES)
    held_out = [row if kind == "pairs" else row[0] for row in rows["test"][::step]]
    return ["--text", str(directory / "texts.csv")], held_out[:NUM_EXAMPLES]


def list_sentences(paragraphs: Sequence[Any]) -> list[tuple[str, ...]]:
    """Split paragraphs at their periods."""
    return [(text,) for item in paragraphs for text in re.split(r"(?<=\.) ", item["context"])]


def list_pairs(paragraphs: Sequence[Any]) -> list[tuple[str, ...]]:
    """Pair a question with its own paragraph, and with the one before it."""
    return [
        (item["qas"][0]["question"], other["context"])
        for index, item in enumerate(paragraphs)
        for other in (item, paragraphs[index - 1])
    ]


def list_timed_examples(workload: Workload, data: Path, held_out: Sequence[Any]) -> Sequence[Any]:
    """Return the texts, pairs or photographs of a workload, which may still have to be sorted."""
    if workload.kind in ("images", "pairs"):
        return held_out[: workload.count]
    if workload.kind == "paragraphs":
        articles = json.loads((data / "xquad.en.json").read_bytes())["data"][16:]
        return [x["context"] for article in articles for x in article["paragraphs"]][
            : workload.count
        ]
    lines = (data / "sst2-test.tsv").read_text(encoding="utf-8").splitlines()
    return [line.split("\t")[0] for line in lines[: workload.count]]


class Preprocessor:
    """Makes padded batches with a checkpoint's tokenizer, or images with an export's `usage.py`."""

    def __init__(self, ckpt: str, export: Path, *, takes_images: bool) -> None:
        self.export = export
        self.tokenizer = None if takes_images else AutoTokenizer.from_pretrained(ckpt)

    def make_batches(self, examples: Sequence[Any], size: int, max_length: int) -> list[Feeds]:
        """Split the examples in their order."""
        parts = [list(examples[start : start + size]) for start in range(0, len(examples), size)]
        if self.tokenizer is None:
            preprocess = runpy.run_path(str(self.export / "usage.py"))["preprocess"]
            settings = json.loads((self.export / "preprocessing.json").read_bytes())
            arrays = ([preprocess(Image.open(x), settings) for x in part] for part in parts)
            return [{"pixel_values": torch.from_numpy(np.stack(batch))} for batch in arrays]
        options = {"padding": True, "truncation": True, "max_length": max_length}
        options |= {"return_token_type_ids": True, "return_tensors": "pt"}
        return [dict(self.tokenizer(part, **options)) for part in parts]

    def make_timed_batches(self, examples: Sequence[Any], workload: Workload) -> list[Feeds]:
        """Return the batches of one round."""
        if workload.kind.startswith("sorted"):
            examples = sorted(examples, key=lambda text: len(self.tokenizer.tokenize(text)))
        return self.make_batches(examples, workload.batch_size, MAX_TIMED_TOKENS)


def quantize_with_mlscale(ckpt: str, options: Sequence[str], directory: Path) -> None:
    """Run the command, and save its float32 graph, and its result with and without all tokens."""
    arguments = ["quant", "quantize", "--ckpt", ckpt, "--format", "onnx", *options]
    arguments += ["--num-eval-sequences", "0", "--out", str(directory / "run"), "--overwrite"]
    if IS_TINY:  # by default, such small layers would compute in floating point
        arguments += ["--scheme", "w8a8"]
    with (
        mock.patch.object(convert, "quantize_graph", wraps=convert.quantize_graph) as quantize,
        mock.patch.object(convert, "skip_unused_tokens", wraps=convert.skip_unused_tokens) as skip,
        contextlib.redirect_stdout(sys.stderr),
    ):
        if run_command(arguments):
            raise SystemExit(f"cannot quantize {ckpt}")
    if ckpt.endswith(".onnx"):
        shutil.copyfile(ckpt, directory / "float32.onnx")
    else:
        ir.save(quantize.call_args.args[0].model, directory / "float32.onnx")
    ir.save(skip.call_args.args[0], directory / f"{PLAIN}.onnx")
    shutil.copy(directory / "run" / "model" / "model.onnx", directory / "mlscale.onnx")


def quantize_with_peer(directory: Path, older_export: Path | None) -> None:
    """Write the files of ONNX Runtime's quantizer, with its defaults and its best settings."""
    from onnxruntime.quantization import quantize_dynamic
    from onnxruntime.transformers.optimizer import optimize_model

    def quantize(graph: onnx.ModelProto, name: str, **options: Any) -> None:
        del graph.graph.value_info[:]
        options["extra_options"] = {"DefaultTensorType": onnx.TensorProto.FLOAT}
        quantize_dynamic(graph, directory / f"{name}.onnx", **options)

    source = directory / "float32.onnx"
    # ConvInteger is slow.
    best = {"per_channel": True, "op_types_to_quantize": ["MatMul", "Gather", "Attention"]}
    logging.disable(logging.WARNING)
    quantize(onnx.load(source), "defaults")
    quantize(onnx.load(source), PEER, **best)
    quantize(onnx.load(source), REDUCED_PEER, reduce_range=True, **best)
    if older_export:
        fused = optimize_model(str(older_export), opt_level=0)
        if not fused.get_fused_operator_statistics()["Attention"]:
            raise SystemExit(f"ONNX Runtime finds no attention in {older_export}")
        fused.model.opset_import.append(onnx.helper.make_opsetid("com.microsoft", 1))
        quantize(fused.model, FUSED_PEER, **best)
    logging.disable(logging.NOTSET)


def compute_outputs(path: Path, batches: Sequence[Feeds], name: str) -> torch.Tensor:
    """Return one row for each example, or for each token that is not padding."""
    session = Session(path)
    rows = []
    for feeds in batches:
        values = session.run(feeds)[name]
        rows.append(values[feeds["attention_mask"].bool()] if values.dim() == 3 else values)
    return torch.cat(rows).double()


def find_largest_pair_sum(path: Path) -> int:
    """Return the bound on a sum of two products, over the weights of all integer kernels."""
    graph = ir.load(path).graph
    weights = [node.inputs[0] for node in graph if node.op_type == "DequantizeLinear"]
    weights += [node.inputs[1] for node in graph if node.op_type == "MatMulInteger"]
    codes = [x.const_value.numpy() for x in weights if x.is_initializer()]
    return 2 * 255 * max(int(np.abs(x.astype(np.int16)).max()) for x in codes if x.dtype == np.int8)


def measure_accuracy(model: Model, data: Path, directory: Path) -> dict[str, Any]:
    """Quantize a model in every way, save the timed batches, and return the errors and sizes."""
    options, examples = load_examples(model.data, data, directory)
    source = ckpt = str(data / model.ckpt) if IS_TINY else model.ckpt
    older_export = None
    if model.older_export:
        files = snapshot_download(model.older_export, allow_patterns=[OLDER_EXPORT_FILE, "*.json"])
        older_export = Path(files, OLDER_EXPORT_FILE)
        if model.older_export == model.ckpt:
            source, ckpt = files, str(older_export)
    start = time.process_time()
    quantize_with_mlscale(ckpt, options, directory)
    result: dict[str, Any] = {"cpu_s": time.process_time() - start, "examples": len(examples)}
    quantize_with_peer(directory, older_export)
    inputs = Preprocessor(source, directory / "run/model", takes_images=model.data == "images")
    timed = [
        inputs.make_timed_batches(list_timed_examples(workload, data, examples), workload)
        for workload in model.workloads
    ]
    torch.save(timed, directory / "batches.pt")
    batches = [inputs.make_batches(examples, size, MAX_EVALUATED_TOKENS) for size in BATCH_SIZES]
    expected = compute_outputs(directory / "float32.onnx", batches[0], model.output)
    for name in EVALUATED:
        path = directory / f"{name}.onnx"
        with contextlib.suppress(SessionError):  # the defaults can need a missing kernel
            outputs = (compute_outputs(path, feeds, model.output) for feeds in batches)
            result[name] = {
                "errors": [float((x - expected).norm() / expected.norm()) for x in outputs],
                "bytes": path.stat().st_size,
                "pair_sum": find_largest_pair_sum(path),
            }
    return result


def measure_times(model: Model, directory: Path, num_rounds: int) -> list[dict[str, Any]]:
    """Return each round's CPU milliseconds per batch, by workload and variant."""
    paths = {x: directory / f"{x}.onnx" for x in ("float32", PLAIN, PEER, FUSED_PEER, "mlscale")}
    sessions = {name: Session(path) for name, path in paths.items() if path.exists()}
    rows = []
    for workload, batches in zip(
        model.workloads, torch.load(directory / "batches.pt"), strict=True
    ):
        # The two slowest variants would double the duration of the large batches.
        names = [x for x in sessions if workload.batch_size == 1 or x not in ("float32", PLAIN)]
        for name in names:  # the largest batch makes a session allocate its memory
            sessions[name].run(max(batches, key=lambda feeds: next(iter(feeds.values())).numel()))
        rounds: dict[str, list[float]] = {name: [] for name in names}
        for index in range(num_rounds):
            for name in reversed(names) if index % 2 else names:
                start = time.process_time()
                for feeds in batches:
                    sessions[name].run(feeds)
                rounds[name].append(1000 * (time.process_time() - start) / len(batches))
        masks = [feeds.get("attention_mask", torch.ones(1)).flatten() for feeds in batches]
        real_fraction = float(torch.cat(masks).float().mean())
        rows.append({**workload._asdict(), "real_fraction": real_fraction, "ms": rounds})
    return rows


def format_ratios(values: Sequence[float], others: Sequence[float]) -> str:
    """Format the median and the range of the ratios within each round."""
    ratios = [value / other for value, other in zip(values, others, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def print_accuracy(results: dict[str, Any]) -> None:
    """Print the errors at batch size 1 / 16, and the ratios of mlscale to the best peer."""
    print(
        "| Model | Defaults | Per-channel | With `reduce_range` | mlscale, all tokens | mlscale "
        "| Error ratio | Size ratio | Export, CPU s |"
    )
    print("| --- |" + " ---: |" * 8)
    text_ratios = []
    for name, result in results.items():
        ours, peer = result["mlscale"], result[PEER]
        ratios = ours["errors"] / np.minimum(peer["errors"], result[REDUCED_PEER]["errors"])
        if MODELS[name].data != "images" and MODELS[name].ckpt != XENOVA:  # MiniLM counts once
            text_ratios.append(ratios)
        cells = [
            " / ".join(f"{x:#.2g}" for x in result[key]["errors"]) if key in result else "fails"
            for key in EVALUATED
        ]
        cells += [" / ".join(f"{x:.2f}" for x in ratios), f"{ours['bytes'] / peer['bytes']:.2f}"]
        print(f"| {name} | {' | '.join(cells)} | {result['cpu_s']:.0f} |")
    if text_ratios:
        means = " / ".join(f"{x:.2f}" for x in np.exp(np.log(text_ratios).mean(axis=0)))
        print(f"\ngeometric mean of the text models' error ratios: {means}")
    for key in ("mlscale", PEER):
        largest = max(result[key]["pair_sum"] for result in results.values())
        print(f"bound on a sum of two products, {key}: {largest:,} (saturates at {MAX_PAIR_SUM:,})")


def print_times(results: dict[str, Any]) -> None:
    """Print the median milliseconds, and the ratios of mlscale's time to that of each variant."""
    print(
        "\n| Model | Examples | Batch | Real tokens | Per-channel, ms | mlscale, ms | Ratio "
        "| To fused attention | To all tokens | To float32 |"
    )
    print("| --- | --- |" + " ---: |" * 8)
    for name, rows in results.items():
        for row in rows:
            times = row["ms"]
            cells = [name, row["kind"], str(row["batch_size"]), f"{row['real_fraction']:.0%}"]
            cells += [f"{statistics.median(times[key]):,.1f}" for key in (PEER, "mlscale")]
            cells += [
                format_ratios(times["mlscale"], times[key]) if key in times else ""
                for key in (PEER, FUSED_PEER, PLAIN, "float32")
            ]
            print(f"| {' | '.join(cells)} |")


def make_tiny_data() -> Path:
    """Write small models and random data, with the helpers of the tests."""
    cases = runpy.run_path(str(Path(__file__).parents[1] / "tests/support/onnx_cases.py"))
    data = Path("tiny-data")
    shutil.rmtree(data, ignore_errors=True)
    cases["save_bert"](data / "bert", "BertForTokenClassification")
    cases["save_image_model"](data / "vit", "vit")
    cases["save_images"](data / "imagenet", 80)
    paragraphs = ([{"context": x} for x in cases["make_texts"](10, seed)] for seed in range(18))
    articles = [{"paragraphs": items} for items in paragraphs]
    (data / "xquad.en.json").write_text(json.dumps({"data": articles}), encoding="utf-8")
    rows = "".join(f"{text}\t0\n" for text in cases["make_texts"](64))
    (data / "sst2-test.tsv").write_text(rows, encoding="utf-8")
    return data


def read_results(directory: Path, file_name: str) -> dict[str, Any]:
    """Return the finished results of a phase, by model."""
    paths = {name: directory / name / file_name for name in MODELS}
    return {name: json.loads(path.read_bytes()) for name, path in paths.items() if path.exists()}


def main() -> None:
    """Run the requested phases, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("phase", choices=("accuracy", "timing", "all", "table"))
    parser.add_argument("directory", type=Path, help="Holds the models and the results.")
    parser.add_argument("--data", type=Path, help="The texts and photographs.")
    parser.add_argument("--models", type=lambda text: text.split(","), default=list(MODELS))
    parser.add_argument("--rounds", type=int, default=5)
    args = parse_arguments(parser, data=make_tiny_data, rounds=2)
    if args.phase in ("accuracy", "all") and args.data is None:
        parser.error("the accuracy phase needs --data")
    torch.set_num_threads(1)
    for name in args.models:
        directory = args.directory / name
        if args.phase in ("accuracy", "all") and not (directory / "accuracy.json").exists():
            directory.mkdir(parents=True, exist_ok=True)
            result = measure_accuracy(MODELS[name], args.data, directory)
            (directory / "accuracy.json").write_text(json.dumps(result), encoding="utf-8")
        is_pending = (directory / "accuracy.json").exists() and not (
            directory / "timing.json"
        ).exists()
        if args.phase in ("timing", "all") and is_pending:
            times = measure_times(MODELS[name], directory, args.rounds)
            (directory / "timing.json").write_text(json.dumps(times), encoding="utf-8")
    if not (results := read_results(args.directory, "accuracy.json")):
        parser.error(f"{args.directory} has no results; run the accuracy phase first")
    print(f"onnxruntime {Session.version}")
    print_accuracy(results)
    print_times(read_results(args.directory, "timing.json"))


if __name__ == "__main__":
    main()

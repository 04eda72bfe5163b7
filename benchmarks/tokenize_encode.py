"""Benchmark single-core encoding: `mlscale tokenize encode` against other libraries.

Run: python benchmarks/tokenize_encode.py FILE TOKENIZERS [--mb 60] [--rounds 3] [--peers PYTHON]

TOKENIZERS is a directory with `unigram-prime`, `bpe-prime` and `wordpiece-prime`, as written by
`mlscale tokenize train FILE --model all --spaces prime --vocab-size 16k --out TOKENIZERS`. It also
needs `bpe-prime-bytes`, written by the same command with `--model bpe --byte-level` and `--out
TOKENIZERS/bpe-prime-bytes`.

All libraries use the same vocabularies: SentencePiece's is exported, and tiktoken's is built from
the merges. Each runs in its own process, interleaved across rounds. Throughput is in megabytes of
text per CPU second, which is less sensitive to machine load than wall time. Timing starts with
documents in memory and ends with IDs in memory; in that time mlscale also finds document and word
boundaries. `file to file` additionally reads, hashes and writes, like a worker of the command. To
save time, the other libraries encode only every eighth document.

The `IDs` column shows whether every eighth document gets the same IDs as in `tokenizers`.

The other libraries are not dependencies of mlscale and need a separate environment:

    python -m venv peers && peers/bin/pip install sentencepiece tiktoken tokenizers numpy
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

BYTES_PER_MB = 1_000_000
DOCUMENT_STRIDE = 8
"""Every n-th document is compared between libraries."""

BLANK_LINES_PATTERN = re.compile(r"\n(?:[ \t]*\n)+")


def split_documents(text: str) -> list[str]:
    """Split a text at blank lines and join each document's lines, as mlscale does."""
    return [
        document.replace("\n", " ")
        for document in BLANK_LINES_PATTERN.split(f"\n\n{text}\n\n")
        if document
    ]


def hash_ids(ids: Any) -> str:
    """Return a short hash of a token ID sequence."""
    import numpy as np

    return hashlib.sha256(np.array(ids, np.uint32).tobytes()).hexdigest()[:12]


def encode_with_mlscale(text: str, tokenizer: str) -> tuple[float, str]:
    """Encode a text with mlscale's bulk encoder; return the CPU seconds and the ID hash."""
    import numpy as np

    from mlscale.tokenize.encoding.selection import make_bulk_encoder
    from mlscale.tokenize.encoding.worker import iter_text_documents
    from mlscale.tokenize.tokenizer.loading import load_tokenizer

    blocks = re.findall(r"[^\0]{1,1000000}(?:\n|\Z)", text)
    loaded = load_tokenizer(tokenizer)
    start_s = time.process_time()
    bulk_encoder = make_bulk_encoder(loaded, "kept")
    blocks_codes = [
        bulk_encoder.encode_bytes(data)
        for data in iter_text_documents(blocks, "blank-lines", "space")
    ]
    ids = np.concatenate([codes.ids() for codes in blocks_codes])
    elapsed_s = time.process_time() - start_s
    before = np.cumsum([0, *(len(codes.codes_T) for codes in blocks_codes)])
    begin = np.concatenate(
        [codes.starts_S + at for codes, at in zip(blocks_codes, before, strict=False)]
    )
    parts = np.split(ids, begin[1:])
    return elapsed_s, hash_ids(np.concatenate(parts[::DOCUMENT_STRIDE]))


def encode_file_to_file(text: str, tokenizer: str) -> tuple[float, str]:
    """Time the full work of a `mlscale tokenize encode` worker, including file I/O."""
    from mlscale.core.config import to_dict
    from mlscale.core.data.corpus.read import open_corpus
    from mlscale.tokenize.encoding.config import EncodeConfig
    from mlscale.tokenize.encoding.shards import split_into_shards
    from mlscale.tokenize.encoding.worker import encode_shards

    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "text.txt"
        file.write_text(text, encoding="utf-8")
        start_s = time.process_time()
        config = EncodeConfig(corpus=(str(file),), tokenizer=Path(tokenizer))
        shards = split_into_shards(open_corpus(config.corpus), config.documents, 16 * BYTES_PER_MB)
        payload = {
            "config": to_dict(config),
            "stream": "kept",
            "folder": directory,
            "shards": list(enumerate(shards)),
        }
        list(encode_shards(payload, []))
        return time.process_time() - start_s, ""


def encode_with_tokenizers(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Batch-encode documents with Hugging Face `tokenizers`, without offsets."""
    from tokenizers import Tokenizer

    loaded = Tokenizer.from_file(f"{tokenizer}/tokenizer.json")
    loaded.encode_special_tokens = True
    start_s = time.process_time()
    encodings = loaded.encode_batch_fast(documents, add_special_tokens=False)
    ids = list(chain.from_iterable(encoding.ids for encoding in encodings))
    return time.process_time() - start_s, hash_ids(ids)


def encode_with_sentencepiece(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Batch-encode documents with the SentencePiece model exported next to the tokenizer."""
    from sentencepiece import SentencePieceProcessor

    loaded = SentencePieceProcessor(model_file=f"{tokenizer}.model")
    start_s = time.process_time()
    encodings = loaded.encode(documents, num_threads=1)
    ids = list(chain.from_iterable(encodings))
    return time.process_time() - start_s, hash_ids(ids)


def encode_with_tiktoken(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Encode documents one at a time with tiktoken, using a byte-level BPE vocabulary."""
    from tiktoken import Encoding

    vocabulary = json.loads(Path(tokenizer, "tokenizer.json").read_text())["model"]["vocab"]
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    byte_of = {chr(byte): byte for byte in printable}
    byte_of |= {chr(256 + number): byte for number, byte in enumerate(others)}
    ranks = {
        bytes(byte_of[char] for char in piece): number
        for piece, number in vocabulary.items()
        if not re.fullmatch(r"\[[A-Z]{3,4}\]", piece)
    }
    loaded = Encoding(
        "merges", pat_str=r"\w+|[^\w\s]+|\s", mergeable_ranks=ranks, special_tokens={}
    )
    start_s = time.process_time()
    ids = list(chain.from_iterable(map(loaded.encode_ordinary, documents)))
    return time.process_time() - start_s, hash_ids(ids)


class EncoderBenchmark(NamedTuple):
    """An encoding function, its tokenizer directory, and the stride of the documents it gets."""

    encode: Callable[..., tuple[float, str]]
    tokenizer: str
    every: int


BENCHMARKS = {
    "mlscale, Unigram": EncoderBenchmark(encode_with_mlscale, "unigram-prime", 1),
    "mlscale, Unigram, file to file": EncoderBenchmark(encode_file_to_file, "unigram-prime", 1),
    "SentencePiece, Unigram": EncoderBenchmark(
        encode_with_sentencepiece, "unigram-prime", DOCUMENT_STRIDE
    ),
    "tokenizers, Unigram": EncoderBenchmark(
        encode_with_tokenizers, "unigram-prime", DOCUMENT_STRIDE
    ),
    "mlscale, BPE": EncoderBenchmark(encode_with_mlscale, "bpe-prime", 1),
    "mlscale, BPE, file to file": EncoderBenchmark(encode_file_to_file, "bpe-prime", 1),
    "tokenizers, BPE": EncoderBenchmark(encode_with_tokenizers, "bpe-prime", DOCUMENT_STRIDE),
    "mlscale, WordPiece": EncoderBenchmark(encode_with_mlscale, "wordpiece-prime", 1),
    "tokenizers, WordPiece": EncoderBenchmark(
        encode_with_tokenizers, "wordpiece-prime", DOCUMENT_STRIDE
    ),
    "mlscale, BPE on bytes": EncoderBenchmark(encode_with_mlscale, "bpe-prime-bytes", 1),
    "tokenizers, BPE on bytes": EncoderBenchmark(
        encode_with_tokenizers, "bpe-prime-bytes", DOCUMENT_STRIDE
    ),
    "tiktoken, BPE on bytes": EncoderBenchmark(
        encode_with_tiktoken, "bpe-prime-bytes", DOCUMENT_STRIDE
    ),
}
MLSCALE_ENCODERS = (encode_with_mlscale, encode_file_to_file)


def run_single_benchmark(name: str, file: str, num_mb: float, directory: str) -> None:
    """Run one benchmark in this process and print its throughput and ID hash as JSON."""
    text = Path(file).read_bytes()[: int(num_mb * BYTES_PER_MB)].decode(errors="ignore")
    text = text.replace("\r\n", "\n")
    encode, tokenizer, every = BENCHMARKS[name]
    inputs: Any = text if encode in MLSCALE_ENCODERS else split_documents(text)[::every]
    size = (
        len(text.encode())
        if encode in MLSCALE_ENCODERS
        else sum(len(document.encode()) + 1 for document in inputs)
    )
    seconds, digest = encode(inputs, str(Path(directory) / tokenizer))
    print(json.dumps([size / BYTES_PER_MB / seconds, digest]))


def run_in_subprocess(name: str, arguments: argparse.Namespace) -> tuple[float, str]:
    """Run one benchmark in a new process and return its throughput and ID hash."""
    python = sys.executable if BENCHMARKS[name].encode in MLSCALE_ENCODERS else arguments.peers
    command = [python, __file__, arguments.file, arguments.tokenizers, "--mb", str(arguments.mb)]
    environment = {**os.environ, "TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1"}
    process = subprocess.run(
        [*command, "--alone", name], stdout=subprocess.PIPE, check=True, env=environment
    )
    rate, digest = json.loads(process.stdout)
    return rate, digest


def main() -> None:
    """Run all benchmarks for several rounds and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file")
    parser.add_argument("tokenizers")
    parser.add_argument("--mb", type=float, default=60)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers", default=sys.executable)
    parser.add_argument("--alone")
    arguments = parser.parse_args()
    if arguments.alone:
        run_single_benchmark(arguments.alone, arguments.file, arguments.mb, arguments.tokenizers)
        return
    exported = Path(arguments.tokenizers) / "unigram-prime"
    if not exported.with_suffix(".model").exists():
        export = [sys.executable, "-m", "mlscale", "tokenize", "export", str(exported)]
        subprocess.run([*export, f"{exported}.model", "--quiet"], check=True)
    rounds = [
        {name: run_in_subprocess(name, arguments) for name in BENCHMARKS}
        for _ in range(arguments.rounds)
    ]
    print("| encoder | documents | MB/s, median (min to max) | mlscale speedup | IDs |")
    print("| --- | --- | ---: | ---: | --- |")
    for name, benchmark in BENCHMARKS.items():
        print(format_row(name, benchmark, rounds))


def format_row(
    name: str, benchmark: EncoderBenchmark, rounds: list[dict[str, tuple[float, str]]]
) -> str:
    """Format one table row; ratios are computed within each round."""
    kind = name.split(", ")[1]
    rates = [results[name][0] for results in rounds]
    ratios = [results[f"mlscale, {kind}"][0] / results[name][0] for results in rounds]
    digest, expected = rounds[0][name][1], rounds[0][f"tokenizers, {kind}"][1]
    same = "" if not digest else "identical" if digest == expected else "different"
    every = "all" if benchmark.every == 1 else f"every {benchmark.every}th"
    return (
        f"| {name} | {every} | {format_median_and_range(rates, 1)} | "
        f"{format_median_and_range(ratios, 2)} | {same} |"
    )


def format_median_and_range(values: list[float], digits: int) -> str:
    """Format the median of the values with their minimum and maximum."""
    low, middle, high = min(values), statistics.median(values), max(values)
    return f"{middle:.{digits}f} ({low:.{digits}f} to {high:.{digits}f})"


if __name__ == "__main__":
    main()

"""Benchmark the time and memory of `mlscale tokenize train` against other trainers.

Run: python benchmarks/tokenize_train.py FILE [--mb 50,1000] [--only PART,PART] [--limit-s 600]
     [--peers PYTHON]

Each trainer learns 32,000 tokens from the same file, sequentially and in its own process. The table
shows wall and CPU time, from reading the file to having the vocabulary on disk or in memory, and
peak resident memory. All trainers pre-tokenize like `prime`, into words, punctuation runs and
single whitespace characters. For SentencePiece, the closest equivalent is to make the space a
user-defined symbol.

Texts larger than FILE are noisy repetitions of it: every copy after the first has 3 in 1,000
letters replaced, which creates new words as additional text would.

The other trainers are not dependencies of mlscale and need a separate environment:

    python -m venv peers && peers/bin/pip install sentencepiece tokenizers rustbpe bpeasy
    python benchmarks/tokenize_train.py FILE --peers peers/bin/python
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

VOCAB_SIZE = 32_000
SPLIT_PATTERN = r"\w+|[^\w\s]+|\s"
LETTER_NOISE_RATE = 0.003
BYTES_PER_MB = 1_000_000


def train_with_tokenizers(file: str, model: str) -> None:
    """Train directly on the text with the trainers of Hugging Face `tokenizers`."""
    from tokenizers import Regex, Tokenizer, models, pre_tokenizers, trainers

    if model == "bpe":
        tokenizer = Tokenizer(models.BPE())
        trainer = trainers.BpeTrainer(vocab_size=VOCAB_SIZE, show_progress=False)
    else:
        tokenizer = Tokenizer(models.Unigram())
        trainer = trainers.UnigramTrainer(
            vocab_size=VOCAB_SIZE,
            unk_token="[UNK]",  # noqa: S106 - not a password
            special_tokens=["[UNK]"],
            show_progress=False,
        )
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(SPLIT_PATTERN), "isolated")
    tokenizer.train([file], trainer)


def train_with_sentencepiece(file: str, model: str) -> None:
    """Train with SentencePiece, whose default character coverage equals mlscale's."""
    import train_with_sentencepiece as spm

    spm.SentencePieceTrainer.train(
        input=file,
        model_prefix=str(Path(tempfile.mkdtemp()) / "trained"),
        model_type=model,
        vocab_size=VOCAB_SIZE,
        user_defined_symbols=["\u2581"],
        add_dummy_prefix=False,
        normalization_rule_name="identity",
        max_sentence_length=100_000,
        hard_vocab_limit=False,
        num_threads=os.cpu_count(),
        minloglevel=2,
    )


def train_with_rustbpe(file: str, model: str) -> None:
    """Train byte-level BPE with rustbpe."""
    import train_with_rustbpe

    with Path(file).open(encoding="utf-8") as lines:
        train_with_rustbpe.Tokenizer().train_from_iterator(lines, VOCAB_SIZE, pattern=SPLIT_PATTERN)


def train_with_bpeasy(file: str, model: str) -> None:
    """Train byte-level BPE with bpeasy."""
    import train_with_bpeasy

    with Path(file).open(encoding="utf-8") as lines:
        train_with_bpeasy.train_bpe(lines, SPLIT_PATTERN, 128, VOCAB_SIZE)


PEER_TRAINERS = {
    "tokenizers bpe": train_with_tokenizers,
    "sentencepiece bpe": train_with_sentencepiece,
    "rustbpe bpe, bytes": train_with_rustbpe,
    "bpeasy bpe, bytes": train_with_bpeasy,
    "tokenizers unigram": train_with_tokenizers,
    "sentencepiece unigram": train_with_sentencepiece,
}
MLSCALE_TRAINERS = {
    "mlscale bpe": ("bpe", "prime"),
    "mlscale bpe, bytes": ("bpe", "prime", "--byte-level"),
    "mlscale unigram": ("unigram", "prime"),
    "mlscale all nine": ("all", "all"),
}


def build_command(name: str, file: Path, peers: str, directory: str) -> list[str]:
    """Build the command line that runs one trainer."""
    if name not in MLSCALE_TRAINERS:
        return [peers, __file__, str(file), "--alone", name]
    model, spaces, *more = MLSCALE_TRAINERS[name]
    return [
        *(sys.executable, "-m", "mlscale", "tokenize", "train", str(file), "--quiet"),
        *("--model", model, "--spaces", spaces, "--vocab-size", str(VOCAB_SIZE), *more),
        *("--out", str(Path(directory) / "run")),
    ]


class ResourceUsage(NamedTuple):
    """Time and memory used by one trainer; `status` is nonzero if it did not finish."""

    wall_s: float
    cpu_s: float
    peak_mb: float
    status: int


def measure_process(arguments: list[str], limit_s: float) -> ResourceUsage:
    """Run a command under a CPU time limit and measure its resource usage."""
    start_s = time.monotonic()
    process = subprocess.Popen(
        arguments, stdout=subprocess.DEVNULL, preexec_fn=lambda: _limit_cpu(limit_s)
    )
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = status
    wall_s = time.monotonic() - start_s
    return ResourceUsage(
        wall_s, used.ru_utime + used.ru_stime, used.ru_maxrss * 1024 / BYTES_PER_MB, status
    )


def _limit_cpu(limit_s: float) -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (int(limit_s), int(limit_s)))


def write_resized_corpus(file: Path, size: int, directory: str) -> Path:
    """Write a corpus of about `size` bytes by truncating a file or repeating it with noise."""
    import numpy as np

    source = np.frombuffer(file.read_bytes(), np.uint8)
    rng = np.random.default_rng(0)
    path = Path(directory) / f"{size}.txt"
    with path.open("wb") as out:
        while (left := size - out.tell()) > 0:
            copy = source[:left].copy()
            if out.tell():
                letters = np.flatnonzero((copy >= ord("a")) & (copy <= ord("z")))
                chosen = rng.choice(letters, int(LETTER_NOISE_RATE * len(letters)))
                copy[chosen] = rng.integers(ord("a"), ord("z") + 1, len(chosen), np.uint8)
            whole = copy.tobytes()
            out.write(whole[: whole.rfind(b"\n") + 1] or whole)
            if len(copy) < len(source):
                break
    return path


def main() -> None:
    """Run every trainer and print one table per corpus size."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file", type=Path, help="UTF-8 text file.")
    parser.add_argument("--mb", default="50", help="Comma-separated corpus sizes in MB.")
    parser.add_argument(
        "--only", default="", help="Comma-separated substrings of the trainer names to run."
    )
    parser.add_argument(
        "--limit-s", type=float, default=600, help="CPU time limit per trainer, in seconds."
    )
    parser.add_argument(
        "--peers",
        default=sys.executable,
        help="Python interpreter that has the other trainers installed.",
    )
    parser.add_argument("--alone", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.alone:
        PEER_TRAINERS[args.alone](str(args.file), args.alone.replace(",", " ").split()[1])
        return
    filters = [part for part in args.only.split(",") if part]
    names = [
        candidate
        for candidate in (*MLSCALE_TRAINERS, *PEER_TRAINERS)
        if not filters or any(part in candidate for part in filters)
    ]
    for size in args.mb.split(","):
        with tempfile.TemporaryDirectory() as directory:
            file = write_resized_corpus(args.file, int(float(size) * BYTES_PER_MB), directory)
            print(
                f"\n{file.stat().st_size / BYTES_PER_MB:,.0f} MB, {VOCAB_SIZE:,} tokens, "
                f"{os.cpu_count()} cores"
            )
            print("| trainer | wall, s | CPU, s | peak, MB |\n| --- | ---: | ---: | ---: |")
            for name in names:
                with tempfile.TemporaryDirectory() as output_dir:
                    cost = measure_process(
                        build_command(name, file, args.peers, output_dir), args.limit_s
                    )
                numbers = f"{cost.wall_s:,.1f} | {cost.cpu_s:,.1f} | {cost.peak_mb:,.0f}"
                failed = f" (status {cost.status})" if cost.status else ""
                print(f"| {name}{failed} | {numbers} |", flush=True)


if __name__ == "__main__":
    main()

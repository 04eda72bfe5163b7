"""Encoding on one core: `mlscale tokenize encode` beside the encoders that there are.

Run: python benchmarks/tokenize_encode.py FILE TOKENIZERS [--mb 60] [--rounds 3] [--peers PYTHON]

TOKENIZERS is a folder with `unigram-prime`, `bpe-prime` and `wordpiece-prime`, as it is left by
`mlscale tokenize train FILE --model all --spaces prime --vocab-size 16k --out TOKENIZERS`, and with
`bpe-prime-bytes`, which the same leaves with `--model bpe --byte-level` and
`--out TOKENIZERS/bpe-prime-bytes`.

All contenders have the same vocabularies: SentencePiece's is exported, tiktoken's is made of the
merges. Each runs in a process of its own, in turns. Printed are megabytes of text for each second
of processor time, which other processes on the machine disturb less than they do the clock. What is
timed begins with documents in memory and ends with ids in memory; mlscale also finds the documents
in that time, and the words that ids are of. `file to file` reads, hashes and writes besides, as a
process of the command does. Peers are given every eighth document, to save time.

`ids` says whether those of every eighth document are those of Hugging Face's `tokenizers`.

Peers need an environment of their own, since mlscale does not:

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

MB = 1_000_000
CHECKED = 8
"""Every so many documents are compared."""

BETWEEN = re.compile(r"\n(?:[ \t]*\n)+")


def documents_of(text: str) -> list[str]:
    """Return what blank lines part, on one line each, as mlscale does."""
    return [one.replace("\n", " ") for one in BETWEEN.split(f"\n\n{text}\n\n") if one]


def hash_of(ids: Any) -> str:
    """Return a short hash of ids in order."""
    import numpy as np

    return hashlib.sha256(np.array(ids, np.uint32).tobytes()).hexdigest()[:12]


def mlscale(text: str, tokenizer: str) -> tuple[float, str]:
    """Encode the lines of a text; return seconds and the hash."""
    import numpy as np

    from mlscale.tokenize.encoding.choose import coder_for
    from mlscale.tokenize.encoding.worker import iter_text_documents
    from mlscale.tokenize.tokenizer.loading import load_tokenizer

    blocks = re.findall(r"[^\0]{1,1000000}(?:\n|\Z)", text)
    loaded = load_tokenizer(tokenizer)
    began_s = time.process_time()
    coder = coder_for(loaded, "kept")
    found = [coder.code(data) for data in iter_text_documents(blocks, "blank-lines", "space")]
    ids = np.concatenate([one.ids() for one in found])
    taken_s = time.process_time() - began_s
    before = np.cumsum([0, *(len(one.codes_T) for one in found)])
    begin = np.concatenate([one.starts_S + at for one, at in zip(found, before, strict=False)])
    parts = np.split(ids, begin[1:])
    return taken_s, hash_of(np.concatenate(parts[::CHECKED]))


def file_to_file(text: str, tokenizer: str) -> tuple[float, str]:
    """Do all that a process of `mlscale tokenize encode` does."""
    from mlscale.core.config import to_dict
    from mlscale.tokenize.corpus.read import open_corpus
    from mlscale.tokenize.encoding.config import EncodeConfig
    from mlscale.tokenize.encoding.shards import split_into_shards
    from mlscale.tokenize.encoding.worker import encode_shards

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "text.txt"
        file.write_text(text, encoding="utf-8")
        began_s = time.process_time()
        config = EncodeConfig(corpus=(str(file),), tokenizer=Path(tokenizer))
        shards = split_into_shards(open_corpus(config.corpus), config.documents, 16 * MB)
        payload = {
            "config": to_dict(config),
            "stream": "kept",
            "folder": folder,
            "shards": list(enumerate(shards)),
        }
        list(encode_shards(payload, []))
        return time.process_time() - began_s, ""


def hugging_face(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Encode documents together, without offsets."""
    from tokenizers import Tokenizer

    loaded = Tokenizer.from_file(f"{tokenizer}/tokenizer.json")
    loaded.encode_special_tokens = True
    began_s = time.process_time()
    found = loaded.encode_batch_fast(documents, add_special_tokens=False)
    ids = list(chain.from_iterable(one.ids for one in found))
    return time.process_time() - began_s, hash_of(ids)


def sentencepiece(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Encode documents together; the model was exported beside the tokenizer."""
    from sentencepiece import SentencePieceProcessor

    loaded = SentencePieceProcessor(model_file=f"{tokenizer}.model")
    began_s = time.process_time()
    found = loaded.encode(documents, num_threads=1)
    ids = list(chain.from_iterable(found))
    return time.process_time() - began_s, hash_of(ids)


def tiktoken(documents: list[str], tokenizer: str) -> tuple[float, str]:
    """Encode documents one by one, by the merges of a vocabulary on bytes."""
    from tiktoken import Encoding

    vocabulary = json.loads(Path(tokenizer, "tokenizer.json").read_text())["model"]["vocab"]
    shown = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in shown]
    byte_of = {chr(byte): byte for byte in shown}
    byte_of |= {chr(256 + number): byte for number, byte in enumerate(others)}
    ranks = {
        bytes(byte_of[one] for one in piece): number
        for piece, number in vocabulary.items()
        if not re.fullmatch(r"\[[A-Z]{3,4}\]", piece)
    }
    loaded = Encoding(
        "merges", pat_str=r"\w+|[^\w\s]+|\s", mergeable_ranks=ranks, special_tokens={}
    )
    began_s = time.process_time()
    ids = list(chain.from_iterable(map(loaded.encode_ordinary, documents)))
    return time.process_time() - began_s, hash_of(ids)


class Contender(NamedTuple):
    """What encodes, with which tokenizer, and how many documents it is given: every n-th."""

    encode: Callable[..., tuple[float, str]]
    tokenizer: str
    every: int


CONTENDERS = {
    "mlscale, Unigram": Contender(mlscale, "unigram-prime", 1),
    "mlscale, Unigram, file to file": Contender(file_to_file, "unigram-prime", 1),
    "SentencePiece, Unigram": Contender(sentencepiece, "unigram-prime", CHECKED),
    "tokenizers, Unigram": Contender(hugging_face, "unigram-prime", CHECKED),
    "mlscale, BPE": Contender(mlscale, "bpe-prime", 1),
    "mlscale, BPE, file to file": Contender(file_to_file, "bpe-prime", 1),
    "tokenizers, BPE": Contender(hugging_face, "bpe-prime", CHECKED),
    "mlscale, WordPiece": Contender(mlscale, "wordpiece-prime", 1),
    "tokenizers, WordPiece": Contender(hugging_face, "wordpiece-prime", CHECKED),
    "mlscale, BPE on bytes": Contender(mlscale, "bpe-prime-bytes", 1),
    "tokenizers, BPE on bytes": Contender(hugging_face, "bpe-prime-bytes", CHECKED),
    "tiktoken, BPE on bytes": Contender(tiktoken, "bpe-prime-bytes", CHECKED),
}
OURS = (mlscale, file_to_file)


def alone(name: str, file: str, num_mb: float, folder: str) -> None:
    """Measure one contender and print rate and hash."""
    text = Path(file).read_bytes()[: int(num_mb * MB)].decode(errors="ignore")
    text = text.replace("\r\n", "\n")
    encode, tokenizer, every = CONTENDERS[name]
    given: Any = text if encode in OURS else documents_of(text)[::every]
    size = len(text.encode()) if encode in OURS else sum(len(one.encode()) + 1 for one in given)
    seconds, found = encode(given, str(Path(folder) / tokenizer))
    print(json.dumps([size / MB / seconds, found]))


def measure(name: str, arguments: argparse.Namespace) -> tuple[float, str]:
    """Return the rate of a contender in a process of its own, and its hash."""
    python = sys.executable if CONTENDERS[name].encode in OURS else arguments.peers
    command = [python, __file__, arguments.file, arguments.tokenizers, "--mb", str(arguments.mb)]
    environment = {**os.environ, "TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        [*command, "--alone", name], stdout=subprocess.PIPE, check=True, env=environment
    )
    rate, found = json.loads(done.stdout)
    return rate, found


def main() -> None:
    """Measure all in rounds and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file")
    parser.add_argument("tokenizers")
    parser.add_argument("--mb", type=float, default=60)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers", default=sys.executable)
    parser.add_argument("--alone")
    arguments = parser.parse_args()
    if arguments.alone:
        alone(arguments.alone, arguments.file, arguments.mb, arguments.tokenizers)
        return
    exported = Path(arguments.tokenizers) / "unigram-prime"
    if not exported.with_suffix(".model").exists():
        export = [sys.executable, "-m", "mlscale", "tokenize", "export", str(exported)]
        subprocess.run([*export, f"{exported}.model", "--quiet"], check=True)
    rounds = [
        {name: measure(name, arguments) for name in CONTENDERS} for _ in range(arguments.rounds)
    ]
    print("| contender | documents | MB/s, median (min to max) | mlscale / it | ids |")
    print("| --- | --- | ---: | ---: | --- |")
    for name, contender in CONTENDERS.items():
        print(row(name, contender, rounds))


def row(name: str, contender: Contender, rounds: list[dict[str, tuple[float, str]]]) -> str:
    """Return a line of the table; ratios are taken within rounds."""
    kind = name.split(", ")[1]
    rates = [one[name][0] for one in rounds]
    ratios = [one[f"mlscale, {kind}"][0] / one[name][0] for one in rounds]
    found, wanted = rounds[0][name][1], rounds[0][f"tokenizers, {kind}"][1]
    same = "" if not found else "the same" if found == wanted else "others"
    every = "all" if contender.every == 1 else f"every {contender.every}th"
    return f"| {name} | {every} | {spread(rates, 1)} | {spread(ratios, 2)} | {same} |"


def spread(values: list[float], digits: int) -> str:
    """Return the median with the smallest and the largest."""
    low, middle, high = min(values), statistics.median(values), max(values)
    return f"{middle:.{digits}f} ({low:.{digits}f} to {high:.{digits}f})"


if __name__ == "__main__":
    main()

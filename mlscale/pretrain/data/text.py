"""A corpus in tokens, mapped into memory, and whole texts that are held out.

It is written once for a run, by the first of its processes. Resuming the run reads what was
written, whatever has become of the corpus since.

Shape letters: N tokens of some documents; D documents.
"""

from __future__ import annotations

import hashlib
import heapq
import io
import itertools
import json
import shutil
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.source import Source
from mlscale.core.errors import UserError
from mlscale.core.files import to_json, write_atomic, writing
from mlscale.pretrain.boundaries import Words, check_tokenizer
from mlscale.pretrain.data.shared_text import load_on_all_ranks
from mlscale.pretrain.data.tokenizer import find_specials, find_tokenizer
from mlscale.tokenize.corpus.read import corpus_of
from mlscale.tokenize.encoding.choose import coder_for
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.reader import Ids, open_ids
from mlscale.tokenize.encoding.writing import TOKENS_A_BYTE, number_in_documents, write_ids

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from mlscale.core.runs import Run
    from mlscale.pretrain.boundaries import Boundary
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.distributed import Team
    from mlscale.tokenize.encoding.coded import Coded
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

FOLDER = "text"
HELD_OUT_EVERY = 50
"""Documents of which one may be held out."""
AT_ONCE = 1_000
IDS, CHARS, REST = "ids", "chars.npy", "text.json"
AS_WRITTEN = "tokenizer_as_written"
"""Key in `text.json` that is missing if an earlier version encoded it with `AutoTokenizer`."""


def passages(blocks: Iterable[str], most_chars: int) -> Iterator[str]:
    """Yield documents, runs of whitespace in them made one space.

    Args:
        blocks: Text, each block in whole lines.
        most_chars: Of a document. Lines are joined while it stays within this, longer ones cut.
    """
    held: list[str] = []
    size = -1
    for text in _lines(blocks, most_chars):
        if held and size + 1 + len(text) > most_chars:
            yield " ".join(held)
            held, size = [], -1
        held.append(text)
        size += 1 + len(text)
    if held:
        yield " ".join(held)


def _lines(blocks: Iterable[str], most_chars: int) -> Iterator[str]:
    """Yield lines that are not empty, long ones in parts that end with a word where one does."""
    for block in blocks:
        for line in block.split("\n"):
            text = " ".join(line.split())
            while len(text) > most_chars:
                cut = text.rfind(" ", 1, most_chars + 1)
                yield text[: cut if cut > 0 else most_chars]
                text = text[cut + 1 if cut > 0 else most_chars :]
            if text:
                yield text


@dataclass(frozen=True, slots=True, eq=False)
class Read:
    """The tokens of some documents, one after another.

    Args:
        ids_N: (N,) ids.
        words: Which word each is of.
        sizes: Tokens of each document.
    """

    ids_N: NDArray[np.int64]
    words: Words
    sizes: NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class Text:
    """Documents in tokens.

    Args:
        ids: All tokens, on disk until they are looked at.
        chars_D: (D,) characters of each document's text.
        held_out: Texts that are not among them.
        source: Where all were read from.
    """

    ids: Ids
    chars_D: NDArray[np.int64]
    held_out: tuple[str, ...]
    source: Source

    def read(self, documents: NDArray[np.int64]) -> Read:
        """Return the tokens of documents in the order they are named."""
        begins = self.ids.begin_D[documents]
        sizes = self.ids.end_D[documents] - begins
        edges = np.cumsum(sizes) - sizes
        from_N = np.arange(int(sizes.sum())) + np.repeat(begins - edges, sizes)
        place_N = 2 * (from_N % TOKENS_A_BYTE)
        bits_N = self.ids.word_bits[from_N // TOKENS_A_BYTE] << place_N
        word_N, in_word_N = number_in_documents(
            (bits_N & 0x80).astype(bool), (bits_N & 0x40).astype(bool), edges
        )
        return Read(self.ids.ids_T[from_N].astype(np.int64), Words(word_N, in_word_N), sizes)


@contextmanager
def text_folder(run: Run) -> Iterator[Path]:
    """Yield where a run's text goes: into its directory, or one that is gone with the block."""
    if run.path is None:
        with TemporaryDirectory() as temporary:
            yield Path(temporary)
        return
    folder = run.path / FOLDER
    is_new = not folder.exists()
    try:
        yield folder
    except UserError:
        if is_new:  # a run that is refused leaves nothing behind
            shutil.rmtree(folder, ignore_errors=True)
        raise


def is_written(folder: Path) -> bool:
    """Return whether a folder holds a whole corpus in tokens."""
    return (folder / REST).is_file()


def is_legacy(folder: Path) -> bool:
    """Return whether a directory holds a corpus that an earlier version encoded."""
    return is_written(folder) and AS_WRITTEN not in json.loads((folder / REST).read_bytes())


def load_text(
    config: RunConfig, tokenizer: Tokenizer, stream: Stream, run: Run, folder: Path
) -> Text:
    """Return the corpus in tokens; what is in the folder already is not read again.

    Raises:
        UserError: The corpus cannot be read or has no words.
        WorkFailed: The disk is full.
    """
    if not is_written(folder):
        write_text(config, tokenizer, stream, run, folder)
    rest: dict[str, Any] = json.loads((folder / REST).read_text(encoding="utf-8"))
    return Text(
        ids=open_ids(folder / f"{IDS}.bin"),
        chars_D=np.load(folder / CHARS, allow_pickle=False),
        held_out=tuple(rest["held_out"]),
        source=Source(**rest["source"]),
    )


def write_text(
    config: RunConfig, tokenizer: Tokenizer, stream: Stream, run: Run, folder: Path
) -> None:
    """Read a corpus, and write its tokens to a folder; see `load_text`."""
    corpus = corpus_of(config, run)
    held_out: list[str] = []
    found = passages(corpus.blocks(run.reporter.progress), config.passage_chars)
    chars = write_documents(
        _set_aside(found, held_out, config.validation_chars), tokenizer, stream, folder
    )
    if not chars:
        raise UserError(f"{', '.join(corpus.names)}: no words in it", "is the corpus empty?")
    rest = {"source": corpus.source().to_json(), "held_out": held_out, AS_WRITTEN: True}
    write_atomic(folder / REST, to_json(rest, indent=None) + "\n")


def _set_aside(texts: Iterable[str], held_out: list[str], room: int) -> Iterator[str]:
    """Yield texts but for some from all over them, which are put into a list at the end.

    One in so many may be held out. Where those have more characters than there is room for, the
    ones with the smallest hashes are, and the others are yielded once that is known.
    """
    held: list[tuple[int, int, str]] = []  # a heap, the largest hash first
    size = 0
    for number, text in enumerate(texts, 1):
        if number % HELD_OUT_EVERY or len(text) > room:
            yield text
            continue
        digest = hashlib.sha256(f"{number} {text}".encode()).digest()
        heapq.heappush(held, (-int.from_bytes(digest), number, text))
        size += len(text)
        while size > room:
            _, _, dropped = heapq.heappop(held)
            size -= len(dropped)
            yield dropped
    held_out += [text for _, _, text in sorted(held, key=lambda one: one[1])]


def write_documents(
    texts: Iterable[str], tokenizer: Tokenizer, stream: Stream, folder: Path
) -> list[int]:
    """Write the tokens of documents; return how many characters each has.

    Args:
        texts: None of them empty.
        tokenizer: What cuts them.
        stream: With the tokens of spaces or without.
        folder: Where to; made when missing.
    """
    coder, chars = coder_for(tokenizer, stream), list[int]()
    size = max(tokenizer.vocabulary.values()) + 1
    facts: dict[str, Any] = {"tokenizer": {"vocabulary_size": size}, "num_tokens": 0}

    def coded() -> Iterator[Coded]:
        rest = iter(texts)
        while group := list(itertools.islice(rest, AT_ONCE)):
            chars.extend(map(len, group))
            found = coder.code(b"".join(START + text.encode() for text in group))
            facts["num_tokens"] += len(found.codes_T)  # `write_ids` writes facts last
            yield found

    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)
    write_ids(folder / IDS, coded(), facts)
    file = io.BytesIO()
    np.save(file, np.array(chars, np.int64), allow_pickle=False)
    write_atomic(folder / CHARS, file.getvalue())
    return chars


def read_together(
    config: RunConfig, boundary: Boundary, run: Run, team: Team, folder: Path
) -> tuple[Tokenizer, Text]:
    """Return tokenizer and text: the first process writes them, and the others open its files.

    Args:
        config: What to read.
        boundary: What it needs of a tokenizer.
        run: Told of progress.
        team: The processes.
        folder: Where this one keeps its text if it does not see what the first one wrote.

    Raises:
        UserError: They cannot be read or do not go together, or a machine with a disk of its own
            has others.
        WorkFailed: The disk is full, or another process is gone.
    """

    def load(folder: Path) -> tuple[Tokenizer, Text]:
        tokenizer = find_tokenizer(config, boundary, run, folder, legacy=is_legacy(folder))
        find_specials(tokenizer)  # refuses before the corpus is read, as the next one does
        check_tokenizer(boundary, tokenizer)
        return tokenizer, load_text(config, tokenizer, boundary.stream, run, folder)

    return load_on_all_ranks(load, config, run, team, folder)

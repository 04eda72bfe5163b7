"""Texts as bytes: a folder's files, WikiText-2, or the documentation strings of NumPy.

WikiText-2 is also there as numbered words. Shape letters: P words of a text, those that end lines
among them.
"""

from __future__ import annotations

import ast
import dataclasses
import hashlib
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.hub import load_split, version_of_split
from mlscale.core.data.source import Source
from mlscale.core.environment import version_of
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_input, track_inputs

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

SUFFIXES = frozenset({".txt", ".md"})
TEST_SHARE = 10
"""One byte in so many is for the test: the end of each file."""

PARTS = "train", "test"
WikiForm = Literal["raw", "tokens"]
"""WikiText-2 as written, or with rare words replaced by <unk>."""

HUB = "Salesforce/wikitext"
HUB_CONFIGS: dict[WikiForm, str] = {"raw": "wikitext-2-raw-v1", "tokens": "wikitext-2-v1"}
BLANK_LINE = " \n"
"""As WikiText-2's files have it; the hub has an empty row instead."""
UNKNOWN, END_OF_LINE = "<unk>", "<eos>"
MOST_WORDS = 40_000
"""Words that are known at most; WikiText-2's tokens files have about 33,000, its raw files more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TextSet:
    """Training and test text.

    Args:
        train: One item per file.
        test: The same.
        source: Where it was read from.
    """

    train: tuple[bytes, ...]
    test: tuple[bytes, ...]
    source: Source


def load_text(data_dir: Path | None) -> TextSet:
    """Return all .txt and .md files below a folder, else the documentation strings of NumPy.

    The last tenth of every file is the test's.

    Raises:
        UserError: There is no such file below it.
    """
    if data_dir is not None:
        track_input(data_dir, SUFFIXES)
        files = _files_below(data_dir, SUFFIXES)
        if not files:
            raise UserError(
                f"{data_dir} has no text files", f"files end in {', '.join(sorted(SUFFIXES))}"
            )
        return _with_test_tails(
            [_read(path) for path in files], name="text", origin=f"folder {data_dir}", licence=""
        )
    return _with_test_tails(
        numpy_docstrings(),
        name="documentation strings of NumPy",
        origin="package numpy",
        version=version_of("numpy") or "",
        licence="BSD-3-Clause",
    )


def load_wikitext2(data_dir: Path | None, prefer: WikiForm = "raw") -> TextSet:
    """Return WikiText-2 from a folder, else from the hub, the same bytes from both.

    Args:
        data_dir: Folder with `wiki.train.raw` and `wiki.test.raw`, or with `.tokens`.
        prefer: The form that is read where a folder has both, and from the hub.

    Raises:
        UserError: A file is missing, or the hub cannot be reached.

    Source: Merity, Xiong, Bradbury and Socher 2016 (arXiv 1609.07843).
    """
    version, form = "", prefer
    if data_dir is not None:
        form = _form_in(data_dir, prefer)
        track_inputs(_wiki_file(data_dir, part, form) for part in PARTS)
        train, test = (_read(_wiki_file(data_dir, part, form)) for part in PARTS)
        origin = f"folder {data_dir}"
    else:
        splits = [load_split(HUB, HUB_CONFIGS[form], part) for part in PARTS]
        train, test = map(_joined_rows, splits)
        origin, version = f"hub {HUB} {HUB_CONFIGS[form]}", version_of_split(splits[0])
    return _text_set(
        [train],
        [test],
        name=f"WikiText-2 ({form})",
        origin=origin,
        version=version,
        licence="CC-BY-SA-3.0 and GFDL",
    )


def numpy_docstrings() -> list[bytes]:
    """Return the documentation strings of NumPy's source files, tests left out, in sorted order.

    Files are parsed, not run, and those without documentation give nothing.
    """
    import numpy as np

    folder = Path(np.__file__).parent
    texts = []
    for path in _files_below(folder, frozenset({".py"})):
        if "tests" not in path.relative_to(folder).parts:
            text = "\n\n".join(docstrings(path.read_text(encoding="utf-8")))
            texts.append(text.encode())
    return [text for text in texts if text]


def docstrings(source: str) -> list[str]:
    """Return the documentation strings of a module, its classes and functions, as they stand."""
    documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, documented)]
    nodes.sort(key=lambda node: getattr(node, "lineno", 0))
    return [text for node in nodes if (text := ast.get_docstring(node))]


def _files_below(folder: Path, suffixes: frozenset[str]) -> list[Path]:
    """Return files by their path below `folder`, so that it does not matter where that lies."""
    found = (path for path in folder.rglob("*") if path.suffix.lower() in suffixes)
    return sorted(
        (path for path in found if path.is_file()),
        key=lambda path: path.relative_to(folder).as_posix(),
    )


def _form_in(folder: Path, prefer: WikiForm) -> WikiForm:
    """Return the form of WikiText-2 that a folder has whole."""
    forms: tuple[WikiForm, ...] = (prefer, "tokens" if prefer == "raw" else "raw")
    missing = {
        form: [path for part in PARTS if not (path := _wiki_file(folder, part, form)).is_file()]
        for form in forms
    }
    form = min(forms, key=lambda form: len(missing[form]))
    if missing[form]:
        raise UserError(
            f"{folder} has no {missing[form][0].name}",
            "--data-dir takes the unpacked folder of WikiText-2",
        )
    return form


def _wiki_file(folder: Path, part: str, form: WikiForm) -> Path:
    return folder / f"wiki.{part}.{form}"


def _joined_rows(split: Any) -> bytes:
    return "".join(row["text"] or BLANK_LINE for row in split).encode()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from error


def _with_test_tails(
    texts: Iterable[bytes], *, name: str, origin: str, version: str = "", licence: str
) -> TextSet:
    cuts = [(text, len(text) - len(text) // TEST_SHARE) for text in texts]
    return _text_set(
        [text[:cut] for text, cut in cuts],
        [text[cut:] for text, cut in cuts],
        name=name,
        origin=origin,
        version=version,
        licence=licence,
    )


def _text_set(
    train: Sequence[bytes],
    test: Sequence[bytes],
    *,
    name: str,
    origin: str,
    version: str,
    licence: str,
) -> TextSet:
    digest = hashlib.sha256()
    for text in (*train, *test):
        digest.update(len(text).to_bytes(8, "little") + text)
    source = Source(
        name=name,
        origin=origin,
        version=version,
        licence=licence,
        sha256=digest.hexdigest(),
        hashed="length and bytes of every training text, then of every test text",
    )
    return TextSet(train=tuple(train), test=tuple(test), source=source)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class WordSet:
    """Training and test text as words.

    Args:
        train_P: (P,) int32 places in the vocabulary.
        test_P: The same.
        vocabulary: <unk>, <eos> and the words of the training text, the most frequent first.
        source: Where it was read from.
    """

    train_P: NDArray[np.int32]
    test_P: NDArray[np.int32]
    vocabulary: tuple[str, ...]
    source: Source


def load_wikitext2_words(data_dir: Path | None, most: int = MOST_WORDS) -> WordSet:
    """Return WikiText-2 word by word from a folder, else from the hub.

    The tokens form is read where there is one, the raw form else, and split in the same way. In
    the raw form rare words stand as they are, so that many more are known, up to `most`.

    Args:
        data_dir: Folder with `wiki.train.tokens` and `wiki.test.tokens`, or with `.raw`.
        most: Words that are known at most, at least 2.

    Raises:
        UserError: A file is missing or not UTF-8, or the hub cannot be reached.
    """
    loaded = load_wikitext2(data_dir, "tokens")
    try:
        train, test = (b"".join(texts).decode() for texts in (loaded.train, loaded.test))
    except UnicodeDecodeError as error:
        raise UserError(
            f"{loaded.source.name} in the {loaded.source.origin} is not UTF-8: {error.reason} at "
            f"byte {error.start:,}"
        ) from error
    vocabulary = most_frequent(words_of(train), most)
    name = f"{loaded.source.name} split at white space, {len(vocabulary):,} words known"
    return WordSet(
        train_P=numbered(words_of(train), vocabulary),
        test_P=numbered(words_of(test), vocabulary),
        vocabulary=vocabulary,
        source=dataclasses.replace(loaded.source, name=name),
    )


def words_of(text: str) -> Iterator[str]:
    """Yield what white space separates, and <eos> at the end of every line, empty or not."""
    *lines, rest = text.split("\n")
    for line in lines:
        yield from line.split()
        yield END_OF_LINE
    if rest.split():  # a last line that nothing ends
        yield from rest.split()
        yield END_OF_LINE


def most_frequent(words: Iterator[str], most: int) -> tuple[str, ...]:
    """Return a vocabulary: <unk>, <eos>, then words by their number, equal ones by the alphabet.

    Args:
        words: Of the training text.
        most: Length of the vocabulary at most, at least 2.
    """
    counts = Counter(words)
    for word in (UNKNOWN, END_OF_LINE):
        del counts[word]
    ranked = sorted(counts, key=lambda word: (-counts[word], word))
    return (UNKNOWN, END_OF_LINE, *ranked[: most - 2])


def numbered(words: Iterator[str], vocabulary: tuple[str, ...]) -> NDArray[np.int32]:
    """Return (P,) places of words in a vocabulary, 0 for those outside of it."""
    places = {word: place for place, word in enumerate(vocabulary)}
    return np.fromiter((places.get(word, 0) for word in words), np.int32)

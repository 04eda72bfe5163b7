"""Byte-level text datasets: a directory of files, WikiText-2, or NumPy's docstrings.

WikiText-2 is also available as word IDs. Shape letters: P word tokens, including <eos>.
"""

from __future__ import annotations

import ast
import dataclasses
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.hub import get_split_version, load_hub_split
from mlscale.core.data.source import DataSource
from mlscale.core.data.splits import describe_files
from mlscale.core.data.text_files import detect_text_file
from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_input, track_inputs
from mlscale.core.system.encodings import UTF8_ENCODINGS
from mlscale.core.system.environment import get_package_version

TEXT_SUFFIXES = frozenset({".txt", ".md"})
TEST_SPLIT_DIVISOR = 10
"""The last 1/`TEST_SPLIT_DIVISOR` of each file's bytes goes to the test split."""

SPLIT_NAMES = "train", "test"
WikiTextVariant = Literal["raw", "tokens"]
"""WikiText-2 as raw text, or with rare words replaced by <unk>."""

HUB_DATASET_ID = "Salesforce/wikitext"
HUB_CONFIGS: dict[WikiTextVariant, str] = {"raw": "wikitext-2-raw-v1", "tokens": "wikitext-2-v1"}
WIKITEXT_BLANK_LINE = " \n"
"""A blank line in the WikiText-2 files. The Hub version has an empty row instead."""
UNK_TOKEN = "<unk>"  # noqa: S105
EOS_TOKEN = "<eos>"  # noqa: S105
MAX_VOCAB_SIZE = 40_000
"""Vocabulary size limit. The tokens variant has about 33,000 words, the raw variant more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TextDataset:
    """A byte-level text dataset with training and test splits.

    Args:
        train: Training text, one item per file.
        test: Test text, one item per file.
        source: Provenance of the data.
        notes: Messages about skipped files.
    """

    train: tuple[bytes, ...]
    test: tuple[bytes, ...]
    source: DataSource
    notes: tuple[str, ...] = ()


def load_text_dataset(data_dir: Path | None, *, to_utf8: bool = False) -> TextDataset:
    """Load all .txt and .md files under a directory or, by default, NumPy's docstrings.

    The test split is the directory's own, or else the last tenth of every file. A byte-level model
    reads the files as they are. For a tokenizer, `to_utf8` converts those in other encodings.

    Raises:
        UserError: The directory contains no text files, or a file cannot be converted.
    """
    if data_dir is not None:
        return _load_directory(data_dir, _read_as_utf8 if to_utf8 else _read)
    return _split_off_test_tails(
        collect_numpy_docstrings(),
        name="documentation strings of NumPy",
        origin="package numpy",
        version=get_package_version("numpy") or "",
        license_name="BSD-3-Clause",
    )


def _load_directory(root: Path, read: Callable[[Path], bytes]) -> TextDataset:
    from mlscale.core.data.corpus.directories import select_split_files

    track_input(root, TEXT_SUFFIXES)
    files = sorted(path.relative_to(root).as_posix() for path in root.rglob("*") if path.is_file())
    names = [name for name in files if Path(name).suffix.lower() in TEXT_SUFFIXES]
    suffixes = ", ".join(sorted(TEXT_SUFFIXES))
    if not names:
        raise UserError(f"no text files found in {root}", f"supported extensions: {suffixes}")
    train, notes = select_split_files(root, names, "train")
    texts = [read(root / name) for name in train]
    provenance = {
        "name": "text",
        "origin": f"folder {root.as_posix()}",
        "version": "",
        "license_name": "",
    }
    if train == names:
        dataset = _split_off_test_tails(texts, **provenance)
    else:
        test, _ = select_split_files(root, names, "held_out")
        dataset = _make_text_dataset(texts, [read(root / name) for name in test], **provenance)
    if skipped := sorted({*files} - {*names}):
        notes.append(f"{root}: skipped {describe_files(skipped)}; only {suffixes} files are read")
    return dataclasses.replace(dataset, notes=tuple(notes))


def load_wikitext2(data_dir: Path | None, prefer: WikiTextVariant = "raw") -> TextDataset:
    """Load WikiText-2 from a directory or, by default, the Hub. Both give the same bytes.

    Args:
        data_dir: Directory with `wiki.train.raw` and `wiki.test.raw`, or the `.tokens` files.
        prefer: Variant to load from the Hub, or from a directory that has both.

    Raises:
        UserError: A file is missing, or the Hub cannot be reached.

    Source: Merity, Xiong, Bradbury and Socher 2016 (arXiv 1609.07843).
    """
    version = ""
    variant = prefer
    if data_dir is not None:
        variant = _detect_variant(data_dir, prefer)
        track_inputs(_get_wikitext_path(data_dir, split, variant) for split in SPLIT_NAMES)
        train, test = (
            _read_as_utf8(_get_wikitext_path(data_dir, split, variant)) for split in SPLIT_NAMES
        )
        origin = f"folder {data_dir.as_posix()}"
    else:
        splits = [
            load_hub_split(HUB_DATASET_ID, HUB_CONFIGS[variant], split) for split in SPLIT_NAMES
        ]
        train, test = map(_join_rows, splits)
        origin = f"hub {HUB_DATASET_ID} {HUB_CONFIGS[variant]}"
        version = get_split_version(splits[0])
    return _make_text_dataset(
        [train],
        [test],
        name=f"WikiText-2 ({variant})",
        origin=origin,
        version=version,
        license_name="CC-BY-SA-3.0 and GFDL",
    )


def collect_numpy_docstrings() -> list[bytes]:
    """Collect the docstrings of NumPy's source files, excluding tests, in path order.

    The files are parsed, not imported. Files without docstrings are skipped.
    """
    import numpy as np

    folder = Path(np.__file__).parent
    texts = []
    for path in _list_files(folder, frozenset({".py"})):
        if "tests" not in path.relative_to(folder).parts:
            text = "\n\n".join(extract_docstrings(path.read_text(encoding="utf-8")))
            texts.append(text.encode())
    return [text for text in texts if text]


def extract_docstrings(source: str) -> list[str]:
    """Extract the module, class and function docstrings from Python source, in source order."""
    documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, documented)]
    nodes.sort(key=lambda node: getattr(node, "lineno", 0))
    return [text for node in nodes if (text := ast.get_docstring(node))]


def _list_files(folder: Path, suffixes: frozenset[str]) -> list[Path]:
    """List files recursively, sorted by relative path so that the order is reproducible."""
    matches = (path for path in folder.rglob("*") if path.suffix.lower() in suffixes)
    return sorted(
        (path for path in matches if path.is_file()),
        key=lambda path: path.relative_to(folder).as_posix(),
    )


def _detect_variant(folder: Path, prefer: WikiTextVariant) -> WikiTextVariant:
    """Return the WikiText-2 variant for which a directory has both splits."""
    variants: tuple[WikiTextVariant, ...] = (prefer, "tokens" if prefer == "raw" else "raw")
    missing = {
        variant: [
            path
            for split in SPLIT_NAMES
            if not (path := _get_wikitext_path(folder, split, variant)).is_file()
        ]
        for variant in variants
    }
    variant = min(variants, key=lambda variant: len(missing[variant]))
    if missing[variant]:
        raise UserError(
            f"{missing[variant][0].name} not found in {folder}",
            "set --data-dir to the extracted WikiText-2 directory",
        )
    return variant


def _get_wikitext_path(folder: Path, split: str, variant: WikiTextVariant) -> Path:
    return folder / f"wiki.{split}.{variant}"


def _join_rows(split: Any) -> bytes:
    return "".join(row["text"] or WIKITEXT_BLANK_LINE for row in split).encode()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from error


def _read_as_utf8(path: Path) -> bytes:
    file = detect_text_file(path)
    if file.encoding in UTF8_ENCODINGS:
        return _read(path)
    with file.open() as stream:
        return stream.read().encode()


def _split_off_test_tails(
    texts: Iterable[bytes], *, name: str, origin: str, version: str = "", license_name: str
) -> TextDataset:
    split_points = [(text, len(text) - len(text) // TEST_SPLIT_DIVISOR) for text in texts]
    return _make_text_dataset(
        [text[:offset] for text, offset in split_points],
        [text[offset:] for text, offset in split_points],
        name=name,
        origin=origin,
        version=version,
        license_name=license_name,
    )


def hash_splits(train: Sequence[bytes], test: Sequence[bytes]) -> str:
    """Return the SHA-256 in the `source` of a `TextDataset`."""
    digest = hashlib.sha256()
    for text in (*train, *test):
        digest.update(len(text).to_bytes(8, "little") + text)
    return digest.hexdigest()


def _make_text_dataset(
    train: Sequence[bytes],
    test: Sequence[bytes],
    *,
    name: str,
    origin: str,
    version: str,
    license_name: str,
) -> TextDataset:
    source = DataSource(
        name=name,
        origin=origin,
        version=version,
        license=license_name,
        sha256=hash_splits(train, test),
        hashed="length and bytes of every training text, then of every test text",
    )
    return TextDataset(train=tuple(train), test=tuple(test), source=source)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class WordDataset:
    """A word-level text dataset with training and test splits.

    Args:
        train_P: (P,) int32 word IDs of the training split.
        test_P: (P,) int32 word IDs of the test split.
        vocabulary: <unk>, <eos>, then the training words in descending order of frequency.
        source: Provenance of the data.
    """

    train_P: NDArray[np.int32]
    test_P: NDArray[np.int32]
    vocabulary: tuple[str, ...]
    source: DataSource


def load_wikitext2_words(
    data_dir: Path | None, max_vocab_size: int = MAX_VOCAB_SIZE
) -> WordDataset:
    """Load WikiText-2 as word IDs from a directory or, by default, from the Hub.

    The tokens variant is preferred. The raw variant is split in the same way, but it keeps rare
    words, so its vocabulary is much larger.

    Args:
        data_dir: Directory with `wiki.train.tokens` and `wiki.test.tokens`, or the `.raw` files.
        max_vocab_size: Maximum vocabulary size, at least 2.

    Raises:
        UserError: A file is missing or not UTF-8, or the Hub cannot be reached.
    """
    loaded = load_wikitext2(data_dir, "tokens")
    train, test = (b"".join(texts).decode() for texts in (loaded.train, loaded.test))
    vocabulary = build_vocabulary(iter_words(train), max_vocab_size)
    name = f"{loaded.source.name} split at white space, {len(vocabulary):,} words known"
    return WordDataset(
        train_P=encode_words(iter_words(train), vocabulary),
        test_P=encode_words(iter_words(test), vocabulary),
        vocabulary=vocabulary,
        source=dataclasses.replace(loaded.source, name=name),
    )


def iter_words(text: str) -> Iterator[str]:
    """Yield whitespace-separated words, with <eos> after every line, including empty lines."""
    *lines, rest = text.split("\n")
    for line in lines:
        yield from line.split()
        yield EOS_TOKEN
    if rest.split():  # The last line has no newline.
        yield from rest.split()
        yield EOS_TOKEN


def build_vocabulary(words: Iterator[str], max_size: int) -> tuple[str, ...]:
    """Build a vocabulary of at most `max_size` (at least 2) entries from the training words.

    <unk> and <eos> come first, then words by descending frequency, with ties in alphabetical order.
    """
    counts = Counter(words)
    for word in (UNK_TOKEN, EOS_TOKEN):
        del counts[word]
    ranked = sorted(counts, key=lambda word: (-counts[word], word))
    return (UNK_TOKEN, EOS_TOKEN, *ranked[: max_size - 2])


def encode_words(words: Iterator[str], vocabulary: tuple[str, ...]) -> NDArray[np.int32]:
    """Map words to their (P,) vocabulary IDs. Unknown words map to 0, the ID of <unk>."""
    word_ids = {word: index for index, word in enumerate(vocabulary)}
    return np.fromiter((word_ids.get(word, 0) for word in words), np.int32)

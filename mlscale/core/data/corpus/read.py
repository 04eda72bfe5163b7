"""Resolution of corpus arguments, and streaming of their text in blocks of whole lines."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.data.corpus.columns import detect_corpus_column
from mlscale.core.data.corpus.config import CorpusConfig, TextReadOptions
from mlscale.core.data.corpus.directories import CorpusListing, CorpusSplit, list_corpus_files
from mlscale.core.data.corpus.docstrings import (
    DOCSTRINGS_SPEC,
    find_packages,
    get_docstring_corpus_file,
)
from mlscale.core.data.corpus.formats import CorpusFileFormat, detect_file_format, has_records
from mlscale.core.data.corpus.records import (
    DEFAULT_TEXT_COLUMN,
    iter_hub_texts,
    iter_jsonl_texts,
    iter_line_blocks,
    iter_table_texts,
    iter_utf8_chunks,
    match_text_columns,
    open_text_table,
)
from mlscale.core.data.json_records import iter_json_lines
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.model_names import HUB_PREFIX
from mlscale.core.data.source import DataSource, describe_usage
from mlscale.core.data.splits import DatasetFiles
from mlscale.core.data.text_files import TextFile
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.runs.run import Run

TEXT_BLOCK_CHARS = 1 << 20


@dataclass(kw_only=True)
class Corpus:
    """Ordered collection of text sources that is streamed in blocks.

    Attributes:
        names: The corpus arguments as given.
        paths: Local files to read.
        hub: Hub dataset specs, read after the files.
        column: Name of the text column in records and tables.
        rules: Handling of invalid UTF-8 and overlong lines.
        origin: Provenance of the text, for the result.
        version: Versions of the packages that provided docstrings.
        license: License of the text, if known.
        notes: Messages about missing packages, and about skipped files and splits.
        unused: The skipped files of directories.
        has_held_out_split: Whether a directory also has a validation or test split.
        on_note: Called with each assumption made while detecting a file's format.
    """

    names: tuple[str, ...]
    paths: tuple[Path, ...]
    hub: tuple[str, ...] = ()
    column: str = DEFAULT_TEXT_COLUMN
    rules: TextReadOptions = field(default_factory=TextReadOptions)
    origin: str = ""
    version: str = ""
    license: str = ""
    notes: tuple[str, ...] = ()
    unused: tuple[Path, ...] = ()
    has_held_out_split: bool = False
    on_note: Callable[[str], None] = lambda _note: None

    def __post_init__(self) -> None:
        """Initialize the format cache, byte counter and hash."""
        self._formats: dict[Path, CorpusFileFormat] = {}
        self._columns: dict[str, str] = {}
        self._counts: dict[Path, Counter[str]] = {}
        self.num_bytes = 0
        self._digest = hashlib.sha256()

    def iter_blocks(
        self, on_progress: Callable[[float, float | None, str], None], *, mark_records: bool = False
    ) -> Iterator[str]:
        """Yield the text in blocks of whole lines, counting and hashing its bytes.

        `on_progress` receives the bytes read, the total (None if Hub datasets are included), and a
        status text. With `mark_records`, each record is one block between two empty ones.

        Raises:
            UserError: A source is unreadable or is not text.
        """
        sizes = [path.stat().st_size for path in self.paths]
        total = None if self.hub else float(sum(sizes))
        offset = 0
        self.num_bytes = 0
        self._digest = hashlib.sha256()
        to_blocks = _mark_records if mark_records else _join_into_blocks
        for path, size in zip(self.paths, sizes, strict=True):

            def on_bytes_read(
                num_read: int, offset: int = offset, size: int = size, name: str = path.name
            ) -> None:
                on_progress(offset + min(num_read, size), total, f"bytes read, {name}")

            texts = self._read_texts(path, on_bytes_read)
            is_text = self.get_format(path).kind == "text"
            yield from map(self._track_block, texts if is_text else to_blocks(texts))
            offset += size
            on_progress(offset, total, f"bytes read, {path.name}")
        for spec in self.hub:
            for block in to_blocks(iter_hub_texts(spec, self.column)):
                yield self._track_block(block)
                on_progress(self.num_bytes, None, f"bytes of text read, {spec}")

    def iter_sources(self) -> Iterator[tuple[Iterator[str], bool]]:
        """Yield the texts of each file or Hub dataset, and whether they are records.

        Records are unchanged, and plain text comes in blocks of lines.

        Raises:
            UserError: A source is unreadable or is not text.
        """
        for path in self.paths:
            yield self._read_texts(path, lambda _: None), self.get_format(path).kind != "text"
        for spec in self.hub:
            yield iter_hub_texts(spec, self.column), True

    def iter_texts(self) -> Iterator[tuple[str, bool]]:
        """Yield each text of `iter_sources`, and whether it is a record."""
        for texts, are_records in self.iter_sources():
            yield from ((text, are_records) for text in texts)

    def source(self) -> DataSource:
        """Return the corpus's provenance and hash; valid after `iter_blocks` has been consumed."""
        return DataSource(
            name=", ".join(self.names),
            origin=self.origin,
            version=self.version,
            license=self.license,
            sha256=self._digest.hexdigest(),
            hashed="the text in UTF-8, in the order of reading",
        )

    def describe_usage(self) -> dict[str, Any]:
        """Return the files, the role of each column and the numbers of records read so far."""
        paths = [] if self.origin == "packages" else list(self.paths)
        for path in paths:
            self.get_format(path)
        counts = sum(self._counts.values(), Counter[str]())
        return describe_usage(
            DatasetFiles({"train": paths}, list(self.unused)), self._columns, counts
        )

    def get_format(self, path: Path) -> CorpusFileFormat:
        """Return a file's format, detecting it on first use.

        Raises:
            UserError: The file is unreadable or binary, or is not valid in its encoding.
        """
        if path not in self._formats:
            self._formats[path] = detect_file_format(path, self.rules.errors)
            for note in self._formats[path].notes:
                self.on_note(note)
            self._add_columns(path, self._formats[path])
        return self._formats[path]

    def _add_columns(self, path: Path, form: CorpusFileFormat) -> None:
        """Record the columns of a table or of a file's first record, and note new unused ones."""
        names: Iterable[str] = ()
        if form.kind == "table":
            with open_text_table(path, self.column, self.rules.errors) as table:
                names = table.names
        elif form.kind == "records":
            file = TextFile(path, str(path), form.encoding, errors=self.rules.errors)
            names = next((record for _, record in iter_json_lines(file)), ())
        text, *pairs = match_text_columns(self.column, list(names))
        used = {text: "text", **dict.fromkeys(pairs, "pair")}
        roles = {name: used.get(name, "unused") for name in names if name}
        if "text" not in roles.values():  # reading the file reports the missing column
            return
        if new := [name for name in roles if roles[name] == "unused" and name not in self._columns]:
            self.on_note(f"{path}: unused columns: {', '.join(map(repr, new))}")
        self._columns |= roles

    def _count_records(self, path: Path, texts: Iterable[str]) -> Iterator[str]:
        counts = self._counts[path] = Counter()
        for text in texts:
            counts["train" if text else "skipped"] += 1
            if text:
                yield text

    def _track_block(self, block: str) -> str:
        data = block.encode()
        self.num_bytes += len(data)
        self._digest.update(data)
        return block

    def _read_texts(self, path: Path, on_progress: Callable[[int], None]) -> Iterator[str]:
        form = self.get_format(path)
        if form.kind == "table":
            texts = iter_table_texts(
                path, self.column, self.rules.errors, on_progress, keep_empty=True
            )
            return self._count_records(path, texts)
        file = TextFile(path, str(path), form.encoding, errors=self.rules.errors)
        if form.kind == "records":
            texts = iter_jsonl_texts(file, self.column, on_progress, keep_empty=True)
            return self._count_records(path, texts)
        return iter_line_blocks(iter_utf8_chunks(file, on_progress), self.rules, file.name)


def _mark_records(texts: Iterable[str]) -> Iterator[str]:
    yield ""
    for text in texts:
        yield text if text.endswith("\n") else f"{text}\n"
        yield ""


def _join_into_blocks(texts: Iterable[str]) -> Iterator[str]:
    """Join texts into blocks, terminating each text with a newline."""
    buffer: list[str] = []
    size = 0
    for text in texts:
        buffer.append(text if text.endswith("\n") else f"{text}\n")
        size += len(text)
        if size >= TEXT_BLOCK_CHARS:
            yield "".join(buffer)
            buffer = []
            size = 0
    if buffer:
        yield "".join(buffer)


def open_configured_corpus(
    config: CorpusConfig, run: Run, split: CorpusSplit = "train", preferred_column: str = ""
) -> Corpus:
    """Open the corpus named by a config, reporting progress and notes to the run.

    See `open_corpus` for `split` and `preferred_column`.

    Raises:
        UserError: A corpus source does not exist.
    """
    corpus = open_corpus(
        config.corpus,
        rules=config.rules,
        column=config.text_column,
        preferred_column=preferred_column,
        split=split,
        on_progress=lambda num_read, total: run.reporter.progress(
            num_read, total, f"read {num_read:,} source files"
        ),
    )
    corpus.on_note = run.note
    for note in corpus.notes:
        run.note(note)
    return corpus


def names_corpus_column(config: CorpusConfig) -> bool:
    """Return whether `--text-column` is given for a corpus that has columns."""
    if not config.text_column or not config.corpus:
        return False
    corpus = open_corpus(config.corpus, rules=config.rules, column=config.text_column)
    return bool(corpus.hub) or any(map(has_records, corpus.paths))


def open_corpus(
    names: Sequence[str],
    *,
    rules: TextReadOptions | None = None,
    column: str = "",
    preferred_column: str = "",
    suggests_answers: bool = False,
    split: CorpusSplit = "train",
    on_progress: Callable[[int, int], None] | None = None,
) -> Corpus:
    """Resolve corpus arguments to a `Corpus` without reading its text.

    Args:
        names: Files, directories, patterns, `hf:...` datasets or `docstrings[:PACKAGE,...]` (the
            default).
        rules: Handling of invalid UTF-8 and overlong lines.
        column: Name of the text column in records and tables. Default: detected.
        preferred_column: The column that is detected if it exists, e.g. that of the training data.
        suggests_answers: See `ColumnSelection`.
        split: The files to read from a directory with several splits.
        on_progress: Called with the number of source files scanned for docstrings and the total.

    Raises:
        UserError: A corpus source does not exist.
    """
    specs = tuple(names) or (DOCSTRINGS_SPEC,)
    rules = rules or TextReadOptions()
    paths: list[Path] = []
    hub: list[str] = []
    versions: list[str] = []
    notes: list[str] = []
    listings: list[CorpusListing] = []
    for name in specs:
        if name.startswith(HUB_PREFIX):
            hub.append(name)
        elif name == DOCSTRINGS_SPEC or name.startswith(f"{DOCSTRINGS_SPEC}:"):
            packages = find_packages(name)
            paths.append(
                get_docstring_corpus_file(packages, on_progress or (lambda _done, _all: None))
            )
            versions.append(packages.describe())
            track_digest(f"the corpus {name}", packages.describe())
            if packages.missing:
                notes.append(
                    f"skipped packages that are not installed: {', '.join(packages.missing)}"
                )
        else:
            known_column = column.partition(",")[0] or DEFAULT_TEXT_COLUMN
            listing = list_corpus_files(Path(name), known_column, split, rules.errors)
            listings.append(listing)
            paths += listing.files
            notes += listing.notes
    if not column:
        preferred = tuple(filter(None, preferred_column.split(",")))
        selection = ColumnSelection(preferred=preferred, suggests_answers=suggests_answers)
        column, warnings = detect_corpus_column(paths, hub, rules.errors, selection)
        notes += warnings
        if not warnings and column.lower() != DEFAULT_TEXT_COLUMN:
            notes.append(f"reading texts from {column}; use --text-column to choose another")
    elif column != DEFAULT_TEXT_COLUMN and not hub and not any(map(has_records, paths)):
        notes.append(f"--text-column is not used for {', '.join(specs)}, which is plain text")
    return Corpus(
        names=specs if names else ("documentation strings of installed packages",),
        paths=tuple(paths),
        hub=tuple(hub),
        column=column,
        rules=rules,
        origin="packages" if versions and len(versions) == len(specs) else ", ".join(specs),
        version="; ".join(versions),
        license="each package's own" if versions else "",
        notes=tuple(notes),
        unused=tuple(path for listing in listings for path in listing.unused),
        has_held_out_split=any(listing.has_held_out_split for listing in listings),
    )

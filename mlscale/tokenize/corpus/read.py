"""A corpus named on the command line, as blocks of whole lines of text."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.data.hub import PREFIX
from mlscale.core.data.json_records import is_by_line
from mlscale.core.data.source import Source
from mlscale.core.data.text_files import PACKED, TextFile, find_text, is_packed
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_digest, track_inputs
from mlscale.tokenize.corpus.config import Rules
from mlscale.tokenize.corpus.docstrings import SPEC, cached_docstrings, find_packages
from mlscale.tokenize.corpus.records import (
    COLUMN,
    UTF8,
    chunks_of,
    hub_texts,
    line_texts,
    table_texts,
    whole_lines,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from mlscale.core.runs import Run
    from mlscale.tokenize.corpus.config import CorpusConfig, Errors

TEXT_SUFFIXES = frozenset({".txt", ".md", ".text"})
RECORD_SUFFIXES = frozenset({".jsonl", ".ndjson", ".json"})
"""Of JSON lines; that of C4 is .json.gz."""
TABLE_SUFFIXES = frozenset({".csv", ".tsv", ".tab"})
BINARY_SUFFIXES = frozenset({".parquet", ".xlsx"})
ONE_BYTE = (*UTF8, "cp1252")
"""Encodings in which the byte of a line's end is nothing else, so that files can be divided."""
SMALL_BYTES = 1 << 16
IN_FOLDERS = TEXT_SUFFIXES | {".jsonl", ".ndjson", ".parquet"}
"""Other tables beside texts are settings and labels, most often: they are read when named."""
BLOCK_CHARS = 1 << 20


@dataclass(frozen=True, slots=True)
class FileForm:
    """How a file is read.

    Args:
        kind: "records" for a JSON object a line, which can be read from any line on; "table" for
            all else that has columns.
        encoding: As Python names it, "" for a table, which tells it itself.
        is_packed: Whether it has to be unpacked.
        notes: What was assumed, in plain words.
    """

    kind: Literal["text", "records", "table"]
    encoding: str = ""
    is_packed: bool = False
    notes: tuple[str, ...] = ()


def suffix_of(path: Path) -> str:
    """Return the suffix that tells what a file holds, that of packing taken off."""
    inner = path.with_suffix("") if path.suffix.lower() in PACKED else path
    return inner.suffix.lower()


def find_form(path: Path, errors: Errors = "strict") -> FileForm:
    """Return how a file is read, for which text is looked through once.

    Args:
        path: Of the file.
        errors: "replace" where bytes that are no UTF-8 become U+FFFD, not another encoding.

    Raises:
        UserError: It cannot be read, is no text, or its encoding cannot be told.
    """
    suffix = suffix_of(path)
    if suffix in BINARY_SUFFIXES:
        return FileForm("table")
    is_text = suffix not in RECORD_SUFFIXES | TABLE_SUFFIXES
    if is_text and _is_small_utf8(path):
        return FileForm("text", "utf-8")
    found = find_text(path, errors=errors)
    if is_text or (suffix in RECORD_SUFFIXES and is_by_line(found)):
        kind: Literal["text", "records"] = "text" if is_text else "records"
        return FileForm(kind, found.encoding, is_packed(path), found.notes)
    return FileForm("table", notes=found.notes)


def _is_small_utf8(path: Path) -> bool:
    """Say whether a file is plain text, as most of thousands of small files are, at one glance."""
    try:
        with path.open("rb") as file:
            head = file.read(SMALL_BYTES)
        head.decode()
    except (OSError, ValueError):  # `find_text` says what is wrong
        return False
    return len(head) < SMALL_BYTES and b"\0" not in head


@dataclass(kw_only=True)
class Corpus:
    """Texts in a fixed order.

    Args:
        names: What was asked for.
        paths: Files to read.
        hub: Sets of the hub to read after them.
        column: Where records have their text.
        rules: What text has to be like.
        origin: Where it comes from, for the result.
        version: Of the packages it comes from.
        licence: As far as it is known.
        notes: What was found missing, in plain words.
        tell: Called with what is assumed of a file once it is looked at.
    """

    names: tuple[str, ...]
    paths: tuple[Path, ...]
    hub: tuple[str, ...] = ()
    column: str = COLUMN
    rules: Rules = field(default_factory=Rules)
    origin: str = ""
    version: str = ""
    licence: str = ""
    notes: tuple[str, ...] = ()
    tell: Callable[[str], None] = lambda _note: None

    def __post_init__(self) -> None:
        """Start with nothing read."""
        self._forms: dict[Path, FileForm] = {}
        self.num_bytes = 0
        self._digest = hashlib.sha256()

    def blocks(self, tell: Callable[[float, float | None, str], None]) -> Iterator[str]:
        """Yield the text in blocks of whole lines, and count and hash its bytes on the way.

        Args:
            tell: Called with the bytes read of the files, how many there are (None where sets of
                the hub are read too), and what is read.

        Raises:
            UserError: Something cannot be read or is no text.
        """
        sizes = [path.stat().st_size for path in self.paths]
        total, before = (None if self.hub else float(sum(sizes))), 0
        self.num_bytes, self._digest = 0, hashlib.sha256()
        for path, size in zip(self.paths, sizes, strict=True):

            def told(
                done: int, before: int = before, size: int = size, name: str = path.name
            ) -> None:
                tell(before + min(done, size), total, f"bytes read, {name}")

            yield from map(self._seen, self._of_file(path, told))
            before += size
            tell(before, total, f"bytes read, {path.name}")
        for spec in self.hub:
            for block in _joined(hub_texts(spec, self.column)):
                yield self._seen(block)
                tell(self.num_bytes, None, f"bytes of text read, {spec}")

    def source(self) -> Source:
        """Return what was read, once it was."""
        return Source(
            name=", ".join(self.names),
            origin=self.origin,
            version=self.version,
            licence=self.licence,
            sha256=self._digest.hexdigest(),
            hashed="the text in UTF-8, in the order of reading",
        )

    def form(self, path: Path) -> FileForm:
        """Return how a file is read.

        Raises:
            UserError: It cannot be read, is no text, or its encoding cannot be told.
        """
        if path not in self._forms:
            self._forms[path] = find_form(path, self.rules.errors)
            for note in self._forms[path].notes:
                self.tell(note)
        return self._forms[path]

    def _seen(self, block: str) -> str:
        data = block.encode()
        self.num_bytes += len(data)
        self._digest.update(data)
        return block

    def _of_file(self, path: Path, told: Callable[[int], None]) -> Iterator[str]:
        form = self.form(path)
        if form.kind == "table":
            return _joined(table_texts(path, self.column, self.rules.errors, told))
        file = TextFile(path, str(path), form.encoding, errors=self.rules.errors)
        if form.kind == "records":
            return _joined(line_texts(file, self.column, told))
        return whole_lines(chunks_of(file, told), self.rules, file.name)


def _joined(texts: Iterable[str]) -> Iterator[str]:
    """Yield texts together, each ended by a newline."""
    held: list[str] = []
    size = 0
    for text in texts:
        held.append(text if text.endswith("\n") else f"{text}\n")
        size += len(text)
        if size >= BLOCK_CHARS:
            yield "".join(held)
            held, size = [], 0
    if held:
        yield "".join(held)


def corpus_of(config: CorpusConfig, run: Run) -> Corpus:
    """Return the corpus that settings name; a note names what was found missing.

    Raises:
        UserError: There is no such thing.
    """
    corpus = open_corpus(
        config.corpus,
        rules=config.rules,
        column=config.column,
        collecting=lambda done, total: run.reporter.progress(done, total, "sources read"),
    )
    corpus.tell = run.note
    for note in corpus.notes:
        run.note(note)
    return corpus


def open_corpus(
    names: Sequence[str],
    *,
    rules: Rules | None = None,
    column: str = COLUMN,
    collecting: Callable[[int, int], None] | None = None,
) -> Corpus:
    """Return the corpus that names stand for, none of it read yet.

    Args:
        names: Files, folders, `hf:...` sets; `docstrings[:PACKAGE,...]`, which no name stands for.
        rules: What text has to be like.
        column: Where records have their text.
        collecting: Called with how many source files with documentation strings were read, of how
            many.

    Raises:
        UserError: There is no such thing.
    """
    wanted = tuple(names) or (SPEC,)
    paths: list[Path] = []
    hub: list[str] = []
    versions: list[str] = []
    notes: list[str] = []
    local_names: list[str] = []
    for name in wanted:
        if name.startswith(PREFIX):
            hub.append(name)
        elif name == SPEC or name.startswith(f"{SPEC}:"):
            packages = find_packages(name)
            paths.append(cached_docstrings(packages, collecting or (lambda _done, _all: None)))
            versions.append(packages.sentence())
            track_digest(f"the corpus {name}", packages.sentence())
            if packages.missing:
                notes.append(f"not installed, so not read: {', '.join(packages.missing)}")
        else:
            paths += _files_at(Path(name))
            local_names.append(name)
    track_inputs(local_names, IN_FOLDERS)
    return Corpus(
        names=wanted if names else ("documentation strings of installed packages",),
        paths=tuple(paths),
        hub=tuple(hub),
        column=column,
        rules=rules or Rules(),
        origin="packages" if versions and len(versions) == len(wanted) else ", ".join(wanted),
        version="; ".join(versions),
        licence="each package's own" if versions else "",
        notes=tuple(notes),
    )


def _files_at(path: Path) -> list[Path]:
    """Return a file, or those below a folder whose names say that they hold text.

    Raises:
        UserError: There is none.
    """
    if path.is_file():
        return [path]
    if not path.is_dir():
        raise UserError(
            f"{path}: no such file or folder",
            "a corpus is files, folders, hf:NAME, or nothing for the text of installed packages",
        )
    found = (one for one in path.rglob("*") if one.is_file() and _is_read(one))
    files = [
        one
        for one in found
        if not any(part.startswith(".") for part in one.relative_to(path).parts)
    ]
    if not files:
        raise UserError(
            f"{path} has no text files",
            f"files end in {', '.join(sorted(IN_FOLDERS))}, .gz",
        )
    return sorted(files, key=lambda one: one.relative_to(path).as_posix())


def _is_read(path: Path) -> bool:
    """Say whether a folder's file is text by its name; .json is when packed, as C4 is."""
    suffix = suffix_of(path)
    return suffix in IN_FOLDERS or (suffix == ".json" and suffix != path.suffix.lower())

"""Memory-mapped reading of token ID files, the training data of `mlscale pretrain`.

Shape suffixes: T tokens; W tokens in a window; D documents.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.settings_files import parse_json
from mlscale.core.errors import UserError, summarize_error
from mlscale.tokenize.encoding.outputs import (
    DOCUMENTS_SUFFIX,
    ID_FILE_SCHEMA,
    IDS_SUFFIX,
    TOKENS_PER_FLAG_BYTE,
    WORDS_SUFFIX,
    append_suffix,
    has_word_boundaries,
)
from mlscale.tokenize.encoding.writing import compute_document_word_indices

RUN_ENCODE_COMMAND_HINT = (
    "create it with `mlscale tokenize encode FILE --tokenizer DIR --out ids.bin`"
)


@dataclass(frozen=True, slots=True)
class TokenWindow:
    """Contiguous range of tokens, with their document and word indices.

    Attributes:
        ids_W: (W,) token IDs.
        document_W: (W,) index of each token's document in the whole file.
        word_W: (W,) index of each token's word, counted from the start of its document or of the
            window; -1 for whitespace. A word that the window truncates starts at the window's edge.
            None if the file was encoded with `--no-words`.
        in_word_W: (W,) position of each token within its word; -1 for whitespace. None if the file
            was encoded with `--no-words`.
    """

    ids_W: NDArray[np.unsignedinteger]
    document_W: NDArray[np.int64]
    word_W: NDArray[np.int64] | None
    in_word_W: NDArray[np.int64] | None

    @property
    def start_W(self) -> NDArray[np.bool_]:  # noqa: N802 - a shape suffix
        """(W,) mask of the tokens that start a word.

        Raises:
            UserError: The file was encoded with `--no-words`.
        """
        if self.in_word_W is None:
            raise UserError(
                "these token IDs have no word boundaries", "encode the corpus without --no-words"
            )
        starts: NDArray[np.bool_] = self.in_word_W == 0
        return starts


@dataclass(frozen=True)
class TokenIdFile:
    """Memory-mapped token IDs of concatenated documents, as returned by `open_ids`.

    Attributes:
        facts: Metadata from `ids.json`.
        ids_T: (T,) token IDs, read from disk on access.
        begin_D: (D,) token offset at which each document starts.
        word_bits: Packed word flags, two bits per token; empty if encoded with `--no-words`.
    """

    facts: dict[str, Any]
    ids_T: NDArray[np.unsignedinteger]
    begin_D: NDArray[np.int64]
    word_bits: NDArray[np.uint8]

    def __len__(self) -> int:
        return len(self.ids_T)

    @cached_property
    def end_D(self) -> NDArray[np.int64]:  # noqa: N802 - a shape suffix
        """(D,) token offset at which each document ends."""
        return np.append(self.begin_D[1:], len(self.ids_T))

    def document(self, number: int) -> TokenWindow:
        """Return the tokens of the document with the given zero-based index."""
        return self.window(int(self.begin_D[number]), int(self.end_D[number]))

    def window(self, begin: int, end: int) -> TokenWindow:
        """Return the tokens in the range [begin, end), truncated at the end of the file."""
        end = min(end, len(self.ids_T))
        first, last = np.searchsorted(self.begin_D, [begin, end - 1], side="right") - 1
        edges = np.maximum(self.begin_D[first : last + 1] - begin, 0)
        word_W = in_word_W = None
        if has_word_boundaries(self.facts):
            starts_W, has_word_W = self._read_word_flags(begin, end)
            starts_W[np.flatnonzero(has_word_W)[:1]] = True
            word_W, in_word_W = compute_document_word_indices(starts_W, has_word_W, edges)
        return TokenWindow(
            ids_W=np.array(self.ids_T[begin:end]),
            document_W=np.repeat(np.arange(first, last + 1), np.diff(edges, append=end - begin)),
            word_W=word_W,
            in_word_W=in_word_W,
        )

    def _read_word_flags(self, begin: int, end: int) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        first = begin // TOKENS_PER_FLAG_BYTE
        packed = self.word_bits[first : -(-end // TOKENS_PER_FLAG_BYTE)]
        bits = np.unpackbits(packed).astype(bool).reshape(-1, 2)
        starts_W, has_word_W = bits[begin - first * TOKENS_PER_FLAG_BYTE :][: end - begin].T.copy()
        return starts_W, has_word_W


def open_ids(path: Path | str) -> TokenIdFile:
    """Memory-map the token IDs written by `mlscale tokenize encode`.

    Args:
        path: The ID file (e.g. `ids.bin`), or the run directory that contains it.

    Raises:
        UserError: The files are missing, corrupt or truncated.

    Example:
        >>> from pathlib import Path
        >>> from mlscale.tokenize import open_ids
        >>> _ = Path("corpus.txt").write_text("hello world")
        >>> bert = "google-bert/bert-base-uncased"
        >>> result = mlscale.run("tokenize.encode", corpus="corpus.txt", tokenizer=bert)
        >>> open_ids(result.path).window(0, 2).ids_W.tolist()
        [7592, 2088]
    """
    file = Path(path)
    target = file / "ids" if file.is_dir() else file.with_suffix("")
    description = append_suffix(target, ".json")
    try:
        metadata = parse_json(description.read_text(encoding="utf-8"))
        if not isinstance(metadata, dict) or metadata.get("schema") != ID_FILE_SCHEMA:
            raise ValueError(f"expected schema {ID_FILE_SCHEMA} for token ID metadata")
        ids_path = append_suffix(target, IDS_SUFFIX)
        ids = _memmap(ids_path, metadata["dtype"])
        words = np.zeros(0, np.uint8)
        if has_word_boundaries(metadata):
            words = _memmap(append_suffix(target, WORDS_SUFFIX), "u1")
        documents = _memmap(append_suffix(target, DOCUMENTS_SUFFIX), "<i8")
    except FileNotFoundError as error:
        raise UserError(
            f"token ID file not found: {error.filename}", RUN_ENCODE_COMMAND_HINT
        ) from None
    except (OSError, ValueError, KeyError) as error:
        raise UserError(
            f"invalid token ID metadata in {description}: {summarize_error(error)}",
            RUN_ENCODE_COMMAND_HINT,
        ) from error
    if len(ids) != metadata["num_tokens"]:
        raise UserError(
            f"{ids_path} has {len(ids):,} token IDs; expected {metadata['num_tokens']:,}",
            RUN_ENCODE_COMMAND_HINT,
        )
    return TokenIdFile(metadata, ids, documents, words)


def _memmap(path: Path, dtype: str) -> NDArray[Any]:
    """Memory-map a file as an array, handling empty files, which cannot be mapped."""
    return np.memmap(path, dtype, "r") if path.stat().st_size else np.zeros(0, dtype)

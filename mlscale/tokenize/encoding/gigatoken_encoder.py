"""Bulk encoding with the optional gigatoken library, which returns token IDs but no words.

gigatoken is given only tokenizers and texts for which it agrees with `tokenizers`. It gets the
vocabulary from memory, so it never accesses the network.

gigatoken leaves a document to one of the caches, with the same IDs at a lower speed, if it
contains:

- An unassigned Unicode character, such as U+0378.
- Text that an NFC tokenizer would normalize, such as `e` followed by a combining accent.
- An added token with `lstrip`, `rstrip` or `single_word`, such as a `<mask>` that absorbs the
  preceding space.
- Any added token, if only some of the tokenizer's added tokens are `normalized`.

Shape suffixes: T tokens; S texts that start in a batch; M multibyte characters.
"""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.resources.allocator import get_private_memory
from mlscale.tokenize.encoding.added_tokens import compile_added_token_pattern
from mlscale.tokenize.encoding.pre_token_encoder import SEPARATOR_TOKEN
from mlscale.tokenize.encoding.token_codes import TOKEN_ID_SHIFT, BulkEncoder, TokenCodes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE, decode_multibyte_chars, match_chars
from mlscale.tokenize.tokenizer.pipelines import identify_pipeline
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.vocabulary import get_byte_alphabet

MAX_CACHE_BYTES = 200_000_000
"""gigatoken's cache is unbounded, so its tokenizer is rebuilt when the cache reaches this size."""
CACHE_BYTES_PER_TEXT_BYTE = 6
"""Estimate for text with few repeated words, on systems that do not report resident memory."""
UNCLASSIFIED, ASSIGNED, UNASSIGNED = range(3)


def supports_gigatoken(tokenizer: Tokenizer) -> bool:
    """Return whether gigatoken is installed and implements the tokenizer exactly."""
    model: Any = tokenizer.backend.model
    return (
        identify_pipeline(tokenizer) in ("gpt2", "llama3", "qwen2")
        and tokenizer.kind == "bpe"
        and not (model.continuing_subword_prefix or model.end_of_word_suffix or model.byte_fallback)
        and all(model.token_to_id(char) is not None for char in get_byte_alphabet())
        and find_spec("gigatoken") is not None
    )


class GigatokenEncoder:
    """Bulk encoder for byte-level BPE. Its token codes have no word flags.

    Three kinds of text go to the encoder that `make_fallback` builds: text with characters that
    only some Unicode versions assign, text that the normalizer may change, and text with added
    tokens whose matching depends on their options.

    Raises:
        ValueError: gigatoken cannot load the tokenizer, or could apply its merges differently.
    """

    def __init__(self, tokenizer: Tokenizer, make_fallback: Callable[[], BulkEncoder]) -> None:
        self._get_fallback = cache(make_fallback)
        self._normalizes = tokenizer.backend.normalizer is not None
        self._char_states = np.zeros(0x110000, np.uint8)
        path = tokenizer.path
        spec = json.loads(
            path.read_bytes() if path and path.is_file() else tokenizer.backend.to_str()
        )
        merges = [
            pair if isinstance(pair, str) else tuple(pair) for pair in spec["model"]["merges"]
        ]
        if len(set(merges)) < len(merges):
            raise ValueError("gigatoken and tokenizers rank a repeated merge differently")
        if len(steps := spec["pre_tokenizer"].get("pretokenizers", ())) == 1:
            spec["pre_tokenizer"] = steps[0]  # gigatoken rejects a sequence without a pattern
        added = [
            {**token.__getstate__(), "id": token_id}
            for token_id, token in sorted(tokenizer.backend.get_added_tokens_decoder().items())
        ]
        is_mixed = len({token["normalized"] for token in added}) > 1
        excluded = [
            token["content"]
            for token in added
            if is_mixed or token["lstrip"] or token["rstrip"] or token["single_word"]
        ]
        if self._normalizes and not all(t["content"].isascii() for t in added if t["normalized"]):
            raise ValueError("the normalizer may change an added token")
        self._excluded_pattern = compile_added_token_pattern(excluded) if excluded else None
        self._separator_id = max(tokenizer.vocabulary.values()) + 1
        options = dict.fromkeys(("lstrip", "rstrip", "single_word", "normalized"), False)
        separator = {"id": self._separator_id, "content": SEPARATOR_TOKEN, "special": True}
        spec["added_tokens"] = [{**token, **options} for token in (*added, separator)]
        self._spec = json.dumps({**spec, "normalizer": None})
        self._load()

    def _load(self) -> None:
        import gigatoken

        self._backend = None  # free the cache first
        self._cache_bytes = 0
        try:
            self._backend = gigatoken.Tokenizer.from_json(self._spec)
        except Exception as error:
            raise ValueError(str(error)) from error

    def encode_bytes(self, data: bytes) -> TokenCodes:
        """Encode a batch of UTF-8 texts, each prefixed with the text start byte.

        The first text may instead continue one from the previous call, from a space.
        """
        if self._cache_bytes > MAX_CACHE_BYTES:
            self._load()
        excluded = self._find_excluded_texts(data)
        if not excluded:
            return self._encode(data)
        first, *rest = data.split(TEXT_START_BYTE)
        texts = [first, *(TEXT_START_BYTE + text for text in rest)]
        other = self._get_fallback().encode_bytes(b"".join(texts[index] for index in excluded))
        for index in excluded:
            texts[index] = TEXT_START_BYTE if index else b""
        encoded = self._encode(b"".join(texts))

        # Insert the fallback's tokens into the texts that were emptied.
        other_starts = other.starts_S if excluded[0] else np.append(0, other.starts_S)
        inserted = np.zeros(len(texts), np.int64)
        inserted[excluded] = np.diff(other_starts, append=len(other.codes_T))
        positions = np.repeat(np.append(0, encoded.starts_S), inserted)
        return TokenCodes(
            np.insert(encoded.codes_T, positions, other.ids() << TOKEN_ID_SHIFT),
            encoded.starts_S + np.cumsum(inserted)[:-1],
        )

    def _encode(self, data: bytes) -> TokenCodes:
        # `encode_batch` would need the slow import of Awkward Array.
        backend: Any = self._backend
        text = data.replace(TEXT_START_BYTE, SEPARATOR_TOKEN.encode())
        before = get_private_memory()
        ids_T = backend.encode(text)
        growth = get_private_memory() - before if before else CACHE_BYTES_PER_TEXT_BYTE * len(text)
        self._cache_bytes += growth
        is_separator_T = ids_T == self._separator_id
        separator_S = np.flatnonzero(is_separator_T)
        codes_T = ids_T[~is_separator_T]
        codes_T <<= TOKEN_ID_SHIFT
        return TokenCodes(codes_T, separator_S - np.arange(len(separator_S)))

    def _find_excluded_texts(self, data: bytes) -> list[int]:
        """Return the indices of the texts for the fallback; 0 is the continued text."""
        text_N = np.frombuffer(data, np.uint8)
        at_M, _, codes_M = decode_multibyte_chars(text_N)
        offsets = at_M[self._find_unassigned(codes_M)].tolist()
        if self._excluded_pattern is not None:
            offsets += [match.start() for match in self._excluded_pattern.finditer(data)]
        indices = set()
        if offsets:
            starts = np.flatnonzero(text_N == TEXT_START_BYTE[0])
            indices.update(np.searchsorted(starts, offsets).tolist())
        if self._normalizes and not _is_nfc(data.replace(TEXT_START_BYTE, b"\n")):
            texts = data.split(TEXT_START_BYTE)
            indices.update(index for index, text in enumerate(texts) if not _is_nfc(text))
        return sorted(indices)

    def _find_unassigned(self, codes_M: NDArray[np.uint32]) -> NDArray[np.bool_]:
        """Return a mask of the code points that Python or `tokenizers` does not know."""
        new = np.unique(codes_M[self._char_states[codes_M] == UNCLASSIFIED])
        if len(new):
            in_python = np.array([unicodedata.category(chr(code)) != "Cn" for code in new.tolist()])
            is_known = in_python & ~match_chars(r"\p{Cn}", new)
            self._char_states[new] = np.where(is_known, ASSIGNED, UNASSIGNED)
        is_unassigned_M: NDArray[np.bool_] = self._char_states[codes_M] == UNASSIGNED
        return is_unassigned_M


def _is_nfc(text: bytes) -> bool:
    return text.isascii() or unicodedata.is_normalized("NFC", text.decode())

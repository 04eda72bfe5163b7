"""The value of `--encoding`, which applies to every text file that a command reads.

A command reads files in many places, some of them in threads and in worker processes. The value is
therefore kept in the environment, which they inherit, instead of being passed to each reader.
"""

from __future__ import annotations

import codecs
import functools
import json
import os
from contextlib import AbstractContextManager

from mlscale.core.errors import UserError
from mlscale.core.system.environment import override_environment

ENCODING_ENV_VAR = "_MLSCALE_ENCODING"
UTF8_ENCODINGS = ("utf-8", "utf-8-sig")
ASCII_BYTES = bytes(range(128))


def use_encoding(encoding: str | None) -> AbstractContextManager[None]:
    """Set the encoding of files that are not UTF-8 and have no byte order mark, inside a block.

    With None, such files are rejected.

    Raises:
        UserError: Python has no text encoding of that name.
    """
    if encoding is None:
        return override_environment({ENCODING_ENV_VAR: ""})
    try:
        "a".encode(encoding, "replace")  # `codecs.lookup` also accepts codecs such as base64
    except (LookupError, ValueError):
        raise UserError(
            f"--encoding {encoding!r} is not a known text encoding",
            "pass the name of a Python codec, e.g. cp1252, cp1251, shift_jis or gb18030",
        ) from None
    return override_environment({ENCODING_ENV_VAR: codecs.lookup(encoding).name})


def get_encoding() -> str | None:
    """Return the codec of the innermost `use_encoding` block, if any."""
    return os.environ.get(ENCODING_ENV_VAR) or None


def decode_settings(content: bytes) -> str:
    """Decode a file of settings: as UTF-8, UTF-16 or UTF-32, or else with `--encoding`.

    Raises:
        UnicodeDecodeError: The content is valid in none of them.
    """
    try:
        return content.decode(json.detect_encoding(content))  # drops a byte order mark
    except UnicodeDecodeError:
        if encoding := get_encoding():
            return content.decode(encoding)
        raise


@functools.cache
def is_seekable_encoding(encoding: str) -> bool:
    """Return whether text can be decoded from any line, and its line breaks found as ASCII bytes.

    This holds for UTF-8, and for extensions of ASCII with one byte per character.
    """
    if encoding in UTF8_ENCODINGS:
        return True
    if not encoding or ASCII_BYTES.decode(encoding, "replace") != ASCII_BYTES.decode():
        return False
    decoder = codecs.getincrementaldecoder(encoding)("replace")
    return all(len(decoder.decode(bytes([byte]))) == 1 for byte in range(256))
